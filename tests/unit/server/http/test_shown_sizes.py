"""A response refuses a record whose JSON would be huge, and never cuts it in silence."""

import pytest
from msgspec import UNSET

from distlog.errors import InvalidRequest
from distlog.records.block import Block
from distlog.records.kafka import KafkaRecord
from distlog.records.kafka.unpacking import GZIP
from distlog.server.http.limits import MIB, ConsoleLimits
from distlog.server.http.shown_sizes import large_records_size
from tests.simulation.consoles import Console
from tests.support.kafka_batches import kafka_batch
from tests.support.partitions import DEFAULT
from tests.support.stories import simulated, wait_for_leader

SMALL = ConsoleLimits(page_size_max=1000, shown_record_size_max=48_000)


def size_with(value, size_max=UNSET, headers=()):
    return large_records_size([(2, KafkaRecord(7, value, None, headers, 0))], size_max, SMALL)


def test_size_counts_escapes_and_base64():
    assert size_with(bytes(800)) == 0
    assert size_with(b"x\n" * 16_000) == pytest.approx(32_000, abs=200)
    assert size_with(b"\xff\0" * 16_000) == pytest.approx(42_667, abs=200)
    assert size_with(bytes(60_000), size_max=2000) == pytest.approx(12_000, abs=200)
    for value, headers in (b"x" * 49_000, ()), (bytes(9000), ()), (None, [("a", bytes(9000))]):
        with pytest.raises(InvalidRequest, match="offset 7 of partition 2"):
            size_with(value, headers=headers)


def test_routes_name_the_record_and_the_remedies_work():
    async def story(cluster):
        log = await wait_for_leader(cluster)
        console = Console(cluster, cluster.machines["n1"], local_names=())
        batch = kafka_batch([bytes(9 * MIB)], codec=GZIP, key=b"k")
        await log.writes.propose_append(DEFAULT, Block.from_kafka(batch))
        paths = "records?offset=0", "records?merge=true", "search?key=k", "latest?key=k"
        for path in *paths, "tail?offset=0&follow=false":
            url = f"/v1/topics/default/{path}"
            _, parts = await console.fetch("GET", url, {})
            assert b"offset 0 of partition 0" in b"".join(parts)
            _, parts = await console.fetch("GET", f"{url}&size_max=10", {})
            assert b'"truncated":true' in b"".join(parts)
        url = "/v1/topics/default/record?partition=0&offset=0&part=value"
        assert await console.fetch("GET", url, {}) == (200, [bytes(9 * MIB)])

    simulated(story, ("n1",))

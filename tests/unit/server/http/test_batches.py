"""The records of an HTTP batch on their way to blocks."""

import msgspec
import pytest
from kafka.partitioner.default import murmur2

from distlog.api.log.v1 import log_pb2
from distlog.server.grpc.log.blocks import WriteRules, block_of_records
from distlog.server.http import schemas
from distlog.server.http.routes.writing import fill_message
from tests.simulation.consoles import Console
from tests.support.stories import simulated, wait_for_leader


@pytest.mark.parametrize(
    ("text", "encoded"),
    [
        ('{"value": {"text": ""}}', ""),
        ('{"value": {"base64": "/w=="}, "key": {"text": ""}}', "0a00 1a01ff"),
        ('{"value": null, "timestamp_ms": 0}', "2001 2800"),
        ('{"value": null, "headers": [{"name": "", "value": null}]}', "12021801 2001"),
        ('{"value": null, "headers": [{"name": "", "value": {"text": "v"}}]}', "1203120176 2001"),
    ],
)
def test_all_versions_hash_the_same_message(text: str, encoded: str) -> None:
    """A repeat with an idempotency key may reach a node of another version."""
    message = log_pb2.NewRecord()
    fill_message(message, msgspec.json.decode(text, type=schemas.NewRecord))
    assert message.SerializeToString() == bytes.fromhex(encoded)


def test_only_the_fields_of_a_record_are_stored() -> None:
    stored = bytes.fromhex("0a016b 12030a016e 1a0176")
    unknown_field = bytes.fromhex("7801")
    no_time = log_pb2.NewRecord(timestamp_ms=-1).SerializeToString()
    records = [log_pb2.NewRecord.FromString(stored + end) for end in (b"", unknown_field, no_time)]
    block = block_of_records(records, 100, 100, WriteRules(0, 0))
    assert list(block.records()) == [stored] * 3


def test_keys_choose_the_partitions_of_kafka() -> None:
    short_keys = ["", *map(str, range(30)), "7"]

    async def story(cluster):
        await wait_for_leader(cluster)
        console = Console(cluster, cluster.machines["n1"], local_names=())
        await console.call("POST", "/v1/topics", {}, {"name": "t", "partition_count": 5})
        for keys in (short_keys, [*short_keys, "k" * 300]):
            keyed = [{"key": {"text": key}, "value": {"text": "v"}} for key in keys]
            body = {"records": [*keyed, {"value": {"text": "no key"}}]}
            _, appended = await console.call("POST", "/v1/topics/t/batches", {}, body)
            expected = [(murmur2(key.encode()) & 0x7FFF_FFFF) % 5 for key in keys]
            assert [each["partition"] for each in appended["records"]] == [*expected, expected[0]]

    simulated(story, ("n1",))

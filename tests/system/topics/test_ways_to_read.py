"""Every way to read is right, before and after records move to a clean log or an object store.

One real node has four topics.  No key repeats, so a pass removes only aborted records.
"""

import asyncio
import contextlib
import json
import re
import socket
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from typing import Any, NamedTuple

import grpc
import pytest
from aiokafka.record.memory_records import MemoryRecords
from confluent_kafka import Producer

from distlog import SyncClient
from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.cli.main import main
from distlog.errors import OffsetInGap
from distlog.testing.cluster import Cluster
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.scenarios import fetching, listing
from tests.compat.kafka_parity.wire import decoded, encoded
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.process_cluster import free_ports, random_host, until

COMPACT = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1"}
# The settings that move the records of each topic.
MOVES = {
    "plain": {},
    "compacted": COMPACT,
    "transactional": COMPACT,
    "tiered": {"remote.storage.enable": "true", "local.retention.ms": "1"},
}
PARTITIONS = (0, 1)
# Two values fill a segment.
PADDING = "." * 1500
# A whole second, long enough ago.
ORIGIN_MS = int(time.time() - 100) * 1000
# The times that the tests search for: around those of the producers, and an hour after those of the
# leader.
TIMES = [ORIGIN_MS + 1000 * each for each in (0, 3, 6, 8, 20, 3600)]


class Written(NamedTuple):
    partition: int
    offset: int
    key: str
    time_ms: int
    # "committed", "aborted" or "open".
    state: str = "committed"


@dataclass
class Topic:
    """A topic, the ways to reach it, and what was written to it."""

    name: str
    cluster: Cluster
    client: SyncClient
    console: str
    written: list[Written]

    def high_watermark(self, partition: int) -> int:
        return sum(each.partition == partition for each in self.written)

    def end(self, partition: int) -> int:
        held = (x.offset for x in self.written if (x.partition, x.state) == (partition, "open"))
        return min(held, default=self.high_watermark(partition))

    def records(self, partition: int, start: int = 0, stop: int = 1000) -> list[Written]:
        wanted = range(start, min(stop, self.end(partition)))
        found = (x for x in self.written if x.partition == partition and x.offset in wanted)
        return [each for each in found if each.state == "committed"]

    def keys(self, partition: int, start: int = 0, stop: int = 1000) -> list[str]:
        return [each.key for each in self.records(partition, start, stop)]

    def all_keys(self) -> list[str]:
        return sorted(key for partition in PARTITIONS for key in self.keys(partition))

    def offset_at(self, partition: int, time_ms: int) -> int:
        found = (x for x in self.written if x.partition == partition and x.time_ms >= time_ms)
        offsets = (each.offset for each in found if each.state != "aborted")
        return min(offsets, default=self.high_watermark(partition))

    def offsets(self) -> list[tuple[int, int]]:
        return [
            (partition, offset) for partition in PARTITIONS for offset in range(self.end(partition))
        ]

    def command(self, *arguments: str) -> list[str]:
        with tempfile.TemporaryFile("w+") as output:
            with contextlib.redirect_stdout(output):
                assert main([*arguments, "--server", self.cluster.address]) == 0
            output.seek(0)
            return output.read().splitlines()

    def consumed(self, *arguments: object) -> list[str]:
        return [
            each.rstrip(".") for each in self.command("consume", self.name, *map(str, arguments))
        ]

    def http(self, path: str, body: object = None) -> str:
        data = body and json.dumps(body).encode()
        url = f"http://{self.console}/v1/{path}"
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return response.read().decode()

    def page(self, path: str) -> list[str]:
        return keys_in(json.loads(self.http(f"topics/{self.name}/{path}"))["records"])

    def tail(self, query: str) -> list[str]:
        events = self.http(f"topics/{self.name}/tail?partition=1&follow=false&{query}")
        pages = map(json.loads, re.findall("^data: (.*)", events, re.MULTILINE))
        return [key for page in pages for key in keys_in(page)]

    def kafka(self, api: str, version: int, **values: Any) -> Any:
        """Return the response for the only partition of a request with read_committed."""
        host, port = self.cluster.kafka_address.split(":")
        with socket.create_connection((host, int(port))) as link, link.makefile("rb") as stream:
            link.sendall(encoded(SCHEMAS[api], version, values | {"isolation_level": 1}))
            answer = decoded(SCHEMAS[api], version, stream.read(int.from_bytes(stream.read(4))))
        return (answer.get("topics") or answer["responses"])[0]["partitions"][0]

    def listed(self, partition: int, timestamp: int) -> int:
        return self.kafka("ListOffsets", 9, **listing({self.name: [partition]}, timestamp))[
            "offset"
        ]

    def reset(self, *to: Any, **options: Any) -> list[int]:
        found = self.client.reset_group("g", *to, topic=self.name, dry_run=True, **options)
        return [each.new_offset for each in found]


def keys_in(records: list[Any]) -> list[str]:
    return [each["key"]["text"] for each in records]


def keys_of(records: Any) -> list[str]:
    return [each.key.decode() for each in records]


def iso(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat()


def new_group() -> str:
    return f"g{time.monotonic_ns()}"


def write(topic: Topic, producers: list[Producer]) -> None:
    """Write records with the leader's times, and with their own times out of order."""

    def send(producer: Producer, state: str, *seconds: int) -> None:
        for partition in PARTITIONS:
            for second in seconds:
                offset = topic.high_watermark(partition)
                time_ms = ORIGIN_MS + 1000 * (second + partition)
                key = f"{partition}-{offset}"
                producer.produce(topic.name, key + PADDING, key, partition, timestamp=time_ms)
                topic.written.append(Written(partition, offset, key, time_ms, state))
        assert producer.flush(TIMEOUT_S) == 0

    def transact(producer: Producer, state: str, *seconds: int) -> None:
        if topic.name in ("transactional", "tiered"):
            producer.begin_transaction()
            send(producer, state, *seconds)
            if state != "open":
                end = (
                    producer.abort_transaction
                    if state == "aborted"
                    else producer.commit_transaction
                )
                end(TIMEOUT_S)

    plain, transactional, holding = producers
    transact(transactional, "aborted", 9)
    send(plain, "committed", 1, 5, 2)
    transact(transactional, "committed", 7, 3)
    transact(transactional, "aborted", 1800)
    for partition in reversed(PARTITIONS):
        key = f"{partition}-{topic.high_watermark(partition)}"
        offset = topic.client.produce(
            topic.name, (key + PADDING).encode(), key=key.encode(), partition=partition
        )
        time_ms = topic.client.read(offset, topic=topic.name, partition=partition).timestamp_ms
        topic.written.append(Written(partition, int(offset), key, time_ms))
    # Both have the greatest time of their partition.
    send(plain, "committed", 200, 4, 200, 4)
    if topic.name == "transactional":
        transact(holding, "open", 5)
        transact(transactional, "aborted", 3600)


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Topic]]:
    host = random_host()
    (port,) = free_ports(host, 1)
    console = f"{host}:{port}"
    store = str(tmp_path_factory.mktemp("store"))
    settings = {"console_listen": console, "retention_interval_s": 0.1}
    with (
        contextlib.closing(Cluster(1, object_store=store, **settings)) as cluster,
        SyncClient(cluster.address) as client,
    ):
        topics = {name: Topic(name, cluster, client, console, []) for name in MOVES}
        for name in topics:
            client.create_topic(
                name, partition_count=len(PARTITIONS), configs={"segment.bytes": 4096}
            )
        usual = {"bootstrap.servers": cluster.kafka_address, "linger.ms": 1, "log_level": 0}
        producers = [Producer(usual)]
        for name in "ab":
            producers.append(
                Producer(usual | {"transactional.id": name, "transaction.timeout.ms": 600_000})
            )
            producers[-1].init_transactions(TIMEOUT_S)
        for topic in topics.values():
            for producer in producers:
                producer.list_topics(topic.name, TIMEOUT_S)
            write(topic, producers)
        yield topics


def move(topic: Topic) -> None:
    """Let the records move, and wait until the first ones have."""

    async def has_moved() -> bool:
        if topic.name == "tiered":
            return all(topic.listed(each, -4) >= 8 for each in PARTITIONS)
        return all(map(is_joined, PARTITIONS))

    def is_joined(partition: int) -> bool:
        with topic.client.consume(topic.name, partition=partition, end="latest") as consumer:
            return len(list(consumer.batches())) == 1

    if MOVES[topic.name]:
        topic.client.configure_topic(topic.name, configs=MOVES[topic.name])
        asyncio.run(until(has_moved, f"the records of {topic.name} move"))


# Yields pairs of what a way returns, and what it should.
Way = Callable[[Topic], Iterator[tuple[Any, Any]]]
WAYS: dict[str, Way] = {}


def way(name: str) -> Callable[[Way], None]:
    return lambda function: WAYS.update({name: function})


def each_time() -> list[tuple[int, int]]:
    return [(partition, time_ms) for partition in PARTITIONS for time_ms in TIMES]


@way("Client.consume()")
def _(t: Topic) -> Iterator[Any]:
    found = t.client.consume(t.name, end="latest")
    records = [Written(x.partition, x.offset, x.key.decode(), x.timestamp_ms) for x in found]
    yield sorted(records), [each for partition in PARTITIONS for each in t.records(partition)]


@way("Client.consume(start=, end=)")
def _(t: Topic) -> Iterator[Any]:
    for partition, start in t.offsets():
        end = min(start + 2, t.end(partition))
        found = t.client.consume(t.name, partition=partition, start=start, end=end)
        yield keys_of(found), t.keys(partition, start, end)


@way("Consumer.batches()")
def _(t: Topic) -> Iterator[Any]:
    with t.client.consume(t.name, end="latest") as consumer:
        found = [each for batch in consumer.batches() for each in batch.records()]
    yield sorted(keys_of(found)), t.all_keys()


@way("Client.consume(group=)")
def _(t: Topic) -> Iterator[Any]:
    group = new_group()
    t.client.reset_group(group, timestamp_ms=TIMES[2], topic=t.name)
    with t.client.consume(t.name, group=group, end="latest") as records:
        wanted = [key for each in PARTITIONS for key in t.keys(each, t.offset_at(each, TIMES[2]))]
        yield sorted(keys_of(records)), sorted(wanted)


@way("Client.read()")
def _(t: Topic) -> Iterator[Any]:
    for partition, offset in t.offsets():
        try:
            record = t.client.read(offset, topic=t.name, partition=partition)
            yield keys_of([record]), t.keys(partition, offset, offset + 1)
        except OffsetInGap as gap:
            yield (
                (True, gap.next_offset),
                (gap.next_offset > offset, t.records(partition, offset)[0].offset),
            )


@way("Client.offset_for_time()")
def _(t: Topic) -> Iterator[Any]:
    for partition, time_ms in each_time():
        found = t.client.offset_for_time(time_ms, topic=t.name, partition=partition)
        offset = t.offset_at(partition, time_ms)
        yield (found.offset, found.found), (offset, offset < t.high_watermark(partition))


@way("Client.table()")
def _(t: Topic) -> Iterator[Any]:
    # A table waits for open transactions.
    if t.end(0) == t.high_watermark(0):
        with t.client.table(t.name) as table:
            yield sorted(key.decode() for key in table), t.all_keys()


@way("Client.reset_group(to=)")
def _(t: Topic) -> Iterator[Any]:
    yield t.reset("earliest"), [0, 0]
    yield t.reset("latest"), list(map(t.end, PARTITIONS))
    yield t.reset(3, partitions=[1]), [3]


@way("Client.reset_group(timestamp_ms=)")
def _(t: Topic) -> Iterator[Any]:
    for time_ms in TIMES:
        yield t.reset(timestamp_ms=time_ms), [t.offset_at(each, time_ms) for each in PARTITIONS]


@way("ConsumeStream")
def _(t: Topic) -> Iterator[Any]:
    with grpc.insecure_channel(t.cluster.address) as channel:
        for partition, offset in t.offsets():
            request = log_pb2.ConsumeRequest(topic=t.name, partition=partition, offset=offset)
            stream = log_pb2_grpc.LogStub(channel).ConsumeStream(request, timeout=TIMEOUT_S)
            wanted = [(x.offset, x.time_ms) for x in t.records(partition, offset)]
            yield [(x.offset, x.timestamp_ms) for x in islice(stream, len(wanted))], wanted
            stream.cancel()


@way("ConsumeRecords")
def _(t: Topic) -> Iterator[Any]:
    with grpc.insecure_channel(t.cluster.address) as channel:
        for partition, offset in t.offsets():
            request = log_pb2.ConsumeRequest(topic=t.name, partition=partition, offset=offset)
            stream = log_pb2_grpc.LogStub(channel).ConsumeRecords(request, timeout=TIMEOUT_S)
            records = (record for response in stream for record in response.records)
            wanted = [(x.offset, x.time_ms) for x in t.records(partition, offset)]
            yield [(x.offset, x.timestamp_ms) for x in islice(records, len(wanted))], wanted
            stream.cancel()


@way("distlog consume --json")
def _(t: Topic) -> Iterator[Any]:
    lines = map(json.loads, t.command("consume", t.name, "--json"))
    found = [Written(x["partition"], x["offset"], x["key"], x["timestamp_ms"]) for x in lines]
    yield sorted(found), [each for partition in PARTITIONS for each in t.records(partition)]


@way("distlog consume --partition --count")
def _(t: Topic) -> Iterator[Any]:
    yield t.consumed("--partition", 1, "--count", 4), t.keys(1)[:4]


@way("distlog consume --from OFFSET")
def _(t: Topic) -> Iterator[Any]:
    for offset in (0, 6):
        yield t.consumed("--partition", 1, "--from", offset), t.keys(1, offset)


@way("distlog consume --from TIME")
def _(t: Topic) -> Iterator[Any]:
    for time_ms in TIMES[1::2]:
        wanted = [key for each in PARTITIONS for key in t.keys(each, t.offset_at(each, time_ms))]
        yield sorted(t.consumed("--from", iso(time_ms))), sorted(wanted)


@way("distlog consume --from end")
def _(t: Topic) -> Iterator[Any]:
    yield t.consumed("--from", "end"), []


@way("distlog consume --last")
def _(t: Topic) -> Iterator[Any]:
    left = [t.records(each) for each in PARTITIONS]
    newest = []
    while any(left):
        latest = max(filter(None, left), key=lambda each: (each[-1].time_ms, each[-1].partition))
        newest.append(latest.pop().key)
    for count in (3, 11):
        yield t.consumed("--last", count), newest[:count][::-1]
    yield t.consumed("--last", 7, "--partition", 0), t.keys(0)[-7:]


@way("distlog consume --follow")
def _(t: Topic) -> Iterator[Any]:
    yield sorted(t.consumed("--follow", "--count", len(t.all_keys()))), t.all_keys()


@way("distlog consume --last --follow")
def _(t: Topic) -> Iterator[Any]:
    yield t.consumed("--last", 5, "--follow", "--count", 5, "--partition", 0), t.keys(0)[-5:]


@way("distlog consume --group")
def _(t: Topic) -> Iterator[Any]:
    yield sorted(t.consumed("--group", new_group())), t.all_keys()


@way("distlog consume --group --from end")
def _(t: Topic) -> Iterator[Any]:
    yield t.consumed("--group", new_group(), "--from", "end"), []


@way("distlog get")
def _(t: Topic) -> Iterator[Any]:
    if t.end(0) == t.high_watermark(0):
        yield t.command("get", t.name, t.keys(1)[0]), [t.keys(1)[0] + PADDING]


@way("distlog group reset --to earliest")
def _(t: Topic) -> Iterator[Any]:
    for to, offset in (("earliest", 0), ("latest", t.end(1)), ("3", 3)):
        group = new_group()
        t.command("group", "reset", group, "--topic", t.name, "--partition", "1", "--to", to)
        offsets = {x.partition: x.offset for x in t.client.describe_group(group).partitions}
        yield offsets[1], offset


@way("distlog group reset --to TIME")
def _(t: Topic) -> Iterator[Any]:
    group = new_group()
    t.command("group", "reset", group, "--topic", t.name, "--to", iso(TIMES[2]))
    found = [each.offset for each in t.client.describe_group(group).partitions]
    yield found, [t.offset_at(each, TIMES[2]) for each in PARTITIONS]


@way("GET records?offset=")
def _(t: Topic) -> Iterator[Any]:
    for partition, offset in t.offsets():
        yield (
            t.page(f"records?partition={partition}&offset={offset}&limit=2"),
            t.keys(partition, offset)[:2],
        )


@way("GET records?time_ms=")
def _(t: Topic) -> Iterator[Any]:
    for partition, time_ms in each_time():
        found = t.page(f"records?partition={partition}&time_ms={time_ms}")
        yield found, t.keys(partition, t.offset_at(partition, time_ms))


@way("GET records?before=")
def _(t: Topic) -> Iterator[Any]:
    for partition, offset in t.offsets():
        found = t.page(f"records?partition={partition}&before={offset}&limit=2")
        yield found, t.keys(partition, 0, offset)[-2:]
    yield t.page("records?partition=0&before=end&limit=6"), t.keys(0)[-6:]


@way("GET search?from_time_ms=")
def _(t: Topic) -> Iterator[Any]:
    for time_ms in TIMES:
        for order, step in (("oldest", 1), ("newest", -1)):
            wanted = [
                key
                for each in PARTITIONS
                for key in t.keys(each, t.offset_at(each, time_ms))[::step]
            ]
            yield t.page(f"search?q=-&from_time_ms={time_ms}&order={order}"), wanted


@way("GET search?from_time_ms=&to_time_ms=")
def _(t: Topic) -> Iterator[Any]:
    for time_ms in TIMES:
        times = f"from_time_ms={time_ms}&to_time_ms={time_ms + 20_000}"
        wanted = [key for each in PARTITIONS for key in t.page(f"records?partition={each}&{times}")]
        yield t.page(f"search?q=-&{times}"), wanted


@way("GET latest")
def _(t: Topic) -> Iterator[Any]:
    for each in t.written[::2]:
        found = json.loads(t.http(f"topics/{t.name}/latest?key={each.key}"))["record"]
        yield found and int(found["offset"]), each.offset if each.key in t.all_keys() else None


@way("GET tail")
def _(t: Topic) -> Iterator[Any]:
    yield t.tail("offset=0"), t.keys(1)


@way("GET tail?last=")
def _(t: Topic) -> Iterator[Any]:
    for count in (1, 6, 7):
        yield t.tail(f"last={count}"), t.keys(1, t.end(1) - count)


@way("POST reset")
def _(t: Topic) -> Iterator[Any]:
    for time_ms in TIMES:
        body = {"to": "time", "time_ms": time_ms, "topic": t.name, "dry_run": True}
        found = [
            int(each["new_offset"]) for each in json.loads(t.http("groups/g/reset", body))["resets"]
        ]
        yield found, [t.offset_at(each, time_ms) for each in PARTITIONS]


@way("Fetch")
def _(t: Topic) -> Iterator[Any]:
    for partition, start in t.offsets():
        found = []
        offset = start
        while offset < t.end(partition):
            wanted = fetching({t.name: [partition]}, offset) | {"min_bytes": 1, "max_wait_ms": 9000}
            batches = MemoryRecords(t.kafka("Fetch", 12, **wanted)["records"])
            assert batches.has_next()
            while batch := batches.next_batch():
                found += [x for x in batch if x.offset >= offset and not batch.is_control_batch]
                offset = batch.next_offset
        yield keys_of(found), t.keys(partition, start)


@way("ListOffsets(time)")
def _(t: Topic) -> Iterator[Any]:
    for partition, time_ms in each_time():
        offset = t.offset_at(partition, time_ms)
        yield t.listed(partition, time_ms), offset if offset < t.end(partition) else -1


@way("ListOffsets(max_timestamp)")
def _(t: Topic) -> Iterator[Any]:
    for partition in PARTITIONS:
        yield t.listed(partition, -3), max(t.records(partition), key=lambda x: x.time_ms).offset


@way("ListOffsets(earliest, latest)")
def _(t: Topic) -> Iterator[Any]:
    for partition in PARTITIONS:
        yield (t.listed(partition, -2), t.listed(partition, -1)), (0, t.end(partition))


def wrong_answers(topic: Topic) -> dict[str, list[Any]]:
    pairs = {name: list(read(topic)) for name, read in WAYS.items()}
    wrong = {name: [each for each in found if each[0] != each[1]] for name, found in pairs.items()}
    return {name: found for name, found in wrong.items() if found}


@pytest.mark.full
def test_every_way_is_right_before_and_after_the_move(written: dict[str, Topic]) -> None:
    before = {name: wrong_answers(topic) for name, topic in written.items() if MOVES[name]}
    for topic in written.values():
        move(topic)
    after = {name: wrong_answers(topic) for name, topic in written.items()}
    wrong = [
        f"{when} the move, {name}, {way}: (found, right) {pairs}"
        for when, by_topic in (("before", before), ("after", after))
        for name, by_way in by_topic.items()
        for way, pairs in by_way.items()
    ]
    assert not wrong, "\n".join(wrong)

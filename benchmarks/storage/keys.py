"""Reads and conditional writes by key, beside the subjects of NATS JetStream.

Three nodes with fsync hold a million events of 100,000 keys; with --full ten times as many.

calls: the leader's CPU time for one plain gRPC call, beside that of a call without a key index.
    Some keys were written one event at a time, and lie in sealed segments.  The others were written
    in blocks of 500, each of which a read must check as a whole.
    A Consume of a stored record needs no read index, so its equal is a local read by key.  A
    linearizable one adds a round of Raft, which concurrent readers share.

restart: all nodes start again.  The time until they answer any read, and until they answer by key
    in every partition; the slowest plain write meanwhile; and the memory of the index.

writers: 16 writers in one Python process each extend a key of their own, with a condition.
    JetStream has three replicas with `sync_interval: always`, which needs NATS 2.10.  It holds a
    million events of the same keys, also with --full: loading all would take minutes.  It is left
    out if it is not installed.
"""

import asyncio
import re
import sys
import time
import urllib.request
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from itertools import batched, count, zip_longest
from random import Random
from typing import Any

import grpc

from benchmarks.harness.cluster import NAMES, BenchCluster, running_cluster, until
from benchmarks.harness.figures import Figure
from benchmarks.harness.peer_clusters import missing_peers
from benchmarks.harness.processes import processor_s
from benchmarks.harness.program import Bench, in_turns, run
from benchmarks.queues.systems import JetStream, nats_cluster
from distlog import Client, partition_of_key
from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.records.partitions import partitions_of_keys

TOPIC = "events"
PARTITION_COUNT = 16
EVENT_COUNT = 10
BLOCK_COUNT = 500
WRITER_COUNT = 16
READER_COUNT = 16
WRITE_PAUSE_S = 0.1
JETSTREAM_COUNT_MAX = 1_000_000
VALUE = b'{"type":"Deposited","amount":100,"currency":"EUR","by":"teller-17"}'
# A write takes a key and its last offset, and returns the new one.
type Write = Callable[[bytes, int], Awaitable[int]]


def block_of(keys: Sequence[bytes]) -> bytes:
    records = [log_pb2.Record(key=key, value=VALUE).SerializeToString() for key in keys]
    return Block.from_records(records, ATTRIBUTE_STRUCTURED).encode()


def home(key: bytes) -> int:
    return partition_of_key(key, PARTITION_COUNT)


class Events:
    """A cluster with the events."""

    def __init__(self, bench: Bench) -> None:
        self.cluster: BenchCluster = bench.enter_context(running_cluster(bench.directory))
        self.keys = [b"account-%d" % n for n in range(bench.size(1000, 100_000, 1_000_000))]
        self.single_keys = [b"single-%d" % n for n in range(bench.size(5, 100))]
        self.cluster.call(self._create)
        with self.leader() as (stub, _):
            for key in self.single_keys * EVENT_COUNT:
                request = log_pb2.ProduceRequest(
                    topic=TOPIC, partition=home(key), key=key, record=VALUE
                )
                stub.Produce(request)
            self._write_blocks(stub)
        self.cluster.settle()

    async def _create(self, client: Client) -> None:
        for topic, configs in (TOPIC, {"distlog.key.index.enable": "true"}), ("plain", {}):
            await client.create_topic(
                topic, partition_count=PARTITION_COUNT, segment_size_max=4 << 20, configs=configs
            )

    def _write_blocks(self, stub: Any) -> None:
        shares: list[list[bytes]] = [[] for _ in range(PARTITION_COUNT)]
        homes = partitions_of_keys(self.keys, PARTITION_COUNT)
        for key, partition in zip(self.keys, homes, strict=True):
            shares[partition].append(key)
        appends = [
            [
                log_pb2.ProduceBatchRequest(topic=TOPIC, partition=partition, block=block_of(keys))
                for keys in batched(share, BLOCK_COUNT, strict=False)
            ]
            for partition, share in enumerate(shares)
        ]
        # Each entry has one block for each partition, so it joins none of them.
        requests = [
            log_pb2.TransactRequest(appends=[each for each in row if each is not None])
            for row in zip_longest(*appends)
        ]
        for request in requests * EVENT_COUNT:
            stub.Transact(request)

    @contextmanager
    def leader(self) -> Iterator[tuple[Any, int]]:
        """Yield a stub for the leader, and its process id."""
        name = self.cluster.roles()["leader"]
        with grpc.insecure_channel(self.cluster.address(name)) as channel:
            yield log_pb2_grpc.LogStub(channel), self.cluster.pids[name]


events_of = cache(Events)


def calls(bench: Bench) -> list[Figure]:
    events = events_of(bench)
    bulk_keys = Random(0).sample(events.keys, len(events.single_keys))
    written_keys = Random(1).sample(events.keys, len(events.single_keys))
    written_keys = [key for key in written_keys if key not in bulk_keys]
    with events.leader() as (stub, pid):

        def read(key: bytes, *, latest_only: bool = False, **fields: Any) -> Any:
            request = log_pb2.ConsumeKeyRequest(
                topic=TOPIC, key=key, latest_only=latest_only, **fields
            )
            records = stub.ConsumeKey(request).records
            assert latest_only or len(records) == EVENT_COUNT
            return records

        every_key = (*events.single_keys, *bulk_keys, *written_keys)
        lasts = {key: read(key, latest_only=True)[0].offset for key in every_key}

        def consume(key: bytes) -> None:
            stub.Consume(consume_request(key))

        def consume_request(key: bytes) -> log_pb2.ConsumeRequest:
            return log_pb2.ConsumeRequest(topic=TOPIC, partition=home(key), offset=lasts[key])

        def last_request(key: bytes) -> log_pb2.ConsumeKeyRequest:
            return log_pb2.ConsumeKeyRequest(topic=TOPIC, key=key, latest_only=True)

        def produce(key: bytes) -> None:
            request = log_pb2.ProduceRequest(
                topic="plain", partition=home(key), key=key, record=VALUE
            )
            stub.Produce(request)

        def produce_if(key: bytes) -> None:
            block = block_of([key])
            append = log_pb2.ProduceBatchRequest(topic=TOPIC, partition=home(key), block=block)
            condition = log_pb2.KeyCondition(key=key, if_offset=lasts[key])
            request = log_pb2.TransactIfRequest(appends=[append], conditions=[condition])
            (lasts[key],) = stub.TransactIf(request).base_offsets

        def cost_us(call: Callable[[bytes], object], keys: list[bytes]) -> float:
            began_s = processor_s(pid)
            for key in keys * 2:
                call(key)
            return 1e6 * (processor_s(pid) - began_s) / (2 * len(keys))

        def concurrent_cost_us(method: Any, request_of: Callable[[bytes], object]) -> float:
            requests = [request_of(key) for key in events.single_keys] * 4
            began_s = processor_s(pid)
            for some in batched(requests, READER_COUNT, strict=False):
                for response in list(map(method.future, some)):
                    response.result()
            return 1e6 * (processor_s(pid) - began_s) / len(requests)

        last = partial(read, latest_only=True)
        local = partial(last, consistency=log_pb2.CONSISTENCY_LOCAL)
        loads = {
            "Consume": partial(cost_us, consume, events.single_keys),
            "local": partial(cost_us, local, events.single_keys),
            "last": partial(cost_us, last, events.single_keys),
            "16 of Consume": partial(concurrent_cost_us, stub.Consume, consume_request),
            "16 of last": partial(concurrent_cost_us, stub.ConsumeKey, last_request),
            "history": partial(cost_us, read, events.single_keys),
            "Consume in a block": partial(cost_us, consume, bulk_keys),
            "local in a block": partial(cost_us, local, bulk_keys),
            "history in blocks": partial(cost_us, read, bulk_keys),
            "Produce": partial(cost_us, produce, written_keys),
            "conditional": partial(cost_us, produce_if, written_keys),
        }
        found = in_turns(bench, loads)
    return [
        Figure(title, "µs", found[name], found[baseline], baseline, at_most=at_most)
        for title, name, baseline, at_most in (
            ("last record, local", "local", "Consume", 1.2),
            ("the same, written in a block", "local in a block", "Consume in a block", 1.2),
            ("last record with a read index", "last", "Consume", None),
            ("the same for 16 readers at once", "16 of last", "16 of Consume", None),
            ("history of ten single writes", "history", "Consume", 3),
            ("history of ten writes in blocks", "history in blocks", "Consume in a block", None),
            ("conditional append", "conditional", "Produce", 1.4),
        )
    ]


def restart(bench: Bench) -> list[Figure]:
    events = events_of(bench)
    cluster = events.cluster
    one_key_each = {home(key): key for key in events.keys[:1000]}.values()

    async def times(client: Client, began_s: float) -> tuple[float, float, float]:
        await cluster.settled(client)
        await client.read(TOPIC, 0, partition=0)
        serves_s = time.monotonic() - began_s
        answers = asyncio.gather(
            *(
                until(partial(client.last_record, TOPIC, key), "an answer by key", timeout_s=600)
                for key in one_key_each
            )
        )
        slowest_s = await write_duration_s(client)
        while not (await asyncio.wait([answers], timeout=WRITE_PAUSE_S))[0]:
            slowest_s = max(slowest_s, await write_duration_s(client))
        await answers
        return serves_s, time.monotonic() - began_s, 1000 * slowest_s

    def measure() -> tuple[float, ...]:
        cluster.stop(*NAMES)
        began_s = time.monotonic()
        for name in NAMES:
            cluster.start(name)
        durations = cluster.call(partial(times, began_s=began_s))
        # Later sections need idle nodes.
        while any(metric(cluster, name, "key_index_lag_records") for name in NAMES):
            time.sleep(0.3)
        size = metric(cluster, NAMES[0], "key_index_bytes") / (EVENT_COUNT * len(events.keys))
        return *durations, cluster.processor_s()[NAMES[0]], size

    found = [measure() for _ in range(bench.size(1, min(bench.runs, 2), 1))]
    serves, answers, slowest, used, sizes = zip(*found, strict=True)
    return [
        Figure("restart until a read by offset", "s", serves),
        Figure("restart until reads by key in all partitions", "s", answers),
        Figure("slowest plain write meanwhile", "ms", slowest),
        Figure("CPU time of a node until its index is built", "s", used),
        Figure("index for each record", "B", sizes, at_most=8.5),
    ]


async def write_duration_s(client: Client) -> float:
    began_s = time.monotonic()
    await client.produce("plain", VALUE)
    return time.monotonic() - began_s


def metric(cluster: BenchCluster, node: str, name: str) -> float:
    with urllib.request.urlopen(f"http://{cluster.address(node, 'http')}/metrics") as page:
        found = re.search(rf"^distlog_{name} (\S+)", page.read().decode(), re.MULTILINE)
    assert found is not None
    return float(found[1])


def writers(bench: Bench) -> list[Figure]:
    events = events_of(bench)
    write_count = bench.size(2, 100)
    # Each run has other keys.  Their last events are old at first, and then recent.
    keys = events.keys[::-1]
    turns = count()

    def own_keys() -> list[bytes]:
        first = next(turns) * WRITER_COUNT
        return keys[first : first + WRITER_COUNT]

    async def in_distlog(client: Client) -> tuple[float, float]:
        lasts = {key: (await client.history(TOPIC, key))[-1].offset for key in own_keys()}

        def write(key: bytes, last: int) -> Awaitable[int]:
            return client.produce(TOPIC, VALUE, key=key, if_offset=last)

        return await compete(write, lasts, write_count, list(events.cluster.pids.values()))

    loads = {"distlog": partial(events.cluster.call, in_distlog)}
    if problem := missing_peers().get("NATS"):
        print(f"NATS is not installed: {problem}", file=sys.stderr)
    else:
        (root := bench.directory / "nats").mkdir()
        # With a sync for each event, loading would take hours.
        with nats_cluster(root) as stream:
            asyncio.run(load_jetstream(stream, events.keys))
        stream = bench.enter_context(nats_cluster(root, "jetstream { sync_interval: always }"))
        loads["JetStream"] = lambda: asyncio.run(in_jetstream(stream, own_keys(), write_count))
    found = in_turns(bench, loads)
    rates, costs = zip(*found["distlog"], strict=True)
    peer_rates, peer_costs = (
        zip(*found.get("JetStream", ()), strict=True) if not problem else ((), ())
    )
    return [
        Figure("conditional writes of 16 writers", "/s", rates, peer_rates, "JetStream"),
        Figure("CPU time of three nodes for each", "µs", costs, peer_costs, "JetStream"),
    ]


async def compete(
    write: Write, lasts: dict[bytes, int], write_count: int, pids: Sequence[int]
) -> tuple[float, float]:
    """Return the writes in a second, and the servers' microseconds of CPU time for each."""

    async def extend(key: bytes, write_count: int) -> None:
        for _ in range(write_count):
            lasts[key] = await write(key, lasts[key])

    # The first write of each writer opens its producer.
    await asyncio.gather(*(extend(key, 1) for key in lasts))
    used_s = sum(map(processor_s, pids))
    began_s = time.monotonic()
    await asyncio.gather(*(extend(key, write_count) for key in lasts))
    total = write_count * len(lasts)
    return total / (time.monotonic() - began_s), 1e6 * (
        sum(map(processor_s, pids)) - used_s
    ) / total


async def load_jetstream(stream: JetStream, keys: Sequence[bytes]) -> None:
    import nats

    connection = await nats.connect(list(stream.urls))
    context = connection.jetstream(timeout=60)
    await context.add_stream(name=TOPIC, subjects=["events.*"], num_replicas=3)
    subjects = [f"events.{key.decode()}" for key in keys]
    subjects *= min(EVENT_COUNT, JETSTREAM_COUNT_MAX // len(keys))
    for *others, last in batched(subjects, 2000, strict=False):
        for subject in others:
            await connection.publish(subject, VALUE)
        await context.publish(last, VALUE)
    assert (await context.stream_info(TOPIC)).state.messages == len(subjects)
    await connection.close()


async def in_jetstream(
    stream: JetStream, keys: Sequence[bytes], write_count: int
) -> tuple[float, float]:
    import nats

    connection = await nats.connect(list(stream.urls))
    context = connection.jetstream(timeout=10)

    async def has_leader() -> bool:
        try:
            return bool((await context.stream_info(TOPIC)).cluster.leader)
        except nats.errors.Error:
            return False

    async def write(key: bytes, last: int) -> int:
        headers = {"Nats-Expected-Last-Subject-Sequence": str(last)}
        return int((await context.publish(f"events.{key.decode()}", VALUE, headers=headers)).seq)

    await until(has_leader, "the stream has a leader")
    lasts = {key: (await context.get_last_msg(TOPIC, f"events.{key.decode()}")).seq for key in keys}
    result = await compete(write, lasts, write_count, stream.pids)
    await connection.close()
    return result


SECTIONS = {"calls": calls, "restart": restart, "writers": writers}

if __name__ == "__main__":
    run(__doc__, SECTIONS)

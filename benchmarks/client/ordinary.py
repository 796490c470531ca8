"""Ordinary programs with distlog's clients, beside confluent-kafka and aiokafka on the same nodes.

The programs handle one record at a time: JSON of 60 to 340 B, usually with a key and a header.
The clients take turns.  `--full` has ten times the records, and none should then cost more.

write      Loops of `produce` by the shape of the records, and callers that await each record.  The
           loops also report their wall time, and the CPU time of the client and of the node.
read       Loops over full batches, and over records that were written singly.
transform  Loops that read in a group, and write a result for each record.
rates      Records per second on three nodes.  The other sections measure CPU time on one node.
"""

import asyncio
import json
import uuid
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from random import Random
from typing import Any

from benchmarks.client.ordinary_clients import (
    AiokafkaLoops,
    AsyncLoops,
    ConfluentLoops,
    Event,
    Meter,
    SyncLoops,
)
from benchmarks.harness.cluster import NAMES, running_cluster
from benchmarks.harness.figures import Figure, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.program import Bench, run
from distlog import SyncClient

# Each of distlog's clients, and the Kafka client that it is compared with.
PEERS = {SyncLoops: ConfluentLoops, AsyncLoops: AiokafkaLoops}
CALLER_COUNT = 64
LOOP_TIMEOUT_S = 1800.0
# With fewer records, the fixed costs of confluent-kafka hide a gap.
WRITE_COUNT = 100_000


def in_batches(meter: Meter, topic: str, events: Sequence[Event]) -> None:
    finish(AsyncLoops(meter).write(topic, events))


def singly(meter: Meter, topic: str, events: Sequence[Event]) -> None:
    finish(AsyncLoops(meter).call(topic, events, 1))


def singly_by_confluent(meter: Meter, topic: str, events: Sequence[Event]) -> None:
    ConfluentLoops(meter).write(topic, events, is_singly=True)


@dataclass(frozen=True, slots=True)
class Quantity:
    """What a figure shows of a loop."""

    # Follows the label of the load.
    suffix: str
    unit: str
    # Returns the value, given the meter and the number of records.
    value: Callable[[Meter, int], float]


CPU_TIME = Quantity("", "µs", lambda meter, count: 1e6 * (meter.client_s + meter.nodes_s) / count)
WALL_TIME = Quantity(", wall time", "µs", lambda meter, count: 1e6 * meter.elapsed_s / count)
CLIENT_TIME = Quantity(", only the client", "µs", lambda meter, count: 1e6 * meter.client_s / count)
NODE_TIME = Quantity(", only the node", "µs", lambda meter, count: 1e6 * meter.nodes_s / count)
RATE = Quantity("", "records/s", lambda meter, count: count / meter.elapsed_s)


@dataclass(frozen=True, slots=True)
class Load:
    """A row of the tables."""

    label: str
    # The method of the clients' loops.
    loop: str
    count: int
    partition_count: int = 1
    # The shares of the records that have a key, a header, and 70 kB.
    key_share: float = 1
    header_share: float = 1
    large_share: float = 0
    # For a load that reads: how its topic is written, and whether it reads in a group.
    fill: Callable[[Meter, str, Sequence[Event]], None] = in_batches
    has_group: bool = True
    # The targets: the most CPU time, as a multiple of the peer's.
    sync_max: float | None = None
    async_max: float | None = None
    # The same for the wall time of `SyncClient`.
    sync_wall_max: float | None = None

    def target(self, client: type, quantity: Quantity) -> float | None:
        if quantity is CPU_TIME:
            return self.sync_max if client is SyncLoops else self.async_max
        return self.sync_wall_max if quantity is WALL_TIME and client is SyncLoops else None


WRITES = (
    Load("write, 16 partitions", "write", WRITE_COUNT, 16, sync_max=1.3, sync_wall_max=1.7),
    Load(
        "write with callbacks, 16 partitions",
        "write_with_callbacks",
        WRITE_COUNT,
        16,
        sync_max=2.2,
        sync_wall_max=2.7,
    ),
    Load(
        "write, half with keys", "write", WRITE_COUNT, key_share=0.5, header_share=0, async_max=0.6
    ),
    Load("write, 1 % of 70 kB, 16 partitions", "write", WRITE_COUNT, 16, large_share=0.01),
    Load(f"{CALLER_COUNT} callers, 16 partitions", "call", 2000, 16, async_max=2.5),
)
READS = (
    Load("read full batches in a group, 16 partitions", "read", 20_000, 16),
    Load("read single writes", "read", 1500, fill=singly, has_group=False, sync_max=1),
    Load("read single writes in a group", "read", 1500, fill=singly, sync_max=1.2),
    Load(
        "the same, written by confluent-kafka",
        "read",
        1500,
        fill=singly_by_confluent,
        async_max=1.7,
    ),
)
TRANSFORMS = (
    Load("transform full batches, 16 partitions", "transform", 10_000, 16),
    Load(
        "transform single writes, 16 partitions", "transform", 1000, 16, fill=singly, sync_max=3.5
    ),
)
RATES = (
    Load("write with a producer", "write", WRITE_COUNT, 16, header_share=0),
    Load("the same with callbacks", "write_with_callbacks", WRITE_COUNT, 16, header_share=0),
    Load("read with a consumer", "read", 200_000, 16, header_share=0),
    Load("read records that were written singly", "read", 20_000, 16, header_share=0, fill=singly),
)


def costs(loads: Sequence[Load], bench: Bench) -> list[Figure]:
    with running_cluster(bench.directory, is_started=False, formation="bootstrap") as cluster:
        cluster.start(NAMES[0])
        cluster.settle()
        meter = Meter(cluster)
        figures = []
        for load in loads:
            parts = [WALL_TIME, CLIENT_TIME, NODE_TIME] if load.loop.startswith("write") else []
            figures += compare(bench, meter, load, [CPU_TIME, *parts])
        return figures


def rates(bench: Bench) -> list[Figure]:
    meter = Meter(bench.cluster)
    return [figure for load in RATES for figure in compare(bench, meter, load, [RATE])]


def compare(bench: Bench, meter: Meter, load: Load, quantities: Sequence[Quantity]) -> list[Figure]:
    """Return the figures of each of distlog's clients, with its peer as the baseline."""
    count = bench.size(20, load.count, 10 * load.count)
    pairs = [pair for pair in PEERS.items() if hasattr(pair[0], load.loop)]
    runs: dict[tuple[type, Quantity], list[float]] = defaultdict(list)
    start = prepare(meter, load, count)
    # The first turn does not count: it imports libraries, and fills caches.
    for turn in range(1 + bench.runs):
        for client in chain.from_iterable(pairs):
            finish(start(client(meter)))
            for quantity in quantities if turn else ():
                runs[client, quantity].append(quantity.value(meter, count))
    return [
        Figure(
            f"{load.label}{quantity.suffix}: {ours.name}",
            quantity.unit,
            runs[ours, quantity],
            runs[peer, quantity],
            peer.name,
            at_most=load.target(ours, quantity),
        )
        for ours, peer in pairs
        for quantity in quantities
    ]


def prepare(meter: Meter, load: Load, count: int) -> Callable[[Any], object]:
    """Create the topics of a load, and return a function that runs it with a client's loops."""
    random = Random(1)
    events = [event_of(load, number, random) for number in range(count)]

    def start(loops: Any) -> object:
        group = uuid.uuid4().hex if load.has_group else None
        match load.loop:
            case "write":
                return loops.write(target, events)
            case "write_with_callbacks":
                return loops.write_with_callbacks(target, events)
            case "call":
                return loops.call(target, events, CALLER_COUNT)
            case "read":
                return loops.read(source, count, group)
            case _:
                return loops.transform(source, count, group, target)

    # The topics stay, because a deletion would cost the next load CPU time.
    source = uuid.uuid4().hex
    target = uuid.uuid4().hex
    with SyncClient(meter.grpc) as log:
        log.create_topic(source, partition_count=load.partition_count)
        log.create_topic(target, partition_count=load.partition_count)
    if load.loop in ("read", "transform"):
        load.fill(meter, source, events)
    meter.cluster.settle()
    return start


def event_of(load: Load, number: int, random: Random) -> Event:
    note_size = 35_000 if random.random() < load.large_share else random.randrange(5, 145)
    fields = {
        "id": number,
        "user": f"u{random.randrange(5000)}",
        "amount": random.randrange(1000),
        "note": random.randbytes(note_size).hex(),
    }
    key = str(uuid.UUID(int=random.getrandbits(128))).encode()
    trace = b"00-%032x-%016x-01" % (random.getrandbits(128), number)
    return Event(
        json.dumps(fields, separators=(",", ":")).encode(),
        key if random.random() < load.key_share else None,
        [("traceparent", trace)] if random.random() < load.header_share else [],
    )


def finish(result: object) -> None:
    """Run the loop of an async client.  That of a sync client has already ended."""
    if asyncio.iscoroutine(result):
        asyncio.run(asyncio.wait_for(result, LOOP_TIMEOUT_S))


def write(figures: Sequence[Figure], method: str) -> None:
    by_name = {figure.name: figure for figure in figures}

    def row(label: str) -> list[str]:
        cells = [label]
        for ours in PEERS:
            if figure := by_name.get(f"{label}: {ours.name}"):
                cells.append(with_range(figure.runs, figure.unit))
                cells.append(with_range(figure.baseline_runs, figure.unit))
            else:
                cells += ["", ""]
        return cells

    headings = ["", *(client.name for pair in PEERS.items() for client in pair)]
    write_table("client.ordinary", method, headings, [row(load.label) for load in RATES])
    labels = [load.label for load in (*WRITES, *READS, *TRANSFORMS)]
    # The page shows the parts only for the first load.
    labels[1:1] = [labels[0] + each.suffix for each in (CLIENT_TIME, NODE_TIME)]
    write_table("client.ordinary.costs", method, headings, list(map(row, labels)))


SECTIONS = {
    "write": partial(costs, WRITES),
    "read": partial(costs, READS),
    "transform": partial(costs, TRANSFORMS),
    "rates": rates,
}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)

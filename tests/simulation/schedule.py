"""One schedule from a seed: form a cluster, load it under faults, heal it, check invariants.

`simulate(seed)` returns a `Run`.
Its `failures` list the violations, and two identical runs have the same `trace`.
"""

import asyncio
import gc
import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from itertools import product
from random import Random
from typing import Any

from distlog.cluster.raft import voter
from distlog.cluster.raft.rules import complete_rules
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import DistlogError
from distlog.storage.comparison import compare_logs
from distlog.storage.log import StoredBatch
from distlog.storage.survey import survey_log
from tests.simulation.clients import Clients
from tests.simulation.faults import Faults
from tests.simulation.table_clients import INTERVAL_S, TableClients
from tests.simulation.topic_clients import TopicClient
from tests.support.faulty_store import FaultyStore
from tests.support.history import History
from tests.support.partitions import partition_named
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_disk import SimulatedDisk
from tests.support.virtual_loop import VirtualLoop

FAULTS_S = 3.5
LONG_FAULTS_S = 15.0
HEAL_S = 60.0
SMALL_JOURNAL_SIZE = 48 << 10
THREE = ("n1", "n2", "n3")
SPARES = ("n4", "n5", "n6")
FIVE = ("n1", "n2", "n3", "n4", "n5")
TOPICS_PATH = "data/groups/0/topics"


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters that a seed determines up front."""

    names: tuple[str, ...]
    faults_s: float
    # Messages of a few entries and a small window, so that a backlog travels in many pieces.
    is_small: bool
    # Journals so small that a briefly absent node needs a snapshot.
    forgets: bool
    # The first node bootstraps, and members join and leave during the run.
    is_changing: bool
    spares: tuple[str, ...] = ()
    # A further topic is compacted several times a second.
    compacts: bool = False
    # The compacted topic has LogAppendTime.
    has_append_time: bool = False
    # The topics that come and go are tiered, and their store fails.
    archives: bool = False

    @classmethod
    def of(cls, seed: int) -> Shape:
        is_changing = seed % 5 == 4
        names = FIVE if seed % 3 == 2 and not is_changing else THREE
        return cls(
            names=names,
            faults_s=LONG_FAULTS_S if seed % 20 == 7 else FAULTS_S,
            is_small=seed % 4 == 1,
            # Also half of the schedules with membership changes, so that joiners need a snapshot.
            forgets=seed % 5 == 3 or seed % 10 == 9,
            is_changing=is_changing,
            spares=SPARES if is_changing else (),
            compacts=seed % 4 >= 2,
            has_append_time=seed % 8 in (3, 6),
        )


@dataclass(slots=True)
class Run:
    """The result of one schedule."""

    seed: int
    counts: Counter[str] = field(default_factory=Counter)
    # One sentence for each failure, beginning with the violated invariant.
    failures: list[str] = field(default_factory=list)
    trace: int = 0


def simulate(seed: int, rules: Any = complete_rules, archives: bool = False, **options: Any) -> Run:
    """Run one schedule in virtual time.

    `rules` are the rules around pysyncobj; a test may leave one out.
    `options` go to `SimulatedCluster`.
    """
    run = Run(seed)
    shape = replace(Shape.of(seed), archives=archives)
    if "durabilities" in options:
        # The writer of the table relies on durable acknowledgements.
        shape = replace(shape, compacts=False)
    # The nodes' logs are useful only when examining a single seed.
    before = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    # Garbage collection runs finalizers at times that the seed does not determine.
    gc.disable()
    try:
        entry_count_max = 3 if shape.is_small else voter.ENTRY_COUNT_MAX
        with _messages(entry_count_max), asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(_run_schedule(run, shape, rules=rules, **options))
    except Exception as error:
        run.failures.append(f"the schedule failed: {error!r}")
    finally:
        gc.enable()
        gc.collect()
        logging.disable(before)
    run.counts["runs"] = 1
    return run


@contextmanager
def _messages(entry_count_max: int) -> Iterator[None]:
    """Limit the number of entries in an AppendEntries."""
    before = voter.ENTRY_COUNT_MAX
    voter.ENTRY_COUNT_MAX = entry_count_max
    try:
        yield
    finally:
        voter.ENTRY_COUNT_MAX = before


async def _run_schedule(run: Run, shape: Shape, **options: Any) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    loop.set_exception_handler(lambda _loop, _context: None)
    if shape.archives:
        store = FaultyStore(random=Random(run.seed))
        options["stores"] = dict.fromkeys(shape.names + shape.spares, store)
    cluster = SimulatedCluster(
        loop,
        run.seed,
        names=shape.names,
        in_flight_size_max=(8 if shape.is_small else 256) << 10,
        replicated_log=ReplicatedLogSettings(
            journal_size_max=SMALL_JOURNAL_SIZE if shape.forgets else 256 << 20,
            retention_interval_s=INTERVAL_S if shape.compacts or shape.archives else 10.0,
            sweep_interval_s=0.5,
        ),
        **options,
        spares=shape.spares,
        is_fixed=not shape.is_changing,
    )
    run.counts = cluster.counts
    run.failures = cluster.failures
    history = History()
    await cluster.start()
    if await cluster.wait_until(lambda: cluster.leader() is not None, "liveness: a leader", 10.0):
        await _load_and_heal(cluster, history, shape)
    run.counts["virtual seconds"] = round(loop.time())
    run.trace = loop.trace
    run.failures += history.failures


async def _load_and_heal(cluster: SimulatedCluster, history: History, shape: Shape) -> None:
    clients = Clients(cluster, history)
    topics = TopicClient(cluster)
    stopping = asyncio.Event()
    topic_task = asyncio.ensure_future(topics.run(stopping))
    tables = (
        [TableClients(cluster, has_append_time=shape.has_append_time)] if shape.compacts else []
    )
    table_tasks = [asyncio.ensure_future(each.run(stopping)) for each in tables]
    faults = Faults(cluster)
    store: Any = cluster.stores.get(shape.names[0], FaultyStore())
    store.fault_rate = 0.2
    await faults.run(cluster.loop.time() + shape.faults_s)
    await faults.heal()
    store.fault_rate = 0.0
    store.release()
    clients.stop()
    stopping.set()
    # Liveness: every client finishes what it began.
    done, pending = await asyncio.wait([*clients.tasks, topic_task, *table_tasks], timeout=HEAL_S)
    for _ in pending:
        cluster.watch.fail("liveness: a client has no answer after everything was healed")
    for task in done:
        if task.exception() is not None:
            cluster.watch.fail(f"a client failed: {task.exception()!r}")
    if shape.archives:
        # The last segments move, and the sweeps catch up.
        await asyncio.sleep(2.0)
        cluster.counts.update({f"store: {name}": count for name, count in store.counts.items()})
    if not pending and await settled(cluster):
        for each, machine in product(tables, cluster.members()):
            await each.check(machine)
        await _compare(cluster, history, topics)


async def settled(cluster: SimulatedCluster) -> bool:
    """Wait for equal entries on all members and no learner; return whether that happened."""

    def equal() -> bool:
        if cluster.leader() is None:
            # Restarted nodes may agree only on their replayed entries.
            # The next leader supplies the rest.
            return False
        configuration = cluster.configuration()
        if configuration is None or configuration.learners:
            return False
        ends = {m.log.status().applied_index if m.log else -1 for m in cluster.members()}
        return len(ends) == 1 and -1 not in ends

    return await cluster.wait_until(equal, "liveness: all nodes apply the same", 30.0)


async def _compare(cluster: SimulatedCluster, history: History, topics: TopicClient) -> None:
    machines = cluster.members()
    logs = []
    for machine in machines:
        logs.append(await whole_log(machine))
        history.check(logs[-1], machine.name)
        history.failures += await topics.check(machine)
        if logs[-1] != logs[0]:
            history.failures.append(
                f"equal: the logs of {machine.name} and {machines[0].name} differ"
            )
    for machine in machines:
        await machine.stop()
    cluster.counts["voters at the end"] += len(machines)
    history.failures += file_differences({m.name: m.disk for m in machines})


async def whole_log(machine: Machine, name: str = "") -> list[StoredBatch]:
    """Return every batch of one log of a node; "" is the default topic."""
    log = machine.log
    assert log is not None
    batches: list[StoredBatch] = []
    end = log.reads.extent(partition_named(name)).high_watermark
    while end and (not batches or batches[-1].next_offset < end):
        offset = batches[-1].next_offset if batches else 0
        batches += map(
            _known, await log.reads.read(partition_named(name), offset, size_max=1 << 20)
        )
    return batches


def _known(batch: StoredBatch) -> StoredBatch:
    """Convert a batch read by a node of another version to this version's type."""
    return StoredBatch(*(getattr(batch, field.name) for field in fields(StoredBatch)))


def file_differences(disks: dict[str, SimulatedDisk]) -> list[str]:
    """Compare the topic files of stopped nodes, byte for byte where they keep the same offsets."""
    mounted = SimulatedDisk()
    for name, disk in disks.items():
        # Mount each machine's disk under its name in one tree, because the comparison needs a
        # single disk.
        mounted._root.names[name] = disk._root
    first, *others = disks
    differences = []
    topic_ids = mounted.list_directory(f"{first}/{TOPICS_PATH}")
    for other in others:
        if mounted.list_directory(f"{other}/{TOPICS_PATH}") != topic_ids:
            differences.append(f"equal: {other} has other topics than {first}")
            continue
        for topic_id in topic_ids:
            paths = [f"{name}/{TOPICS_PATH}/{topic_id}" for name in (first, other)]
            try:
                surveys = [survey_log(mounted, path, deep=True) for path in paths]
            except DistlogError as error:
                differences.append(f"equal: {paths}: {error}")
                continue
            for fault in [*surveys[0].faults, *surveys[1].faults, *compare_logs(mounted, *surveys)]:
                differences.append(f"equal: {fault}")
    return differences

"""Consume-transform-produce under faults: readers see each input's result exactly once.

No transaction is torn.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest
from msgspec import structs

from distlog.cluster.groups.group_offsets import GroupOffsets
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.transactions.transaction_coordinator import TransactionCoordinator
from distlog.errors import DistlogError, TransactionStateInvalid
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from distlog.state.transaction_commands import Participant
from distlog.state.transactions.aborted import AbortedRanges
from distlog.state.transactions.limits import TransactionLimits
from distlog.state.transactions.participants import Participants
from distlog.state.transactions.table import TransactionTable
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.faults import Faults
from tests.simulation.schedule import THREE, file_differences, settled
from tests.simulation.transactions.transaction_checks import Reader, check_results
from tests.simulation.transactions.transactional_workers import (
    INPUT,
    OUTPUT,
    PARTITIONS,
    Outcomes,
    Ports,
    Worker,
)
from tests.support.kafka_batches import kafka_batch
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import log_of, wait_for_leader
from tests.support.virtual_loop import VirtualLoop

INPUT_COUNT = 150
# The workers run without faults for this long, before and after the faults.
CALM_S = 1.0
FAULTS_S = 3.0
TRANSFER_COUNT = 30
# So small that every run spills ranges and pointers, and that ids expire and are evicted.
SMALL = TransactionLimits(id_count_max=8, open_count_max=7, idle_ms_max=3000, spill_count=2)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TransactionTable.__init__, "__defaults__", (SMALL,))


def simulate_workers(
    seed: int, *, is_calm: bool = False, has_transfers: bool = False
) -> SimulatedCluster:
    """Run one schedule.  The cluster's `failures` list the violations.

    is_calm: one node without faults, which is several times faster.
    has_transfers: the only faults are transfers of leadership, which most transactions survive.
    """

    async def run() -> SimulatedCluster:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loop.set_exception_handler(lambda _loop, _context: None)
        cluster = SimulatedCluster(
            loop, seed, names=THREE[:1] if is_calm else THREE, checkpoint_interval_s=0.5
        )
        await cluster.start()
        await _create_topics(await wait_for_leader(cluster))
        outcomes = Outcomes()
        readers = [Reader(each) for each in PARTITIONS]
        await _load(cluster, outcomes, readers, has_transfers)
        await _check(cluster, outcomes, readers)
        return cluster

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())


async def _create_topics(log: ReplicatedLog) -> None:
    await log.admin.create_topic(INPUT, SegmentLimits(), partition_count=len(PARTITIONS))
    await log.admin.create_topic(OUTPUT, SegmentLimits(4096, 16), partition_count=len(PARTITIONS))
    for partition in PARTITIONS:
        name = TopicPartition(INPUT, partition)
        batches = (kafka_batch([b"%d %d" % (partition, each)]) for each in range(INPUT_COUNT))
        await asyncio.gather(
            *(log.writes.propose_append(name, Block.from_kafka(b)) for b in batches)
        )


async def _load(
    cluster: SimulatedCluster, outcomes: Outcomes, readers: Sequence[Reader], has_transfers: bool
) -> None:
    ports = Ports(cluster)
    tasks = []

    async def start_workers(partition: int) -> None:
        while True:
            tasks.append(asyncio.ensure_future(Worker(ports, outcomes, partition).run()))
            await asyncio.wait([tasks[-1]], timeout=0.1 + cluster.random.random())

    tasks += [asyncio.ensure_future(start_workers(each)) for each in PARTITIONS]
    tasks += [asyncio.ensure_future(each.follow(cluster)) for each in readers]
    await asyncio.sleep(CALM_S)
    if has_transfers:
        for _ in range(TRANSFER_COUNT):
            await (await wait_for_leader(cluster)).admin.transfer_leadership()
            await asyncio.sleep(0.2 * cluster.random.random())
    elif len(cluster.names) > 1:
        faults = Faults(cluster)
        await faults.run(cluster.loop.time() + FAULTS_S)
        await faults.heal()
        await wait_for_leader(cluster)
    await asyncio.sleep(CALM_S)
    # The last workers crash, so only timeouts can end their transactions.
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result


async def _check(cluster: SimulatedCluster, outcomes: Outcomes, readers: Sequence[Reader]) -> None:
    def is_stable() -> bool:
        extents = [
            log_of(each).reads.extent(reader.name) for each in machines for reader in readers
        ]
        is_open = any(log_of(each).transactions.table.open_count for each in machines)
        return not is_open and all(each.stable_offset == each.high_watermark for each in extents)

    machines = list(cluster.machines.values())
    fail = cluster.watch.fail
    # Delayed requests arrive meanwhile.
    await asyncio.sleep(1.0)
    if not await settled(cluster):
        return
    await cluster.wait_until(is_stable, "the stable offset reaches the end", 5.0)
    # Afterwards no id is left to expire, and no range to spill.
    await asyncio.sleep(1.0)
    await settled(cluster)
    followed = [await each.read_all(machines[0]) for each in readers]
    for machine in machines:
        if [await Reader(each).read_all(machine) for each in PARTITIONS] != followed:
            fail(f"unrepeatable: {machine.name} shows other records than readers saw before")
    await check_results(cluster, outcomes, followed)
    await _compare_nodes(cluster, machines)


async def _compare_nodes(cluster: SimulatedCluster, machines: Sequence[Machine]) -> None:
    logs = [log_of(each) for each in machines]

    def are_equal() -> bool:
        tables = [each.transactions.table.capture() for each in logs]
        return all(each == tables[0] for each in tables)

    await cluster.wait_until(are_equal, "all nodes have the same transactions", 1.0)
    for partition in PARTITIONS:
        partition_id = logs[0].reads.extent(TopicPartition(OUTPUT, partition)).partition_id
        ranges = logs[0].transactions.table.partitions.aborted(partition_id)
        if ranges and ranges.pointers:
            cluster.counts["partitions with spills"] += 1
    for machine in machines:
        await machine.stop()
    cluster.failures += file_differences({each.name: each.disk for each in machines})


@pytest.mark.seeds(8, sample=1)
@pytest.mark.timeout(600)
def test_each_input_has_its_result_exactly_once(seed: int) -> None:
    cluster = simulate_workers(seed)
    print(cluster.counts)
    assert not cluster.failures, "\n".join(cluster.failures)
    for event in ("commits", "aborts", "workers fenced", "requests delayed"):
        assert cluster.counts[event], event


@pytest.mark.seeds(4, sample=1)
@pytest.mark.timeout(600)
def test_ends_on_old_connections_tear_nothing(seed: int) -> None:
    # Not every schedule has such an end.
    for attempt in range(10):
        cluster = simulate_workers(10 * seed + attempt, has_transfers=True)
        print(cluster.counts)
        assert not cluster.failures, "\n".join(cluster.failures)
        if cluster.counts["ends on a connection of an earlier term"]:
            return
    pytest.fail("no new leader took an end on an old connection")


# --- Rules left out -------------------------------------------------------------------------------


def an_append_begins_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    check = TransactionTable.check_append

    def lax(*arguments: Any) -> DistlogError | None:
        refused = check(*arguments)
        return None if isinstance(refused, TransactionStateInvalid) else refused

    monkeypatch.setattr(TransactionTable, "check_append", lax)


def only_windows_fence(monkeypatch: pytest.MonkeyPatch) -> None:
    check = TransactionTable.check_append

    def lax(table: TransactionTable, stamp: ProducerStamp, *partition: Any) -> Any:
        row = table.by_producer(stamp.producer_id)
        return check(table, structs.replace(stamp, epoch=row.epoch) if row else stamp, *partition)

    monkeypatch.setattr(TransactionTable, "check_append", lax)
    monkeypatch.setattr(TransactionCoordinator, "check_producer", lambda *_: None)


def transactions_keep_no_list(monkeypatch: pytest.MonkeyPatch) -> None:
    everything = {Participant(OUTPUT, each) for each in PARTITIONS}
    of = Participants.of
    monkeypatch.setattr(Participants, "of", lambda *arguments: of(*arguments) | everything)


def without(owner: type, name: str, result: Any = None) -> Callable[[pytest.MonkeyPatch], None]:
    return partial(pytest.MonkeyPatch.setattr, target=owner, name=name, value=lambda *_: result)


# Each rule: how to leave it out, the checks that may notice, and the first seed to try.
RULES = {
    "begin": (an_append_begins_a_transaction, ("aborted read",), 16),
    "lists": (transactions_keep_no_list, ("aborted read",), 0),
    "epochs": (only_windows_fence, ("aborted read",), 12),
    "connections": (without(TransactionCoordinator, "_check_connection"), ("torn", "lost"), 19),
    "own epoch": (without(TransactionCoordinator, "_ends_own_epoch", True), ("torn", "lost"), 19),
    "stable offsets": (without(GroupOffsets, "unstable", frozenset()), ("not exactly",), 5),
    "timeouts": (without(TransactionCoordinator, "tick"), ("it never happened: the stable",), 0),
    "filter": (without(AbortedRanges, "covers", False), ("aborted read",), 0),
}


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("rule", RULES)
def test_missing_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    leave_out, violated, first_seed = RULES[rule]
    leave_out(monkeypatch)
    for seed in range(first_seed, first_seed + 60):
        if any(each.startswith(violated) for each in simulate_workers(seed, is_calm=True).failures):
            print(f"found with seed {seed}")
            return
    pytest.fail("no schedule found a violation")

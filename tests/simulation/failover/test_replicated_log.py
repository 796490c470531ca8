"""The replicated log as its callers see it, in simulation: refusals, waits and durability."""

import asyncio
from typing import Any

import pytest

from distlog.cluster.reads.status import Consistency
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import (
    DistlogError,
    NoLeader,
    NotLeader,
    OffsetOutOfRange,
    OutOfSequence,
    Overloaded,
    ProducerUnknown,
    ShuttingDown,
    TopicNotFound,
)
from distlog.records.block import Block
from distlog.state.commands import ProducerStamp
from distlog.state.machine import StateMachine
from distlog.state.topics import Partition
from distlog.storage.segment_files import SegmentLimits
from tests.support.partitions import DEFAULT, partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import (
    THREE,
    block,
    followers,
    log_of,
    records_of,
    settled,
    simulated,
    wait_for_leader,
)
from tests.support.virtual_loop import VirtualLoop

LIMITS = SegmentLimits(store_size_max=4096, row_count_max=64)


# --- Writes --------------------------------------------------------------------------------------


@run_by(simulated)
async def test_appends_of_one_step_share_entry_in_order(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    before = log.status().last_index
    futures = [log.writes.propose_append(DEFAULT, block(b"r%d" % number)) for number in range(50)]
    offsets = [(await future).base_offset for future in futures]
    assert offsets == list(range(50))
    assert log.status().last_index - before == 1
    assert await records_of(log) == [b"r%d" % number for number in range(50)]


@run_by(simulated)
async def test_follower_names_leader_and_address(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    leader = cluster.leader()
    assert leader is not None
    follower = followers(cluster)[0]
    await cluster.wait_until(lambda: log_of(follower).has_leader, "the follower knows the leader")
    with pytest.raises(NotLeader) as refusal:
        log_of(follower).writes.propose_append(DEFAULT, block(b"x"))
    assert refusal.value.leader_id == leader.name
    assert refusal.value.leader_address == f"{leader.name}:8400"


def test_unformed_node_names_missing_nodes() -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = SimulatedCluster(loop, 1)
        await cluster.machines["n1"].start()
        await cluster.machines["n2"].start()
        await asyncio.sleep(5)
        for name in ("n1", "n2"):
            with pytest.raises(NoLeader, match="waiting for n3"):
                log_of(cluster.machines[name]).writes.propose_append(DEFAULT, block(b"x"))
            assert log_of(cluster.machines[name]).status().role == "forming"
        await cluster.machines["n3"].start()
        log = await wait_for_leader(cluster)
        assert (await log.writes.propose_append(DEFAULT, block(b"x"))).base_offset == 0

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


@run_by(simulated, replicated_log=ReplicatedLogSettings(proposals_size_max=100 << 10))
async def test_excess_proposals_are_refused_at_once(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    futures: list[asyncio.Future[Any]] = []

    def propose_many() -> None:
        for _ in range(1000):
            futures.append(log.writes.propose_append(DEFAULT, block(b"x" * 1000)))

    with pytest.raises(Overloaded, match="proposals"):
        propose_many()
    assert 90 < len(futures) <= 100
    for future in futures:
        await future
    await log.writes.propose_append(DEFAULT, block(b"there is room again"))


async def append_in_the_end(log: ReplicatedLog, appended: Block) -> None:
    """Append, and retry while the log is overloaded.

    A checkpoint may have met a disk delay of a fifth of a second.
    """
    for _ in range(20):
        try:
            await log.writes.propose_append(DEFAULT, appended)
        except Overloaded:
            await asyncio.sleep(0.05)
        else:
            return
    raise AssertionError("a second has made no room")


def test_journal_stays_bounded_while_voter_is_away() -> None:
    limit = 2 << 20

    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        await log.writes.propose_append(DEFAULT, block(b"first"))
        missing = followers(cluster)[0]
        await missing.stop()
        largest = 0
        for _ in range(1000):
            await append_in_the_end(log, block(b"x" * 10_000))
            largest = max(largest, log.status().journal_size)
        assert limit // 2 < largest < limit + 20_000
        end = log.reads.extent(DEFAULT).high_watermark
        await missing.start()
        await settled(cluster, end)
        assert await records_of(log_of(missing)) == await records_of(log)

    simulated(
        story,
        replicated_log=ReplicatedLogSettings(journal_size_max=limit),
        checkpoint_interval_s=1.0,
    )


@run_by(simulated, replicated_log=ReplicatedLogSettings(journal_size_max=1 << 20))
async def test_uncompactable_journal_refuses_writes(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    leader = cluster.leader()
    assert leader is not None
    assert leader.node is not None
    group = leader.node.replica
    assert group is not None
    # Imitate a checkpoint worker that never finishes.
    endless = group.checkpoints._tasks.start(asyncio.Event().wait())

    opened = await log.writes.open_producer()
    stamp = ProducerStamp(opened.producer_id, opened.epoch, 0)
    written = await log.writes.propose_append(DEFAULT, block(b"once"), stamp)

    async def append_many() -> None:
        for _ in range(1000):
            await log.writes.propose_append(DEFAULT, block(b"x" * 10_000))

    with pytest.raises(Overloaded, match="the journal, which waits for a checkpoint,"):
        await append_many()
    # A retry needs no room.
    # If it were refused, it could fall out of the window before its next attempt.
    again = await log.writes.propose_append(DEFAULT, block(b"once"), stamp)
    assert (again.base_offset, again.duplicate) == (written.base_offset, True)
    endless.cancel()
    await asyncio.sleep(1)
    await log.writes.propose_append(DEFAULT, block(b"there is room again"))


@run_by(simulated, replicated_log=ReplicatedLogSettings(journal_size_max=200 << 10))
async def test_entry_above_journal_limit_blocks_no_others(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    missing = followers(cluster)[0]
    await missing.stop()
    await log.writes.propose_append(DEFAULT, block(b"x" * (300 << 10)))
    for _ in range(3):
        # Wait until a checkpoint covers the entry.
        await asyncio.sleep(1)
        await log.writes.propose_append(DEFAULT, block(b"x" * (300 << 10)))
    await missing.start()
    await settled(cluster, 4)


@run_by(
    simulated,
    replicated_log=ReplicatedLogSettings(journal_size_max=200 << 10),
    checkpoint_interval_s=60.0,
)
async def test_full_journal_does_not_wait_for_the_timer(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    for size in [300 << 10, 10, 10, 10] * 3:
        await append_in_the_end(log, block(b"x" * size))


# --- Exactly once --------------------------------------------------------------------------------


@run_by(simulated)
async def test_retry_always_gets_first_result(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    opened = await log.writes.open_producer()
    stamps = [ProducerStamp(opened.producer_id, opened.epoch, n) for n in range(3)]
    first = log.writes.propose_append(DEFAULT, block(b"a"), stamps[0])
    again = log.writes.propose_append(DEFAULT, block(b"a"), stamps[0])
    assert (await first).base_offset == (await again).base_offset == 0
    applied = await log.writes.propose_append(DEFAULT, block(b"a"), stamps[0])
    assert (applied.base_offset, applied.duplicate) == (0, True)
    assert (await log.writes.propose_append(DEFAULT, block(b"b"), stamps[1])).base_offset == 1
    for machine in cluster.machines.values():
        machine.crash()
    await cluster.restart_all()
    log = await wait_for_leader(cluster)
    after = await log.writes.propose_append(DEFAULT, block(b"b"), stamps[1])
    assert (after.base_offset, after.duplicate) == (1, True)
    assert (await log.writes.propose_append(DEFAULT, block(b"c"), stamps[2])).base_offset == 2
    assert await records_of(log) == [b"a", b"b", b"c"]


@run_by(simulated)
async def test_a_gap_and_an_unknown_producer_are_refused(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    opened = await log.writes.open_producer()
    with pytest.raises(OutOfSequence) as gap:
        log.writes.propose_append(
            DEFAULT, block(b"x"), ProducerStamp(opened.producer_id, opened.epoch, 1)
        )
    assert (gap.value.expected, gap.value.actual) == (0, 1)
    with pytest.raises(ProducerUnknown):
        log.writes.propose_append(DEFAULT, block(b"x"), ProducerStamp(12345, 0, 0))
    assert log.reads.extent(DEFAULT).high_watermark == 0


@run_by(simulated)
async def test_isolated_leader_never_contradicts_successor(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("old", LIMITS)
    await told(log, "old", None, expected_offset=0)
    deposed = cluster.leader()
    assert deposed is not None
    others = [machine.name for machine in followers(cluster)]
    cluster.network.partition([deposed.name], others)
    assert await cluster.wait_until(
        lambda: any(log_of(cluster.machines[name]).is_leader for name in others), "a successor"
    )
    successor = next(
        log_of(cluster.machines[n]) for n in others if log_of(cluster.machines[n]).is_leader
    )
    opened = await successor.writes.open_producer()
    await successor.admin.create_topic("new", LIMITS)
    await successor.admin.delete_topic("old")
    await successor.admin.create_topic("old", LIMITS)
    log = log_of(deposed)
    assert log.is_leader, "it does not know yet that it is none"
    stamp = ProducerStamp(opened.producer_id, opened.epoch, 0)
    attempts = [
        told(log, "", stamp),
        told(log, "new", None),
        told(log, "old", None, expected_offset=0),
        log.admin.create_topic("old", LIMITS),
        log.admin.trim_topic(partition_named("new"), 0),
    ]
    outcomes = await asyncio.gather(*attempts, return_exceptions=True)
    assert all(isinstance(outcome, NoLeader | NotLeader) for outcome in outcomes), outcomes
    cluster.network.heal()


@run_by(simulated)
async def test_leader_confirms_its_refusals(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    with pytest.raises(ProducerUnknown):
        await told(log, "", ProducerStamp(12345, 0, 0))
    with pytest.raises(TopicNotFound):
        await told(log, "nowhere", None)
    with pytest.raises(TopicNotFound):
        await log.admin.delete_topic("nowhere")


async def told(
    log: ReplicatedLog,
    topic: str,
    stamp: ProducerStamp | None,
    expected_offset: int | None = None,
) -> Any:
    """Append as a service does: confirm an immediate refusal before the client sees it."""
    try:
        proposed = log.writes.propose_append(
            partition_named(topic), block(b"x"), stamp, expected_offset
        )
    except DistlogError as error:
        raise await log.writes.confirmed_refusal(error) from None
    return await proposed


# --- Reads ---------------------------------------------------------------------------------------


@run_by(simulated)
async def test_out_of_range_needs_proven_end(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"x"))
    for machine in cluster.machines.values():
        with pytest.raises(OffsetOutOfRange) as refusal:
            await log_of(machine).reads.read(DEFAULT, 1, size_max=1)
        assert (refusal.value.offset, refusal.value.high_watermark) == (1, 1)


@run_by(simulated, checkpoint_interval_s=1000.0)
async def test_restarted_follower_never_denies_acked_record(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    for number in range(20):
        await log.writes.propose_append(DEFAULT, block(b"r%d" % number))
    follower = followers(cluster)[0]
    follower.crash()
    await follower.start()
    restarted = log_of(follower)
    refusals = 0
    while True:
        try:
            batches = await restarted.reads.read(DEFAULT, 19, size_max=1)
        except NoLeader:
            refusals += 1
            await asyncio.sleep(0.001)
            continue
        assert list(batches[-1].records()) == [b"r19"]
        break
    assert refusals > 0, "it was asked before it could know"


@run_by(simulated)
async def test_isolated_node_serves_only_local_reads(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"x"))
    await settled(cluster, 1)
    follower = followers(cluster)[0]
    cluster.network.partition([follower.name], [n for n in THREE if n != follower.name])
    cut_off = log_of(follower)
    assert list((await cut_off.reads.read(DEFAULT, 0, size_max=1))[0].records()) == [b"x"]
    with pytest.raises((NoLeader, TimeoutError)):
        async with asyncio.timeout(10):
            await cut_off.reads.read(DEFAULT, 1, size_max=1)
    with pytest.raises(OffsetOutOfRange):
        await cut_off.reads.read(DEFAULT, 1, size_max=1, consistency=Consistency.LOCAL)
    cluster.network.heal()


@run_by(simulated)
async def test_idle_readers_cost_nothing_and_all_wake(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    readers = [asyncio.ensure_future(log.reads.wait_for(DEFAULT, 0)) for _ in range(1000)]
    await asyncio.sleep(1)
    assert not any(reader.done() for reader in readers)
    await log.writes.propose_append(DEFAULT, block(b"x"))
    await asyncio.gather(*readers)


def test_append_checks_only_readers_of_its_topic(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looked_at: list[int] = []
    partition_by_id = StateMachine.partition_by_id

    def counted(machine: StateMachine, partition_id: int) -> Partition | None:
        looked_at.append(partition_id)
        return partition_by_id(machine, partition_id)

    monkeypatch.setattr(StateMachine, "partition_by_id", counted)

    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        for number in range(20):
            await log.admin.create_topic(f"idle{number}", LIMITS)
        idle = [
            asyncio.ensure_future(log.reads.wait_for(partition_named(f"idle{n}"), 0))
            for n in range(20)
        ]
        reader = asyncio.ensure_future(log.reads.wait_for(DEFAULT, 0))
        await asyncio.sleep(1)
        looked_at.clear()
        await log.writes.propose_append(DEFAULT, block(b"x"))
        await reader
        assert set(looked_at) == {log.reads.extent(DEFAULT).partition_id}
        assert not any(each.done() for each in idle)
        await log.writes.propose_append(partition_named("idle7"), block(b"x"))
        await idle[7]
        log.refuse_new()
        await asyncio.gather(*idle, return_exceptions=True)

    simulated(story, names=("n1",))


@run_by(simulated)
async def test_stop_notifies_waiting_readers(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    reader = asyncio.ensure_future(log.reads.wait_for(DEFAULT, 0))
    await asyncio.sleep(0.1)
    log.refuse_new()
    with pytest.raises(ShuttingDown):
        await reader
    with pytest.raises(ShuttingDown):
        log.writes.propose_append(DEFAULT, block(b"x"))


# --- Topics --------------------------------------------------------------------------------------


@run_by(simulated, checkpoint_interval_s=0.5)
async def test_topic_lifecycle_reaches_every_node(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    first = await log.admin.create_topic("events", LIMITS)
    for number in range(200):
        await log.writes.propose_append(partition_named("events"), block(b"e%d" % number))
    await log.admin.trim_topic(partition_named("events"), 150)
    with pytest.raises(OffsetOutOfRange):
        await log.reads.read(partition_named("events"), 0, size_max=1)
    await log.admin.delete_topic("events")
    with pytest.raises(TopicNotFound):
        log.reads.topic("events")
    second = await log.admin.create_topic("events", LIMITS)
    assert second.topic_id != first.topic_id
    await log.writes.propose_append(partition_named("events"), block(b"new"))
    for machine in cluster.machines.values():
        await log_of(machine).reads.confirmed_topic("events")
        assert await records_of(log_of(machine), "events") == [b"new"]
    for machine in cluster.machines.values():
        machine.crash()
    await cluster.restart_all()
    log = await wait_for_leader(cluster)
    assert await records_of(log, "events") == [b"new"]


@run_by(simulated, names=("n1",))
async def test_waiter_on_deleted_topic_gets_its_name(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("events", LIMITS)
    waiting = asyncio.ensure_future(log.reads.wait_for(partition_named("events"), 0))
    await asyncio.sleep(0.01)
    await log.admin.delete_topic("events")
    with pytest.raises(TopicNotFound, match="there is no topic 'events'"):
        await waiting


# --- One node, and identity ----------------------------------------------------------------------


@run_by(simulated, names=("n1",))
async def test_single_node_survives_power_cuts(cluster: SimulatedCluster) -> None:
    for number in range(5):
        log = await wait_for_leader(cluster)
        assert (
            await log.writes.propose_append(DEFAULT, block(b"r%d" % number))
        ).base_offset == number
        cluster.machines["n1"].crash()
        await cluster.restart_all()
    assert await records_of(await wait_for_leader(cluster)) == [
        b"r%d" % number for number in range(5)
    ]


@run_by(simulated)
async def test_wiped_and_late_node_wait_for_node_with_data(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    n1, n2, n3 = (cluster.machines[name] for name in THREE)
    await n3.stop()
    log = await wait_for_leader(cluster)
    for number in range(10):
        await log.writes.propose_append(DEFAULT, block(b"r%d" % number))
    await n1.stop()
    await n2.stop()
    n2.wipe()
    await n2.start()
    await n3.start()
    await asyncio.sleep(30)
    assert cluster.leader() is None
    await n1.start()
    log = await wait_for_leader(cluster)
    assert cluster.leader() in (n1, n3)
    await log.reads.confirmed_topic("")
    assert await records_of(log) == [b"r%d" % number for number in range(10)]
    assert log_of(n2).status().role == "forming", "the wiped node is no voter"


def test_elections_and_new_leaders_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await wait_for_leader(cluster)
        await asyncio.sleep(1.0)
        old = cluster.leader()
        term = log_of(cluster.leader()).status().term
        caplog.clear()
        old.crash()
        status = (await wait_for_leader(cluster)).status()
        await asyncio.sleep(1.0)
        assert caplog.messages.count(f"leader lost leader={old.name} term={term}") == 2
        assert f"election started term={status.term} reason=no_leader" in caplog.messages
        new = f"new leader leader={cluster.leader().name} term={status.term}"
        assert caplog.messages.count(new) == 2

    caplog.set_level("INFO", "distlog.consensus")
    simulated(story)

"""Simulated consumer groups: membership survives leader changes, and offsets survive all faults."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from types import NoneType
from typing import Any

import pytest

from distlog.cluster.groups import group_commits
from distlog.cluster.groups.group_offsets import NewOffset
from distlog.errors import DistlogError, GroupMemberUnknown, GroupNotEmpty, NoLeader, NotLeader
from distlog.records.partitions import TopicPartition
from distlog.state.commands import CommitOffsets, StoreGroup
from distlog.state.groups.classic import ClassicGroup, GroupProblem, JoinRequest, JoinResponse
from distlog.state.groups.cooperative import CooperativeGroup, HeartbeatRequest, HeartbeatResponse
from distlog.state.groups.stored import CommittedOffset, GroupTable, StoredGroup, StoredMember
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.faults import Faults
from tests.simulation.groups import group_members
from tests.simulation.groups.group_members import GROUP, TOPIC, Member, Progress
from tests.support.partitions import DEFAULT, partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, simulated, wait_for_leader
from tests.support.virtual_loop import VirtualLoop


def attendance(generation: int, number: int, held: frozenset[TopicPartition]) -> HeartbeatRequest:
    return HeartbeatRequest("a", number, generation, "test", "/::1", 5.0, 5.0, ("jobs",), held)


def classic(member_id: str = "") -> JoinRequest:
    protocols = (("range", b"jobs"),)
    return JoinRequest(member_id, "", "test", "/::1", 5.0, 5.0, "consumer", protocols)


@run_by(simulated)
async def test_a_new_leader_knows_members_and_offsets(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("jobs", SegmentLimits(4096, 16), partition_count=2)
    await log.writes.propose_append(partition_named("jobs"), block(b"0", b"1", b"2"))
    first = await log.groups.member_heartbeat("workers", attendance(0, 1, frozenset()))
    assert len(first.partitions) == 2
    offsets = [NewOffset("jobs", 0, 2)]
    assert await log.groups.offsets.commit(
        "workers", offsets, member_id="a", generation=first.generation
    ) == [None]
    joined = await log.groups.join("readers", classic())
    member = joined.member_id
    shared = {member: b"everything"}
    await log.groups.sync("readers", member, "", joined.generation, shared)
    parked = asyncio.ensure_future(
        log.groups.member_heartbeat("workers", attendance(first.generation, 2, first.partitions))
    )
    await asyncio.sleep(0.1)
    await log.admin.transfer_leadership(None)
    with pytest.raises(NotLeader):
        await parked
    log = await wait_for_leader(cluster)
    assert log.groups.heartbeat("readers", member, "", joined.generation) is GroupProblem.NONE
    synced = await log.groups.sync("readers", member, "", joined.generation, {})
    assert synced.assignment == b"everything"
    # Nothing has changed for the member, so the response comes when its next heartbeat is due.
    again = await log.groups.member_heartbeat(
        "workers", attendance(first.generation, 3, first.partitions)
    )
    assert again == first
    assert (await log.groups.offsets.committed("workers"))[TopicPartition("jobs", 0)].offset == 2
    assert [group.name for group in log.groups.list()] == ["readers", "workers"]


@run_by(simulated)
async def test_kafka_members_share_and_silent_one_expires(cluster: SimulatedCluster) -> None:
    groups = (await wait_for_leader(cluster)).groups
    one, two = await asyncio.gather(
        groups.join("readers", classic()), groups.join("readers", classic())
    )
    assert (one.generation, two.generation, one.leader_id) == (1, 1, two.leader_id)
    leader, other = (one, two) if one.members else (two, one)
    shares = {leader.member_id: b"left", other.member_id: b"right"}
    assert len(leader.members) == 2
    shared = await asyncio.gather(
        groups.sync("readers", other.member_id, "", 1, {}),
        groups.sync("readers", leader.member_id, "", 1, shares),
    )
    assert [each.assignment for each in shared] == [b"right", b"left"]
    # Only one member keeps sending heartbeats.
    problem = GroupProblem.NONE
    while not problem:
        await asyncio.sleep(1.0)
        problem = groups.heartbeat("readers", leader.member_id, "", 1)
    assert problem is GroupProblem.REBALANCE_IN_PROGRESS
    joined: JoinResponse = await groups.join("readers", classic(leader.member_id))
    assert (joined.generation, len(joined.members)) == (2, 1)


@run_by(simulated)
async def test_leave_takes_effect_once_stored(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("jobs", SegmentLimits(4096, 16))
    await log.groups.member_heartbeat("workers", attendance(0, 1, frozenset()))
    log.groups.leave_cooperative("workers", "a")
    with pytest.raises(GroupNotEmpty):
        await log.groups.delete("workers")
    await log.groups.member_heartbeat("workers", attendance(0, 2, frozenset()))
    log.groups.leave_cooperative("workers", "a")
    await log.groups.until_left("workers", "a")
    await log.groups.delete("workers")
    await log.groups.until_left("workers", "a")


@run_by(simulated)
async def test_concurrent_commits_share_entries(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(*[b"x"] * 100))
    before = log.status().last_index
    commits = (
        log.groups.offsets.commit(f"group {number}", [NewOffset("default", 0, number)])
        for number in range(100)
    )
    assert await asyncio.gather(*commits) == [[None]] * 100
    # One of the entries raises the cluster level.
    assert log.status().last_index - before <= 4


@pytest.mark.parametrize("member_count", [1, 40])
@run_by(simulated, ("n1",))
async def test_members_that_wait_for_commits_get_no_delay(
    cluster: SimulatedCluster, *, member_count: int
) -> None:
    log = await wait_for_leader(cluster)
    now = asyncio.get_running_loop().time

    async def member(number: int) -> None:
        for _ in range(20):
            await log.groups.offsets.commit(f"group {number}", [NewOffset("default", 0, 0)])

    # The first commit raises the cluster level.
    await member(0)
    began_at = now()
    await asyncio.gather(*map(member, range(member_count)))
    assert now() - began_at < 10 * group_commits.GATHER_COMMITS_S


@pytest.mark.parametrize(("member_count", "entry_count_max"), [(100, 27), (1, 100)])
@run_by(simulated, ("n1",))
async def test_steady_commits_share_fewer_entries(
    cluster: SimulatedCluster, *, member_count: int, entry_count_max: int
) -> None:
    log = await wait_for_leader(cluster)
    commits = []
    before = log.status().last_index
    for number in range(1000):
        name = f"group {number % member_count}"
        commits.append(log.groups.offsets.begin_commit(name, [NewOffset("default", 0, 0)])[1])
        await asyncio.sleep(0.001)
    async with asyncio.timeout(0.1):
        await asyncio.gather(*filter(None, commits))
    assert log.status().last_index - before <= entry_count_max


@pytest.mark.parametrize("fence", ["none", "applied", "proposed"])
@run_by(simulated, ("n1",))
async def test_joined_commits_end_as_they_would_alone(
    cluster: SimulatedCluster, *, fence: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = await wait_for_leader(cluster)
    groups = log.groups
    queue = log.groups.commits
    await log.admin.create_topic("jobs", SegmentLimits(4096, 16), partition_count=2)
    members = tuple(StoredMember(name, "", "", "", 60_000, 60_000, b"", b"") for name in "ab")
    both = StoredGroup("g", 1, "consumer", "range", "a", members)
    await log.writes.propose(StoreGroup(both))
    running = groups._find("g")
    topic_id = log.reads.topic_id("jobs")
    assert running is not None

    def commit(member: str, partition: int, offset: int, metadata: str = "") -> Any:
        moved = CommittedOffset(topic_id, partition, offset, -1, metadata)
        return queue.add(CommitOffsets("g", member, 1, (moved,)))

    await asyncio.gather(commit("a", 0, 0), commit("b", 1, 0))
    # The generation stays, as when a static member restarts.
    without_b = replace(both, members=members[:1])
    if fence == "applied":
        await log.writes.propose(StoreGroup(without_b))
    proposed = []
    propose = queue._propose
    monkeypatch.setattr(queue, "_propose", lambda each: proposed.append(each) or propose(each))
    commits = [commit("a", 0, 1), commit("b", 1, 2), commit("a", 0, 3, "x"), commit("a", 0, 4)]
    if fence == "proposed":
        groups._store("g", running, without_b)
    queue._propose_commits()
    results = await asyncio.gather(*commits, return_exceptions=True)
    is_fenced = fence != "none"
    assert isinstance(results.pop(1), GroupMemberUnknown if is_fenced else NoneType)
    assert results == [None] * 3
    offsets = sorted(log._attachment.state.groups.offsets_of("g"))
    assert [each.offset for each in offsets] == [4, 0 if is_fenced else 2]
    assert len(proposed) == (4 if is_fenced else 3)


def test_batched_commit_fails_fast_on_leader_change(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(group_commits, "GATHER_COMMITS_S", 30.0)

    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        await log.groups.offsets.commit("workers", [NewOffset("default", 0, 0)])
        waiting = asyncio.ensure_future(
            log.groups.offsets.commit("workers", [NewOffset("default", 0, 0)])
        )
        await asyncio.sleep(0)
        await log.admin.transfer_leadership(None)
        with pytest.raises((NotLeader, NoLeader)):
            await asyncio.wait_for(waiting, 1.0)

    simulated(story)


def test_fault_in_one_group_is_contained(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tick = ClassicGroup.tick

    def faulty(group: ClassicGroup, now_s: float) -> None:
        if group.name == "faulty":
            raise KeyError("a mistake of ours")
        tick(group, now_s)

    monkeypatch.setattr(ClassicGroup, "tick", faulty)

    async def story(cluster: SimulatedCluster) -> None:
        groups = (await wait_for_leader(cluster)).groups
        found = await asyncio.gather(
            *(groups.join(name, classic()) for name in ("faulty", "sound"))
        )
        assert [each.problem for each in found] == [GroupProblem.NOT_COORDINATOR, GroupProblem.NONE]
        assert (await wait_for_leader(cluster)).groups is groups

    simulated(story)
    assert "consumer group was reset" in caplog.text


@run_by(simulated)
async def test_refused_commit_fails_no_other_in_batch(cluster: SimulatedCluster) -> None:
    groups = (await wait_for_leader(cluster)).groups
    static = replace(classic(), instance_id="one")
    one, two = await asyncio.gather(
        groups.join("readers", static), groups.join("readers", classic())
    )
    await asyncio.gather(
        *(groups.sync("readers", each.member_id, "", 1, {}) for each in (one, two))
    )

    async def commit(member_id: str) -> object:
        offsets = [NewOffset("default", 0, 0)]
        return await groups.offsets.commit("readers", offsets, member_id=member_id, generation=1)

    # From now on commits wait for others.
    await commit(two.member_id)
    commits = [asyncio.ensure_future(commit(each.member_id)) for each in (one, two)]
    await asyncio.sleep(0)
    again = await groups.join("readers", static)
    assert (again.problem, again.generation) == (GroupProblem.NONE, 1)
    results = await asyncio.gather(*commits, return_exceptions=True)
    assert isinstance(results[0], GroupMemberUnknown)
    assert results[1] == [None]


@run_by(simulated)
async def test_invalid_commit_is_named(cluster: SimulatedCluster) -> None:
    groups = (await wait_for_leader(cluster)).groups
    refused = await groups.offsets.commit(
        "workers",
        [
            NewOffset("none", 0, 0),
            NewOffset("default", 7, 0),
            NewOffset("default", 0, 5),
            NewOffset("default", 0, 0, metadata="x" * 5000),
            NewOffset("default", 0, 0),
        ],
    )
    assert [getattr(error, "reason", None) for error in refused] == [
        *("TOPIC_NOT_FOUND", "PARTITION_NOT_FOUND", "OFFSET_OUT_OF_RANGE", "INVALID_REQUEST"),
        None,
    ]
    with pytest.raises(DistlogError, match="without control characters"):
        await groups.offsets.commit("work\ners", [NewOffset("default", 0, 0)])


@run_by(simulated)
async def test_only_empty_group_changes_protocol(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("jobs", SegmentLimits(4096, 16))
    groups = log.groups
    await groups.offsets.commit("workers", [NewOffset("jobs", 0, 0)])
    first: HeartbeatResponse = await groups.member_heartbeat(
        "workers", attendance(0, 1, frozenset())
    )
    refused = await groups.join("workers", classic())
    assert refused.problem is GroupProblem.INCONSISTENT_GROUP_PROTOCOL
    groups.leave_cooperative("workers", "a")
    joined = await groups.join("workers", classic())
    assert joined.generation > first.generation
    with pytest.raises(DistlogError, match="speak Kafka's protocol"):
        await groups.member_heartbeat("workers", attendance(0, 2, frozenset()))
    assert (await groups.offsets.committed("workers"))[TopicPartition("jobs", 0)].offset == 0


# --- Members under faults -------------------------------------------------------------------------

FAULTS_S = 6.0


def simulate_members(seed: int) -> SimulatedCluster:
    """Run one schedule.  The cluster's `failures` list the violations."""

    async def run() -> SimulatedCluster:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loop.set_exception_handler(lambda _loop, _context: None)
        cluster = SimulatedCluster(loop, seed)
        await cluster.start()
        await _work(cluster)
        return cluster

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())


async def _work(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic(TOPIC, SegmentLimits(4096, 16), partition_count=4)
    progress = Progress(cluster)
    for partition in range(4):
        await log.writes.propose_append(TopicPartition(TOPIC, partition), block(*[b"job"] * 200))
    members = [Member(cluster, f"m{number}", progress) for number in range(3)]
    faults = Faults(cluster)
    for number in range(3, 6):
        await faults.run(cluster.loop.time() + FAULTS_S / 3)
        # One member dies silently, and another joins.
        members.pop(0).die()
        members.append(Member(cluster, f"m{number}", progress))
    await faults.heal()

    def is_done() -> bool:
        return list(progress.committed.values()) == [200] * 4

    await cluster.wait_until(is_done, "all records are processed and committed", 300.0)
    for member in members:
        member.is_stopping = True
    _, pending = await asyncio.wait([each.task for each in members], timeout=60.0)
    assert not pending, "a member cannot leave after everything was healed"
    groups = (await wait_for_leader(cluster)).groups
    found = await groups.offsets.committed(GROUP)
    if any(offset.offset != 200 for offset in found.values()):
        cluster.failures.append(f"acknowledged commits are lost: {found}")
    for machine in cluster.machines.values():
        await machine.stop()


@pytest.mark.seeds(8, sample=1)
@pytest.mark.timeout(600)
def test_no_skips_and_no_committed_repeats(seed: int) -> None:
    cluster = simulate_members(seed)
    assert not cluster.failures, "\n".join(cluster.failures)
    assert cluster.counts["processed"] == 800


# --- Planted faults -------------------------------------------------------------------------------


def takes_every_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    # Only an evicted member commits too late.
    monkeypatch.setattr(group_members, "STANDSTILL_CHANCE", 0.02)
    monkeypatch.setattr(GroupTable, "check_commit", lambda *_: None)
    monkeypatch.setattr(CooperativeGroup, "check_commit", lambda *_: None)


def forgets_members_with_their_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    restore = CooperativeGroup.restore

    def forgetful(group: CooperativeGroup, stored: StoredGroup, now_s: float) -> None:
        restore(group, replace(stored, members=()), now_s)

    monkeypatch.setattr(CooperativeGroup, "restore", forgetful)


def forgets_offsets_at_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    restore = GroupTable.restore
    monkeypatch.setattr(
        GroupTable, "restore", lambda table, groups, _offsets: restore(table, groups, ())
    )


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("plant", "violated"),
    [
        (takes_every_commit, "was committed"),
        (forgets_members_with_their_leader, "attends, and is forgotten"),
        (forgets_offsets_at_a_restart, "was committed"),
    ],
)
def test_faulty_coordinator_is_detected(
    plant: Callable[[pytest.MonkeyPatch], None], violated: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    found = (simulate_members(seed).failures for seed in range(30))
    assert any(violated in failure for failures in found for failure in failures)

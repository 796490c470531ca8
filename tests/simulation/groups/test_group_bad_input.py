"""Unusual consumer group requests each get a response, stop no node, and delay no other client."""

import asyncio
from dataclasses import replace
from itertools import accumulate

import pytest

from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import (
    GroupMemberUnknown,
    GroupNotFound,
    InvalidRequest,
    Overloaded,
    RecordTooLarge,
)
from distlog.records.partitions import TopicPartition
from distlog.state.commands import CreateTopic, DeleteOffsets
from distlog.state.groups.classic import GroupProblem, JoinRequest
from distlog.storage.segment_files import SegmentLimits
from tests.support.partitions import DEFAULT, partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, simulated, wait_for_leader

JOINING = JoinRequest("", "", "test", "/::1", 5.0, 5.0, "consumer", (("range", b"jobs"),))
LONG = "x" * 70_000


@run_by(simulated)
async def test_unencodable_names_are_refused(cluster: SimulatedCluster) -> None:
    groups = (await wait_for_leader(cluster)).groups
    for strange in (
        replace(JOINING, protocol_type=LONG),
        replace(JOINING, protocols=((LONG, b""),)),
    ):
        joined = await groups.join("workers", strange)
        assert joined.problem is GroupProblem.INCONSISTENT_GROUP_PROTOCOL
    assert not groups.list()


@run_by(simulated)
async def test_commits_of_non_members_delay_nobody(cluster: SimulatedCluster) -> None:
    groups = (await wait_for_leader(cluster)).groups
    offsets = [NewOffset("default", 0, 0)]
    stranger = groups.offsets.commit("others", offsets, member_id=LONG, generation=1 << 31)
    beginner = groups.offsets.begin_at_end("third", ["default"], member_id=LONG, generation=1 << 31)
    refused, too, committed = await asyncio.wait_for(
        asyncio.gather(
            stranger,
            beginner,
            groups.offsets.commit("workers", offsets),
            return_exceptions=True,
        ),
        5.0,
    )
    assert isinstance(refused, GroupMemberUnknown)
    assert isinstance(too, GroupMemberUnknown)
    assert committed == [None]


@run_by(simulated)
async def test_oversized_commits_are_refused_or_split(cluster: SimulatedCluster) -> None:
    groups = (await wait_for_leader(cluster)).groups
    full = NewOffset("default", 0, 0, metadata="x" * 4096)
    with pytest.raises(InvalidRequest, match="metadata"):
        await groups.offsets.commit("workers", [full] * 3000)
    # Concurrent commits share an entry only up to its size limit.
    answers = await asyncio.gather(
        *(groups.offsets.commit("workers", [full] * 250) for _ in range(12))
    )
    assert answers == [[None] * 250] * 12
    assert (await groups.offsets.committed("workers"))[
        TopicPartition("default", 0)
    ].metadata == full.metadata


@run_by(simulated, names=("n1",))
async def test_concurrent_large_commits_use_small_entries(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("wide", SegmentLimits(), partition_count=4000)
    offsets = [NewOffset("wide", number, 0) for number in range(4000)]
    await log.groups.offsets.commit("workers", offsets)
    before = log.status().last_index
    answers = await asyncio.gather(
        *(log.groups.offsets.commit("workers", offsets) for _ in range(9))
    )
    assert answers == [[None] * 4000] * 9
    # They would fit one entry, but applying it would hold up the event loop.
    assert log.status().last_index - before == 3


def test_large_commits_wait_for_room_in_queue() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        await log.admin.create_topic("wide", SegmentLimits(), partition_count=250)
        offsets = [NewOffset("wide", number, 0, metadata="x" * 4096) for number in range(250)]
        answers = await asyncio.gather(
            *(log.groups.offsets.commit("workers", offsets) for _ in range(12))
        )
        assert answers == [[None] * 250] * 12

    settings = ReplicatedLogSettings(proposals_size_max=8 << 20)
    simulated(story, names=("n1",), replicated_log=settings)


@run_by(simulated, names=("n1",))
async def test_last_offset_of_repeated_partition_wins(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"x"))
    offsets = [NewOffset("default", 0, 1)] * 50_000 + [NewOffset("default", 0, 0)]
    assert await log.groups.offsets.commit("workers", offsets) == [None] * len(offsets)
    assert (await log.groups.offsets.committed("workers"))[TopicPartition("default", 0)].offset == 0
    assert log.proposals.sizes.total < 1000


@run_by(simulated, names=("n1",))
async def test_long_foreign_member_id_delays_nobody(cluster: SimulatedCluster) -> None:
    groups = (await wait_for_leader(cluster)).groups
    offsets = [NewOffset("default", 0, 0)]
    commits = (
        groups.offsets.commit("others", offsets, member_id=LONG),
        groups.offsets.commit("own", offsets),
    )
    assert await asyncio.wait_for(asyncio.gather(*commits), 5.0) == [[None], [None]]
    with pytest.raises(GroupNotFound):
        await groups.delete(LONG)


@run_by(simulated, names=("n1",))
async def test_commands_that_fit_no_entry_are_refused(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    with pytest.raises(RecordTooLarge):
        await log.writes.propose_append(DEFAULT, block(bytes(9 << 20)))
    for command in (DeleteOffsets(LONG), CreateTopic("x" * (9 << 20), SegmentLimits())):
        with pytest.raises(InvalidRequest):
            log.proposals.submit(command)
    assert (await log.writes.propose_append(DEFAULT, block(b"next"))).base_offset == 0


@run_by(simulated, names=("n1",))
async def test_appends_sharing_entries_all_succeed(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    # Together they exceed an entry, a batch and a segment.
    await log.admin.create_topic("small", SegmentLimits(4096, 16))
    blocks = [block(bytes(size)) for size in (1, 500_000, 1, 7 << 20, 600_000, 0, 600_000)]
    blocks += [block(*[b""] * 20_000)] * 6
    results = await asyncio.gather(
        *(log.writes.propose_append(partition_named("small"), each) for each in blocks)
    )
    ends = list(accumulate(each.record_count for each in blocks))
    assert [each.base_offset for each in results] == [0, *ends[:-1]]


@run_by(simulated)
async def test_members_that_never_sync_use_bounded_memory(cluster: SimulatedCluster) -> None:
    groups = (await wait_for_leader(cluster)).groups
    large = replace(JOINING, protocols=(("range", bytes(3 << 20)),))
    joins = [groups.join(f"group-{number}", large) for number in range(30)]
    results = await asyncio.gather(*joins, return_exceptions=True)
    assert sum(not isinstance(each, Overloaded) for each in results) == 21
    assert not (await groups.join("workers", JOINING)).problem
    await asyncio.sleep(2 * JOINING.session_s)
    assert not (await groups.join("later", large)).problem

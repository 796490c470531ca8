"""The engine of queues on a simulated cluster: one story for each rule."""

import asyncio

import pytest

from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.queues.outcomes import Action
from distlog.errors import DistlogError, GroupNotEmpty, GroupProtocolMismatch, InvalidRequest
from distlog.records.block import Block
from distlog.records.delays import DELIVER_AT
from distlog.records.kafka.encoding import encode_batch, encode_record
from distlog.state.configs import TAKES_DEAD_LETTERS
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.queues.jobs import (
    CONFIGS,
    JOBS,
    TAKES_DEAD,
    dead_letters,
    join,
    settle,
    take,
    with_jobs,
)
from tests.support.running import run_by
from tests.support.stories import simulated, wait_for_leader


@run_by(simulated)
async def test_held_record_holds_up_no_other(cluster):
    log = await with_jobs(cluster, 6000)
    slow = await join(log)
    quick = await join(log, "b")
    count = 0
    assert await take(log, slow, 1) == {0: 1}
    while taken := await take(log, quick, 700):
        count += sum(await settle(log, quick, taken))
    (view,) = log.queue_admin.describe("q").partitions
    assert (count, view.start_offset, view.waiting_count, view.locked_count) == (5999, 0, 0, 1)


@run_by(simulated)
async def test_failing_record_becomes_one_dead_letter(cluster):
    log = await with_jobs(cluster, 1)
    member = await join(log)
    for count in range(1, 5):
        assert await take(log, member, wait_s=3) == {0: count}
        await settle(log, member, [0], Action.RETRY, delay_ms=2000, reason="broken")
        assert await take(log, member, wait_s=1) == {}
    assert await take(log, member, wait_s=9) == {}
    assert await dead_letters(log) == [(b"0", b"broken")]


@run_by(simulated)
async def test_record_waits_for_a_missing_dead_letter_topic(cluster):
    log = await with_jobs(cluster, 1, ["jobs"])
    member = await join(log)
    await settle(log, member, await take(log, member), Action.REJECT, reason="bad")
    assert "dead" in log.queue_admin.describe("q").problem
    await log.admin.create_topic("dead", SegmentLimits())
    assert await take(log, member, wait_s=9) == {}
    assert TAKES_DEAD_LETTERS in log.queue_admin.describe("q").problem
    with pytest.raises(InvalidRequest, match=TAKES_DEAD_LETTERS):
        await log.queue_admin.configure("other", CONFIGS)
    await log.admin.delete_topic("dead")
    await log.admin.create_topic("dead", SegmentLimits(), settings=TAKES_DEAD)
    assert await take(log, member, wait_s=9) == {}
    assert await dead_letters(log) == [(b"0", b"bad")]


@run_by(simulated)
async def test_crashing_record_is_delivered_alone(cluster):
    log = await with_jobs(cluster, 3)
    deliveries = []
    while taken := await take(log, member := await join(log)):
        deliveries.append(list(taken))
        if 1 in taken:
            log.queues.leave(member, is_lost=True)
        else:
            await settle(log, member, taken)
    assert deliveries[:2] == [[0, 1, 2]] * 2
    assert sorted(deliveries[2:]) == [[0], [1], [1], [2]]
    assert [value for value, _ in await dead_letters(log)] == [b"1"]


@run_by(simulated)
async def test_busy_member_makes_room_only_while_a_suspect_waits(cluster):
    log = await with_jobs(cluster, 3)
    busy = await join(log, "busy")
    await take(log, busy, 1)
    for _ in range(2):
        member = await join(log)
        assert list(await take(log, member, 1)) == [1]
        log.queues.leave(member, is_lost=True)
        await asyncio.sleep(0.5)
    assert await take(log, busy) == {}
    assert await take(log, await join(log)) == {1: 3}
    assert await take(log, busy) == {2: 1}


@run_by(simulated)
async def test_lock_expires_unless_it_is_renewed(cluster):
    log = await with_jobs(cluster, 2)
    first = await join(log)
    second = await join(log, "b")
    await take(log, first)
    await asyncio.sleep(20)
    assert await settle(log, first, [1], Action.RENEW) == [True]
    assert await take(log, second, wait_s=15) == {0: 2}
    assert await settle(log, first, [0, 1], Action.REJECT) == [False, True]


@run_by(simulated)
async def test_delayed_record_arrives_when_it_is_due(cluster):
    log = await with_jobs(cluster, 1)
    member = await join(log)
    due_ms = log.clock.wall_ms() + 10_000
    records = encode_record(0, b"", None, [(DELIVER_AT, b"%d" % due_ms)]) + encode_record(1, b"")
    await log.writes.propose_append(JOBS, Block.from_kafka(encode_batch(records, 2, 0, 0, 1)))
    assert await take(log, member) == {0: 1, 2: 1}
    assert await take(log, member, wait_s=20) == {1: 1}
    assert 0 <= log.clock.wall_ms() - due_ms < 50


@run_by(simulated)
async def test_new_leader_waits_for_locks_and_repeats_no_accept(cluster):
    log = await with_jobs(cluster, 4)
    member = await join(log)
    await take(log, member)
    await settle(log, member, [1])
    cluster.leader().crash()
    log = await wait_for_leader(cluster)
    member = await join(log)
    other = await join(log, "b")
    assert await take(log, other, wait_s=1) == {}
    partition_id = log.reads.extent(JOBS).partition_id
    assert log.queues.resume(member, [(partition_id, 1), (partition_id, 2)]) == [False, True]
    assert await settle(log, member, [3]) == [True]
    assert await take(log, other, wait_s=5) == {0: 1}


@run_by(simulated)
async def test_leader_that_is_cut_off_delivers_nothing(cluster):
    log = await with_jobs(cluster, 1)
    name = cluster.leader().name
    member = await join(log)
    cluster.network.partition([name], [each for each in cluster.machines if each != name])
    with pytest.raises(DistlogError):
        await take(log, member)


@run_by(simulated)
async def test_trimmed_records_are_counted_as_lost(cluster):
    log = await with_jobs(cluster, 5)
    member = await join(log)
    await log.admin.trim_topic(JOBS, 3)
    assert await take(log, member) == {3: 1, 4: 1}
    await asyncio.sleep(11)
    assert log.queues.settling.counts["lost"] == 3


@run_by(simulated)
async def test_only_an_empty_queue_is_reset(cluster):
    log = await with_jobs(cluster, 2)
    member = await join(log)
    await settle(log, member, await take(log, member))
    with pytest.raises(GroupNotEmpty):
        await log.queue_admin.reset("q", {JOBS: 1})
    log.queues.leave(member)
    await log.queue_admin.reset("q", {JOBS: 1})
    assert await take(log, await join(log)) == {1: 1}


@run_by(simulated)
async def test_queue_and_consumer_group_share_no_name(cluster):
    log = await with_jobs(cluster, 1)
    offsets = [NewOffset("jobs", 0, 0)]
    await log.groups.offsets.commit("g", offsets)
    with pytest.raises(GroupProtocolMismatch):
        await log.groups.offsets.commit("q", offsets)
    with pytest.raises(GroupProtocolMismatch):
        await log.queue_admin.configure("g", {})

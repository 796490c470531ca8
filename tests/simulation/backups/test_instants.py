"""The node's side of a backup: one instant, held files, and limits."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.cluster.backups.backups import FrozenState
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import CorruptBatch, InvalidRequest, Overloaded
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.server.grpc.admin import backup_call
from distlog.server.grpc.services import Services
from distlog.state.checkpoint import decode_checkpoint
from distlog.storage.segment_files import STORE, list_segments, segment_path
from tests.fuzz.flood.cluster import StreamContext
from tests.simulation.short_journals import LIMITS, simulated
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.simulated_machine import Machine
from tests.support.stories import followers, wait_for_leader

EVENTS = TopicPartition("events", 0)
Story = Callable[[ReplicatedLog, Machine, str], Awaitable[None]]


def with_events(story: Story) -> None:
    """Run story(leader, follower, path) with a topic of three segments.

    `path` is the topic's directory on the follower.
    """

    async def run(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        created = await log.admin.create_topic(EVENTS.topic, LIMITS)
        for _ in range(7):
            await log.writes.propose_append(EVENTS, Block.from_records([bytes(5000)]))
        follower = followers(cluster)[0]
        await follower.ask(lambda own: own.reads.confirm())
        await story(log, follower, follower.replica.state_machine.logs()[created.topic_id].path)

    simulated(run, seed=1)


async def objects_of(state: FrozenState) -> list[bytes]:
    segments = await state.next_segments()
    return [await state.read(number, 0) for number in range(len(segments))]


async def checkpoint(log: ReplicatedLog, machine: Machine) -> None:
    await log.writes.propose_append(TopicPartition("default", 0), Block.from_records([b"x"]))
    await machine.ask(lambda own: own.reads.confirm())
    await machine.replica.checkpoints.write_last()


@run_by(with_events)
async def test_instant_outlasts_writes_and_deletion(
    log: ReplicatedLog, follower: Machine, path: str
) -> None:
    async with (
        log.backups.open(1) as first,
        follower.node.replicated_log.backups.open(1) as second,
    ):
        expected = await objects_of(first)
        await log.writes.propose_append(EVENTS, Block.from_records([b"later"]))
        await log.admin.delete_topic(EVENTS.topic)
        await checkpoint(log, follower)
        assert await objects_of(second) == expected
        assert len(expected) == 3
        for number, position in ((1, 0), (3, 0), (2, len(expected[2]))):
            with pytest.raises(InvalidRequest):
                await second.read(number, position)
    await checkpoint(log, follower)
    assert not follower.disk.exists(path)


@pytest.mark.parametrize("is_deleted", [False, True])
@run_by(with_events)
async def test_slow_backup_keeps_only_what_it_will_read(
    log: ReplicatedLog, follower: Machine, path: str, *, is_deleted: bool
) -> None:
    async with follower.node.replicated_log.backups.open(1) as state:
        segments = await state.next_segments()
        state.skip([1])
        for _ in range(9):
            await log.writes.propose_append(EVENTS, Block.from_records([bytes(5000)]))
        await (
            log.admin.delete_topic(EVENTS.topic) if is_deleted else log.admin.trim_topic(EVENTS, 15)
        )
        await checkpoint(log, follower)
        active = [] if is_deleted else [15]
        assert list(list_segments(follower.disk, path)) == [0, 6, *active]
        assert len(await state.read(2, 0)) == segments[2].size
        await checkpoint(log, follower)
        assert list(list_segments(follower.disk, path)) == [6, *active]
        follower.crash()
    await follower.start()
    assert follower.disk.exists(path) != is_deleted
    assert is_deleted or list(list_segments(follower.disk, path)) == active


@run_by(with_events)
async def test_damaged_segment_is_not_sent(
    log: ReplicatedLog, follower: Machine, path: str
) -> None:
    for machine in follower.cluster.machines.values():
        await checkpoint(log, machine)
    file = follower.disk.open(segment_path(path, 0, STORE))
    file.write_at(100, [b"rot"])
    file.close()
    backups = follower.node.replicated_log.backups
    with pytest.raises(CorruptBatch):
        async with backups.open(1) as state:
            await objects_of(state)
    await follower.cluster.wait_until(
        lambda: follower.node.files.scrub.counters["segments_repaired"] == 1, "the repair"
    )
    async with backups.open(1) as state:
        # The default topic has a segment, too.
        assert len(await objects_of(state)) == 4


class Caller(StreamContext):
    """Sends some steps, and then nothing."""

    def __init__(self, *steps: Any) -> None:
        requests = [log_pb2.BackupRequest(step=each).SerializeToString() for each in steps]
        super().__init__("", requests)

    async def read(self) -> Any:
        request = await super().read()
        return await asyncio.Future() if request is grpc.aio.EOF else request


def call(machine: Machine, caller: Caller) -> asyncio.Task[None]:
    services = Services(
        machine.node.replicated_log, random_bytes=bytes, now=machine.clock.monotonic
    )
    return machine.process.create_task(services.handlers["/log.v1.Cluster/Backup"](None, caller))


def test_stalled_callers_lose_their_files_and_places(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_call, "IDLE_TIMEOUT_S", 5.0)

    async def story(log: ReplicatedLog, follower: Machine, path: str) -> None:
        backups = follower.node.replicated_log.backups
        calls = [call(follower, Caller(log_pb2.BACKUP_STEP_LIST)) for _ in range(2)]
        await follower.cluster.wait_until(lambda: backups.open_count == 2, "two backups")
        with pytest.raises(Overloaded):
            async with backups.open(1):
                pass
        await log.admin.delete_topic(EVENTS.topic)
        await checkpoint(log, follower)
        assert follower.disk.exists(path)
        await asyncio.wait(calls, timeout=6)
        assert all(isinstance(each.exception(), grpc.aio.AbortError) for each in calls)
        assert (backups.open_count, backups.completed_ms) == (0, 0)
        await checkpoint(log, follower)
        assert not follower.disk.exists(path)

    with_events(story)


@run_by(with_events)
async def test_follower_includes_the_last_acknowledged_record(
    log: ReplicatedLog, follower: Machine, path: str
) -> None:
    appended = await log.writes.propose_append(EVENTS, Block.from_records([b"last"]))
    assert follower.node.replicated_log.reads.extent(EVENTS).high_watermark == appended.base_offset
    caller = Caller(log_pb2.BACKUP_STEP_CHECKPOINT, log_pb2.BACKUP_STEP_COMPLETE)
    task = call(follower, caller)
    await follower.cluster.wait_until(lambda: len(caller.responses) == 2, "two responses")
    task.cancel()
    await asyncio.wait([task])
    first = log_pb2.BackupResponse.FromString(caller.responses[0])
    image = decode_checkpoint(first.data, "backup")
    assert image.partitions[-1].mark.next_offset == appended.base_offset + 1
    assert follower.node.replicated_log.backups.completed_ms == first.time_ms > 0

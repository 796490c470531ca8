"""Consumer group members for a simulated cluster.  They follow the same rules as distlog's client.

A member sends heartbeats and reads its assigned partitions.
It commits from time to time, and before it releases a partition.
Some members die silently, and some pause for so long that others take over.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import (
    DistlogError,
    GroupGenerationOld,
    GroupMemberUnknown,
    OffsetOutOfRange,
    OutcomeUnknown,
    PartitionNotAssigned,
)
from distlog.records.partitions import TopicPartition
from distlog.state.groups.cooperative import HeartbeatRequest, HeartbeatResponse
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.simulated_machine import PowerCut

GROUP = "workers"
TOPIC = "jobs"
SESSION_S = 2.0
RELEASE_S = 2.0
RESPONSE_TIMEOUT_S = 1.0
# The probability per record.
STANDSTILL_CHANCE = 0.002
LOST = (OutcomeUnknown, TimeoutError, ConnectionError, PowerCut)


class Progress:
    """The group's progress in each partition, and its invariants."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._fail = cluster.watch.fail
        self.counts = cluster.counts
        # One past the last processed record, and the greatest acknowledged commit.
        self.done: dict[TopicPartition, int] = {}
        self.committed: dict[TopicPartition, int] = {}
        # The reader of each partition in each generation.
        self._readers: dict[tuple[int, TopicPartition], str] = {}

    def begins(self, partition: TopicPartition, offset: int, committed: int) -> None:
        """A member resumes a partition.

        `committed` is the commit that was acknowledged before it fetched its offset.
        """
        if offset < committed:
            self._fail(f"{partition} begins at {offset}, and {committed} was committed")

    def processed(self, member: Member, partition: TopicPartition, offset: int) -> None:
        done = self.done.setdefault(partition, 0)
        if offset > done:
            self._fail(f"{partition} was skipped from {done} to {offset}")
        self.counts["repeated" if offset < done else "processed"] += 1
        self.done[partition] = max(done, offset + 1)
        reader = self._readers.setdefault((member.generation, partition), member.name)
        if reader != member.name:
            self._fail(f"{reader} and {member.name} both read {partition}")


class Member:
    """One member, until `stop` or `die`."""

    def __init__(self, cluster: SimulatedCluster, name: str, progress: Progress) -> None:
        self.name = name
        self.generation = 0
        self._cluster = cluster
        self._progress = progress
        self._random = Random(cluster.random.getrandbits(64))
        self._number = 0
        # Its assigned partitions, and its position in those that it holds.
        self._assigned: frozenset[TopicPartition] = frozenset()
        self._positions: dict[TopicPartition, int] = {}
        self._attending: asyncio.Future[None] | None = None
        # It paused for longer than its session, so the group may have evicted it.
        self._was_away = False
        self.is_stopping = False
        self.task = asyncio.ensure_future(self._run())

    def stop(self) -> None:
        self.is_stopping = True

    def die(self) -> None:
        self.task.cancel()
        if self._attending is not None:
            self._attending.cancel()

    async def _run(self) -> None:
        while not self.is_stopping:
            if self._attending is None or self._attending.done():
                self._attending = asyncio.ensure_future(self._send_heartbeat())
            if self._random.random() < STANDSTILL_CHANCE:
                self._was_away = True
                self._attending.cancel()
                await asyncio.sleep(4 * SESSION_S * self._random.random())
            await self._let_go()
            await self._work()
            await asyncio.sleep(0.02 * self._random.random())
        self._assigned = frozenset()
        await self._let_go()
        if self._attending is not None:
            self._attending.cancel()
        await self._leave()

    async def _leave(self) -> None:
        await self._ask(lambda log: _leave(log, self.name))

    async def _ask(self, question: Callable[[ReplicatedLog], Awaitable[Any]]) -> Any:
        """Call a node, usually the leader.  Returns None if there is no response."""
        machine = self._cluster.leader()
        if machine is None or self._random.random() < 0.05:
            machine = self._random.choice(self._cluster.used())
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                return await machine.ask(question)
        except (GroupMemberUnknown, GroupGenerationOld) as error:
            return error
        except (DistlogError, *LOST):
            await asyncio.sleep(0.05 * self._random.random())
            return None

    async def _send_heartbeat(self) -> None:
        self._number += 1
        request = HeartbeatRequest(
            self.name,
            self._number,
            self.generation,
            "test",
            "/::1",
            SESSION_S,
            RELEASE_S,
            (TOPIC,),
            frozenset(self._positions),
        )
        answer = await self._ask(lambda log: log.groups.member_heartbeat(GROUP, request))
        if isinstance(answer, GroupMemberUnknown):
            if self.generation and not self._was_away:
                self._cluster.watch.fail(f"{self.name} attends, and is forgotten")
            self.generation = 0
            self._assigned = frozenset()
            self._positions.clear()
            self._was_away = False
        elif isinstance(answer, HeartbeatResponse):
            self.generation = answer.generation
            self._assigned = answer.partitions

    async def _let_go(self) -> None:
        """Commit the revoked partitions, and report them as released."""
        leaving = set(self._positions) - self._assigned
        if not leaving:
            return
        await self._commit(set(leaving))
        for partition in leaving:
            self._positions.pop(partition, None)
        if self._attending is not None:
            self._attending.cancel()

    async def _work(self) -> None:
        """Process the next record of a partition."""
        if not self._assigned:
            return
        partition = self._random.choice(sorted(self._assigned))
        if partition not in self._positions and not await self._begin(partition):
            return
        offset = self._positions[partition]
        found = await self._ask(lambda each: _read(each, partition, offset))
        if found and partition in self._positions and partition in self._assigned:
            self._progress.processed(self, partition, offset)
            self._positions[partition] = offset + 1
        if self._random.random() < 0.2:
            await self._commit(set(self._positions))

    async def _begin(self, partition: TopicPartition) -> bool:
        committed = self._progress.committed.get(partition, 0)
        found = await self._ask(lambda log: log.groups.offsets.committed(GROUP, [partition]))
        if not isinstance(found, dict) or partition not in self._assigned:
            return False
        offset = found[partition].offset if partition in found else 0
        self._progress.begins(partition, offset, committed)
        self._positions[partition] = offset
        return True

    async def _commit(self, partitions: set[TopicPartition]) -> None:
        for _ in range(10):
            positions = {
                each: self._positions[each] for each in partitions if each in self._positions
            }
            if not positions:
                return
            offsets = [NewOffset(*partition, offset) for partition, offset in positions.items()]
            generation = self.generation
            answer = await self._ask(
                partial(_commit, offsets=offsets, member_id=self.name, generation=generation)
            )
            if not isinstance(answer, list):
                continue
            for partition, refused in zip(positions, answer, strict=True):
                if refused is None:
                    committed = self._progress.committed
                    committed[partition] = max(committed.get(partition, 0), positions[partition])
                if refused is None or isinstance(refused, PartitionNotAssigned):
                    partitions.discard(partition)
            if not partitions:
                return
            await asyncio.sleep(0.05)


async def _commit(
    log: ReplicatedLog, offsets: list[NewOffset], member_id: str, generation: int
) -> Any:
    return await log.groups.offsets.commit(
        GROUP, offsets, member_id=member_id, generation=generation
    )


async def _leave(log: ReplicatedLog, name: str) -> None:
    log.groups.leave_cooperative(GROUP, name)


async def _read(log: ReplicatedLog, name: TopicPartition, offset: int) -> bool:
    """Tell whether there is a record."""
    try:
        return bool(await log.reads.read(name, offset, size_max=1))
    except OffsetOutOfRange:
        return False

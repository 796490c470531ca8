"""The leader trims the records that all queues and groups have finished, in topics that opt in.

    a round is due -> a few partitions with finished records -> TrimFinished
                   -> partitions with a large active segment -> TrimTopic, to seal the segment

Nodes free only sealed segments.  Sealing at every trim would create files for each partition in
each round, so the leader seals only a large segment.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from distlog.base.runtime import Clock
from distlog.base.tasks import Tasks
from distlog.cluster.rounds import Job
from distlog.errors import DistlogError
from distlog.state.commands import Command, TrimFinished, TrimFinishedUpTo, TrimTopic
from distlog.state.finished import finished_ends, reader_counts
from distlog.state.machine import StateMachine
from distlog.state.topics import Partition

logger = logging.getLogger("distlog.consensus.retention")

# Limits on one step.  Each command walks all queues and groups, and looks up each reader in each of
# the command's partitions.
PARTITIONS_PER_STEP = 64
LOOKUPS_PER_STEP = 4096
# An active segment with trimmed records is sealed from this size on, in bytes.
SEALED_SIZE_MIN = 1 << 20


class FinishedTrimmer:
    """Proposes trims while this node leads, one step at a time.  It lives as long as the node."""

    def __init__(
        self,
        tasks: Tasks,
        clock: Clock,
        propose: Callable[[Command], asyncio.Future[Any]],
        interval_s: float,
        find_limits: Callable[[Sequence[Partition]], Awaitable[dict[int, int]]],
    ) -> None:
        """Schedule a round for every `interval_s`.

        Args:
            propose: Returns a future, or raises.
            find_limits: On a data shard, returns the limits for `TrimFinishedUpTo`, or raises.
        """
        self._find_limits = find_limits
        self._propose = propose
        self._job = Job(tasks, clock, interval_s)

    def tick(self, state: StateMachine) -> None:
        """Start a round when it is due.  Call it often while this node leads."""
        self._job.tick(lambda: self._run_round(state))

    async def _run_round(self, state: StateMachine) -> None:
        for ids in plan_steps(state):
            partitions = [each for each in map(state.partition_by_id, ids) if each is not None]
            try:
                await self._trim(state, partitions)
            except DistlogError as error:
                # The next round tries again.
                logger.info("trim of finished records not confirmed problem=%s", error)
            await asyncio.sleep(0)

    async def _trim(self, state: StateMachine, partitions: Sequence[Partition]) -> None:
        if state.shards.is_data_shard:
            if limits := await self._find_limits(partitions):
                await self._propose(TrimFinishedUpTo(tuple(limits.items())))
        elif ends := finished_ends(state, partitions):
            await self._propose(TrimFinished(tuple(each.partition_id for each in ends)))
        for each in partitions:
            if state.partition_by_id(each.partition_id) is each and _is_worth_sealing(each):
                # This removes no record, because the start never moves back.
                await self._propose(TrimTopic(each.partition_id, each.start_offset))


def plan_steps(state: StateMachine) -> list[list[int]]:
    """Return the ids of the partitions to look at, divided into short steps."""
    topics = [each for each in state.topics() if each.settings.trims_finished]
    if not topics:
        return []
    counts = reader_counts(state, {each.topic_id for each in topics})
    steps: list[list[int]] = []
    room = 0
    for topic in topics:
        cost = max(counts[topic.topic_id], LOOKUPS_PER_STEP // PARTITIONS_PER_STEP)
        for partition in topic.own_partitions:
            if cost > room:
                steps.append([])
                room = LOOKUPS_PER_STEP
            steps[-1].append(partition.partition_id)
            room -= cost
    return steps


def _is_worth_sealing(partition: Partition) -> bool:
    mark = partition.log.mark()
    has_trimmed = mark.segment_base_offset < partition.start_offset
    return has_trimmed and mark.store_position >= SEALED_SIZE_MIN

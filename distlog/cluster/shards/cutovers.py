"""Holds the requests for moving partitions during a cutover, instead of refusing them.

A refused client pauses longer each time, and sends its records again.  A held request gets its
answer as soon as the cutover ends.

Each cutover has one time limit, which all requests share.  After that limit, no request is held.
So a stuck move does not block the other partitions of a stream, and clients soon get the error
that explains the wait.
"""

import asyncio
from collections.abc import Iterable

from distlog.cluster.replica.attachment import Attachment
from distlog.records.partitions import TopicPartition
from distlog.state.shards.records import MovePhase
from distlog.state.topics import ForeignPartition

# Far below the 5 s after which clients doubt the outcome of a write.
HOLD_MAX_S = 1.0
CHECK_INTERVAL_S = 0.01
# The source may be sealed before this node knows it.
PHASES = (MovePhase.QUIESCING, MovePhase.SEALED, MovePhase.COMMITTED)


class Cutovers:
    """The requests that one node holds."""

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        # The last cutover that has held a request, and the event that ends its hold.
        self._held: tuple[int, int] | None = None
        self._ended = asyncio.Event()

    @property
    def moving_ids(self) -> frozenset[int]:
        """The partitions of the running move."""
        replica = self._attachment.attached
        return frozenset() if replica is None else replica.state_machine.moves.moving_ids

    async def hold_unless_served(self, name: TopicPartition) -> None:
        """Call `hold` for a partition that this shard does not serve."""
        found = self._attachment.state.partition_by_name(name)
        if isinstance(found, ForeignPartition):
            await self.hold([found.partition_id])

    async def hold(self, partition_ids: Iterable[int]) -> bool:
        """Wait for the end of a cutover of any of these partitions.  Return True after a wait."""
        cutover = self._current()
        if cutover is None or self.moving_ids.isdisjoint(partition_ids):
            return False
        if cutover != self._held:
            self._held = cutover
            self._ended = asyncio.Event()
            self._check(cutover, self._ended, asyncio.get_running_loop().time() + HOLD_MAX_S)
        if self._ended.is_set():
            return False
        await self._ended.wait()
        return True

    def _check(self, cutover: tuple[int, int], ended: asyncio.Event, ends_at_s: float) -> None:
        loop = asyncio.get_running_loop()
        if self._current() == cutover and loop.time() < ends_at_s:
            loop.call_later(CHECK_INTERVAL_S, self._check, cutover, ended, ends_at_s)
        else:
            ended.set()

    def _current(self) -> tuple[int, int] | None:
        """Identify the cutover that is under way, by its move and its attempt."""
        replica = self._attachment.attached
        move = None if replica is None else replica.state_machine.moves.running
        if move is None or move.phase not in PHASES:
            return None
        return move.move_id, move.failure_count

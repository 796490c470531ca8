"""The lifetime of consumer groups.

The leader proposes to delete the groups that are idle for too long.  Every node logs each deletion.

    tick -> a sweep is due: find the idle groups -> ExpireGroups -> apply checks each group again
         -> deleted -> log line and counter

The leader only names candidates.
Applying the command decides by the replicated time, so a group that was used meanwhile stays.
Every node logs, because a leader may fail before it applies its own entry.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Container
from itertools import islice
from typing import Any

from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.errors import DistlogError
from distlog.state.commands import Command, ExpireGroups, SetOffsetLifetime
from distlog.state.groups.stored import DeletedGroup, DeletionCause
from distlog.state.machine import StateMachine

logger = logging.getLogger("distlog.consensus.group_lifetime")

# The time between two sweeps.
# A new leader waits equally long before its first sweep, so that clients can return after an
# outage.
SWEEP_INTERVAL_S = 60.0
# One command deletes at most this many groups, because each deletion writes a log line.
SWEPT_COUNT_MAX = 500
# The time until the next sweep, if a sweep has reached that limit.
SWEEP_AGAIN_S = 1.0


class GroupLifetime:
    """Reads, changes and enforces the lifetime of committed offsets, on one node."""

    def __init__(
        self,
        clock: LeaderClock,
        propose: Callable[[Command], asyncio.Future[Any]],
        execute: Callable[[Callable[[], Command]], Awaitable[Any]],
    ) -> None:
        """The arguments are those of `GroupCoordinator`."""
        self._clock = clock
        self._propose = propose
        self._execute = execute
        self._state: StateMachine | None = None
        self._sweep_due_s = 0.0
        # The groups that this node has deleted since it started.
        self.deleted_counts = dict.fromkeys(DeletionCause, 0)

    def attach(self, state: StateMachine) -> None:
        """Use `state` from now on."""
        self._state = state
        state.groups.deleted.append(self._deleted)

    def get(self) -> int:
        """Return the lifetime in effect on this node, in milliseconds; 0: for ever."""
        assert self._state is not None, "a node that answers has a state"
        return self._state.groups.lifetime_ms or 0

    async def set(self, lifetime_ms: int) -> None:
        """Change the lifetime, also for existing groups.

        Raises InvalidRequest, and as every write does.
        """
        await self._execute(lambda: SetOffsetLifetime(lifetime_ms))

    def begin_term(self) -> None:
        """Schedule the first sweep of a new leader."""
        self._sweep_due_s = self._clock.monotonic() + SWEEP_INTERVAL_S

    def tick(self, running: Container[str]) -> None:
        """Sweep if it is time.

        Call it often while this node leads.

        Args:
            running: The groups that clients are joining or leaving.
        """
        now = self._clock.monotonic()
        if now < self._sweep_due_s:
            return
        assert self._state is not None, "a node that leads has a state"
        groups = self._state.groups
        # As for records, an age counts only as far as the clocks of a majority confirm it.
        lifetime_ms = groups.lifetime_ms or 0
        cutoff_ms = self._clock.cutoff_ms(lifetime_ms)
        confirmed_ms = 0 if cutoff_ms is None else cutoff_ms + lifetime_ms
        idle = (name for name in groups.expired(confirmed_ms) if name not in running)
        names = tuple(islice(idle, SWEPT_COUNT_MAX))
        has_more = len(names) == SWEPT_COUNT_MAX
        self._sweep_due_s = now + (SWEEP_AGAIN_S if has_more else SWEEP_INTERVAL_S)
        if names:
            # After any failure, the next sweep tries again.
            with contextlib.suppress(DistlogError):
                self._propose(ExpireGroups(names)).add_done_callback(lambda done: done.exception())

    def _deleted(self, group: DeletedGroup) -> None:
        self.deleted_counts[group.cause] += 1
        fields = group.name, group.offset_count, group.idle_ms // 1000
        if group.cause is DeletionCause.UNUSED:
            logger.info("consumer group without members and offsets deleted group=%r", group.name)
        elif group.cause is DeletionCause.EXPIRED:
            logger.warning(
                "an idle consumer group expired, and its offsets were deleted: to keep offsets "
                "longer, use `distlog group lifetime` group=%r offsets=%d idle_s=%d",
                *fields,
            )
        else:
            logger.warning(
                "an idle consumer group was evicted because there are too many groups, and its "
                "offsets were deleted: delete unused groups, reuse group names, or use `distlog "
                "group lifetime` group=%r offsets=%d idle_s=%d",
                *fields,
            )

"""Batches the offset commits of consumer groups on the leader.

The first commit is proposed at once, and the commits that arrive within the next 20 ms share an
entry.  Each commit succeeds or fails as it would alone.  So the commits of a group are joined into
one command only if the state machine is sure to accept each of them.

A Raft round costs as much as dozens of commits.  So while many members of the last batch have not
committed again, the next batch waits for them, up to 50 ms.  But when all of them have their
answers and are back, the batch waits no longer: a consumer that commits each record would otherwise
read only 50 records a second.  A full cluster keeps the wait, because faster commits would use up
its allowance before checkpoints give it back.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from distlog.base.runtime import Clock
from distlog.errors import DistlogError, Overloaded
from distlog.state.commands import Command, CommitOffsets

# An offset commit, its weight in offsets, and the future that resolves when it is stored.
Commit = tuple[CommitOffsets, int, asyncio.Future[None]]
# Commits that become one command, and their futures.
Run = tuple[list[CommitOffsets], list[asyncio.Future[None]]]
# Commits that arrive within this time after the last batch share an entry.
GATHER_COMMITS_S = 0.02
# A batch waits up to this much longer for the members of the previous batch.
EXTRA_WAIT_MAX_S = 0.03
# The interval at which the waiting batch checks for those members.
EXTRA_WAIT_STEP_S = 0.01
# The batch stops waiting when at most this many members are absent, or at most this part of them.
ABSENT_COUNT_MAX = 4
ABSENT_PART_MAX = 1 / 4
# Limits on the commits that wait for an entry, and on their offsets.  Further commits fail with
# Overloaded.
COMMITS_WAITING_MAX = 10_000
OFFSETS_WAITING_MAX = 500_000
# A batch ends after this many offsets, because each offset takes microseconds of the event loop to
# propose and apply.
OFFSETS_PER_BATCH = 10_000
# In both limits on offsets, this many characters of metadata weigh as much as one offset.
METADATA_PER_OFFSET = 256


class CommitQueue:
    """The commits that wait for an entry."""

    def __init__(
        self,
        clock: Clock,
        propose: Callable[[Command], asyncio.Future[Any]],
        lead: Callable[[], None],
        may_join: Callable[[CommitOffsets], bool],
        is_full: Callable[[], bool],
    ) -> None:
        """Create an empty queue.

        Args:
            propose: As for `GroupCoordinator`.
            lead: Raises if this node is not the leader.
            may_join: Tells whether the state machine will accept a commit if it is proposed now,
                even in a command that names another member of the group.
            is_full: As for `GroupCoordinator`.
        """
        self._clock = clock
        self._propose = propose
        self._lead = lead
        self._may_join = may_join
        self._is_full = is_full
        # The commits that wait for an entry.
        self._commits: deque[Commit] = deque()
        # The total weight of `_commits`.
        self._waiting_offset_count = 0
        # The earliest time to propose the next batch.
        self._next_batch_at_s = 0.0
        # The group and the id of each member of the last batch that has not committed again.
        self._absent: set[tuple[str, str]] = set()
        # The next batch waits a little longer while more than this many members are absent.
        self._absent_count_max = 0.0
        # The outcome of the last batch's last command.
        self._proposed: asyncio.Future[Any] | None = None
        # Proposes the next batch, or looks at it again.
        self._timer: asyncio.TimerHandle | None = None
        # The commits that were stored since the node started.
        self.stored_count = 0

    def add(self, command: CommitOffsets) -> asyncio.Future[None]:
        """Propose a commit, together with other commits that come at about the same time.

        Raises Overloaded.
        """
        if len(self._commits) >= COMMITS_WAITING_MAX:
            raise Overloaded("commits of consumer groups waiting", COMMITS_WAITING_MAX)
        if self._waiting_offset_count >= OFFSETS_WAITING_MAX:
            raise Overloaded("offsets of consumer groups waiting", OFFSETS_WAITING_MAX)
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        metadata_length = sum(len(offset.metadata) for offset in command.offsets)
        weight = len(command.offsets) + metadata_length // METADATA_PER_OFFSET
        self._commits.append((command, weight, future))
        self._waiting_offset_count += weight
        member = command.group, command.member_id
        # A member that does not wait for its answers loses nothing by the delay.
        is_answered = self._proposed is not None and self._proposed.done()
        if is_answered and self._absent == {member} and not self._is_full():
            self._call_later(0.0, self._propose_commits)
        elif len(self._commits) == 1:
            self._call_later(
                max(0.0, self._next_batch_at_s - self._clock.monotonic()), self._gather
            )
        self._absent.discard(member)
        return future

    def _call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, callback)

    def _gather(self) -> None:
        """Propose the next batch, unless it should wait for more members."""
        left_s = self._next_batch_at_s + EXTRA_WAIT_MAX_S - self._clock.monotonic()
        # Timers may be a millisecond early.
        if len(self._absent) > self._absent_count_max and left_s > EXTRA_WAIT_STEP_S / 2:
            self._call_later(min(left_s, EXTRA_WAIT_STEP_S), self._gather)
        else:
            self._propose_commits()

    def _propose_commits(self) -> None:
        """Propose the next batch of the waiting commits, in the order of their arrival."""
        self._next_batch_at_s = self._clock.monotonic() + GATHER_COMMITS_S
        self._absent.clear()
        try:
            self._lead()
        except DistlogError as error:
            # Only a leader can propose the commits, and they would be stale by the time this node
            # leads again.
            self.refuse_all(error)
            return
        for commands, futures in self._take_batch():
            try:
                self._proposed = self._propose(_joined(commands))
            except DistlogError as error:
                self._settle(futures, error)
            else:
                self._proposed.add_done_callback(partial(self._commits_settled, futures))
        self._absent_count_max = max(ABSENT_COUNT_MAX, ABSENT_PART_MAX * len(self._absent))
        if self._commits:
            self._call_later(GATHER_COMMITS_S, self._propose_commits)

    def _take_batch(self) -> list[Run]:
        """Take the next commits, as runs that become one command each.

        The commits of a group keep their order.
        """
        runs: list[Run] = []
        # The last run of each group, while further commits may join it.
        open_runs: dict[str, Run] = {}
        room = OFFSETS_PER_BATCH
        while self._commits and room > 0:
            command, weight, future = self._commits.popleft()
            self._waiting_offset_count -= weight
            if future.cancelled():
                continue
            room -= weight
            self._absent.add((command.group, command.member_id))
            run = open_runs.pop(command.group, None)
            may_join = self._may_join(command)
            if run is None or not may_join:
                run = ([], [])
                runs.append(run)
            commands, futures = run
            commands.append(command)
            futures.append(future)
            if may_join:
                open_runs[command.group] = run
        return runs

    def _commits_settled(
        self, futures: list[asyncio.Future[None]], proposed: asyncio.Future[Any]
    ) -> None:
        self._settle(futures, proposed.exception())

    def _settle(self, futures: list[asyncio.Future[None]], error: BaseException | None) -> None:
        """Report the outcome of a command to the callers that still wait."""
        if error is None:
            self.stored_count += len(futures)
        for future in futures:
            if future.done():
                continue
            if error is None:
                future.set_result(None)
            else:
                future.set_exception(error)

    def refuse_all(self, refusal: DistlogError) -> None:
        """Fail all commits that wait for an entry."""
        commits = self._commits
        self._commits = deque()
        self._waiting_offset_count = 0
        for _, _, future in commits:
            if not future.done():
                future.set_exception(refusal)


def _joined(commands: list[CommitOffsets]) -> CommitOffsets:
    """Return one command with the last offset of each partition."""
    if len(commands) == 1:
        return commands[0]
    offsets = {
        (each.topic_id, each.partition): each for command in commands for each in command.offsets
    }
    return replace(commands[0], offsets=tuple(offsets.values()))

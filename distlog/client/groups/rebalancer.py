"""Opens the partitions that the leader assigns to a member, and releases those that move.

If a partition must move while one of its records is in progress, the member waits for that record,
commits its offset, and only then releases the partition.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from distlog.client.group_values import CALLED_BACK_BY, GroupSettings, OnChange, TopicPartition
from distlog.client.groups.commits import Committer
from distlog.client.groups.fetcher import Fetcher, cancel_read
from distlog.client.groups.member import OUTDATED, GroupMembership
from distlog.client.groups.progress import (
    ASSIGNED,
    HeldPartition,
    MemberProgress,
    MemberStatus,
    PartitionState,
)
from distlog.client.groups.results import GroupResults
from distlog.client.transport.attempts import RETRIED
from distlog.errors import DistlogError, OffsetsPending

logger = logging.getLogger("distlog.client.group_session")

# Runs `on_assigned` or `on_revoked` with these partitions, and waits until it returns.
RunCallback = Callable[[OnChange, frozenset[TopicPartition]], Awaitable[None]]


@dataclass(eq=False, repr=False)
class Rebalancer:
    """Makes the held partitions follow the assignment, in the session's loop."""

    _status: MemberStatus
    _progress: MemberProgress
    _member: GroupMembership
    _fetcher: Fetcher
    _results: GroupResults
    _committer: Committer
    _settings: GroupSettings
    _run_callback: RunCallback
    # Whether a callback is due or running.
    is_in_callback: bool = False

    async def rebalance(self) -> None:
        await self._release_revoked()
        await self._continue_suspended()
        await self._open_assigned()

    def note_assignment(self) -> None:
        """Stop reading the partitions that move to other members, or may have moved.

        `rebalance` does the rest.
        """
        for held in self._progress.held.values():
            if held.partition not in self._member.wanted:
                self._stop(held, PartitionState.REVOKED)
            elif self._member.is_cut_off:
                self._stop(held, PartitionState.SUSPENDED)
        self._status.rebalance_due.set()
        self._status.arrived.set()

    def stop_all(self, state: PartitionState) -> None:
        for held in self._progress.held.values():
            self._stop(held, state)

    def _stop(self, held: HeldPartition, state: PartitionState) -> None:
        held.state = max(held.state, state)
        self._status.has_revoked = True
        cancel_read(held)
        held.task = None
        held.reader.close()

    async def _release_revoked(self) -> None:
        """Commit the partitions that move to other members, and release them."""
        in_progress = self._progress.in_progress()
        revoked = [each for each in self._progress.held.values() if each.is_leaving]
        self._status.has_revoked = bool(revoked)
        done = [each for each in revoked if each not in in_progress]
        if not self._progress.auto_commit and (
            in_progress or self._progress.has_uncommitted_inputs()
        ):
            # `on_revoked` may discard the program's work, or try to commit it.  Both are wrong if
            # the partitions turn out to be still the member's.
            done = [each for each in done if each.state is not PartitionState.SUSPENDED]
        await self.give_up(done)
        leaving = [each for each in done if each.state is not PartitionState.SUSPENDED]
        if not leaving:
            return
        if self._progress.auto_commit:
            await self._results.flush_before_release(leaving)
            await self._committer.commit_if_possible()
        for held in leaving:
            del self._progress.held[held.partition]
            if self._progress.has_passed_inputs(held):
                self._progress.has_released_inputs = True
            if held.position == held.committed or held in (self._progress.in_transaction or ()):
                continue
            if self._progress.auto_commit:
                self._progress.lost[held.partition] = held
            else:
                self._progress.dropped = held
        self._status.arrived.set()
        self._member.report()

    async def give_up(self, partitions: Iterable[HeldPartition]) -> None:
        """Call `on_revoked` for those of the partitions that it has not had yet."""
        partitions = [held for held in partitions if not held.is_given_up]
        if partitions:
            await self._call_back(self._settings.on_revoked, partitions)
        for held in partitions:
            held.is_given_up = True

    async def _continue_suspended(self) -> None:
        """Continue the suspended partitions where they were, once the leader has answered."""
        if self._member.is_cut_off:
            return
        in_progress = self._progress.in_progress()
        partitions = [
            held
            for held in self._progress.held.values()
            if held.state is PartitionState.SUSPENDED and held not in in_progress
        ]
        given_up = [held for held in partitions if held.is_given_up]
        for held in partitions:
            self._fetcher.move(held, held.position)
            held.state = ASSIGNED
            held.is_at_end = False
            held.has_begun = False
            if not held.is_given_up:
                self._fetcher.read_next(held)
            held.is_given_up = False
        if given_up:
            await self._begin_reading(given_up)

    async def _open_assigned(self) -> None:
        """Open the newly assigned partitions."""
        member = self._member
        if member.is_cut_off:
            return
        new = sorted(member.wanted - self._progress.held.keys())
        if new:
            generation = member.generation
            try:
                offsets = await member.fetch(new, begin_at_end=self._status.starts_at_end)
            except OUTDATED:
                # The partitions were reassigned, and the new assignment is about to arrive.
                return
            except OffsetsPending:
                logger.warning(
                    "the offsets of new partitions wait for an open transaction: see "
                    "`distlog transaction list` group=%r",
                    self._status.group,
                )
                return
            except RETRIED as error:
                if not self._status.joined.is_set():
                    raise
                logger.warning(
                    "cannot fetch the offsets of new partitions, retrying: check "
                    "`distlog cluster status` group=%r problem=%s",
                    self._status.group,
                    error,
                )
                return
            if generation != member.generation or member.is_cut_off:
                self._status.rebalance_due.set()
                return
            await self._open(new, offsets)
        if member.has_joined:
            self._status.joined.set()
            self._status.arrived.set()

    async def _open(
        self, partitions: Sequence[TopicPartition], offsets: Mapping[TopicPartition, int]
    ) -> None:
        # The partitions are held from now on, so they cannot move away and back while the callback
        # runs.
        for each in partitions:
            offset = offsets.get(each)
            reader = self._fetcher.open_reader(each, offset)
            self._progress.held[each] = HeldPartition(each, reader, offset, offset)
        await self._begin_reading([self._progress.held[each] for each in partitions])

    async def _begin_reading(self, partitions: Sequence[HeldPartition]) -> None:
        try:
            await self._call_back(self._settings.on_assigned, partitions)
        except Exception:
            for held in partitions:
                del self._progress.held[held.partition]
            raise
        for held in partitions:
            if held.partition in self._progress.lost:
                await self._resume(held, self._progress.lost[held.partition])
                del self._progress.lost[held.partition]
            # A failed result may have rewound the partition meanwhile, which starts its reader.
            if not held.is_leaving and not held.has_begun:
                self._fetcher.read_next(held)

    async def _resume(self, held: HeldPartition, lost: HeldPartition) -> None:
        """Continue after the processed records of a partition that was lost and has come back.

        The partition resumes only if no member has committed meanwhile.  If it never resumed, a
        program that loses its session during each record would repeat the first record for ever.
        """
        if lost.position is None or lost.fingerprint is None or lost.committed != held.committed:
            return
        if await self._fetcher.has_batch(held.partition, lost.fingerprint):
            held.fingerprint = lost.fingerprint
            held.pending = lost.pending
            self._fetcher.move(held, lost.position)
            with contextlib.suppress(DistlogError, TimeoutError):
                await self._committer.commit_if_possible()

    async def _call_back(
        self, callback: OnChange | None, partitions: Iterable[HeldPartition]
    ) -> None:
        if callback is None:
            return
        self.is_in_callback = True
        # The callback inherits this context, also in the program's event loop.
        before = CALLED_BACK_BY.set((*CALLED_BACK_BY.get(), self._status))
        try:
            await self._run_callback(callback, frozenset(held.partition for held in partitions))
        finally:
            CALLED_BACK_BY.reset(before)
            self.is_in_callback = False

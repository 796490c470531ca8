"""The transactions of a group's member, in the session's loop.

A transaction covers the partitions that the program takes records from while it is open.  Only the
transaction commits these partitions.  If it fails, they go back to their committed offsets.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from distlog.client.groups.commits import Committer
from distlog.client.groups.fetcher import Fetcher
from distlog.client.groups.progress import HeldPartition, MemberProgress
from distlog.client.groups.results import GroupResults
from distlog.client.groups.status import MemberStatus
from distlog.client.process.stored_errors import copy_of
from distlog.client.producing.atomic_writes import WithCommit
from distlog.client.results.pending_inputs import PendingInputs
from distlog.errors import InvalidRequest, PartitionNotAssigned

logger = logging.getLogger("distlog.client.group_session")


@dataclass(eq=False, repr=False)
class MemberTransactions:
    """Commits or aborts the transaction that `ProgramInputs` has begun."""

    _status: MemberStatus
    _progress: MemberProgress
    _fetcher: Fetcher
    _results: GroupResults
    _committer: Committer

    async def end_auto_commit(self) -> None:
        """Leave all commits to the program, before its first transaction.

        The program may have collected the inputs that it has passed, so their commits are undone.
        Raises InvalidRequest if there are any, because a crash would have lost them.
        """
        progress = self._progress
        progress.auto_commit = False
        for held in progress.held.values():
            held.pending = PendingInputs()
        passed = [held for held in progress.held.values() if progress.has_passed_inputs(held)]
        if self._status.is_closed or not (passed or progress.has_released_inputs):
            return
        await self._committer.take_back(passed)
        problem = (
            "it has committed inputs automatically, outside their transaction: pass "
            "auto_commit=False to consume()"
        )
        refusal = InvalidRequest("consumer", problem)
        if progress.has_released_inputs or any(held.is_leaving for held in passed):
            # No commit brings back the inputs of another member's partition, so a refusal would
            # lose them.  The transaction still writes their results.
            logger.warning(
                "a crash could have lost inputs group=%r problem=%s", self._status.group, refusal
            )
            return
        self._fetcher.put_back_collected()
        for held in progress.held.values():
            self._fetcher.rewind(held, held.committed)
        # A program that went on would have the collected inputs twice.
        self._status.fail(refusal)
        raise copy_of(refusal)

    async def commit(
        self,
        ends: Mapping[HeldPartition, int | None],
        send: Callable[[WithCommit], Awaitable[list[int]]],
        *,
        has_records: bool,
    ) -> list[int]:
        """Send the open transaction with the offsets from `end_transaction`.

        Returns the result of `send`.  Any error aborts the transaction.
        """
        try:
            if self._has_loop_passed_inputs(ends):
                # Only the program knows whether the block has written their results.
                raise inputs_beside_transaction()
            result = await self._committer.send_transaction(ends, send, has_records)
        except BaseException as error:
            try:
                if isinstance(error, PartitionNotAssigned):
                    await self._committer.fetch_committed(list(ends))
            finally:
                self.abort()
            raise
        self._progress.in_transaction = None
        return result

    def abort(self) -> None:
        """Rewind the partitions of the open transaction to their committed offsets.

        The program then gets the transaction's input again.
        """
        if self._has_inputs_beside_transaction():
            self._status.fail(inputs_beside_transaction())
        self._fetcher.put_back_collected()
        for held in self._progress.in_transaction or ():
            self._fetcher.rewind(held, held.committed)
        self._results.pass_all_losses()
        self._progress.in_transaction = None
        self._progress.dropped = None
        self._status.rebalance_due.set()

    def _has_inputs_beside_transaction(self) -> bool:
        """Tell whether the loop has inputs of which a callback's transaction knows nothing."""
        if self._progress.processed_at_begin is None or self._status.is_closed:
            return False
        if self._has_loop_passed_inputs(self._progress.processed_offsets()):
            return True
        # Unless the loop waits, it has these records, or can take them during the rewind.
        return not self._status.waiting_count and self._progress.has_records_at_hand()

    def _has_loop_passed_inputs(self, offsets: Mapping[HeldPartition, int | None]) -> bool:
        """Tell whether these offsets include inputs passed since a callback's transaction began."""
        for held, begin in (self._progress.processed_at_begin or {}).items():
            if held.first_input is None:
                continue
            if (offsets.get(held) or 0) > max(begin or 0, held.first_input):
                return True
        return False


def inputs_beside_transaction() -> InvalidRequest:
    """Return the error for a callback's transaction that the loop's inputs have overlapped."""
    problem = (
        "its loop took inputs beside a callback's transaction, so they could get two results or "
        "none: make another consumer, and write transactions only in the loop"
    )
    return InvalidRequest("consumer", problem)

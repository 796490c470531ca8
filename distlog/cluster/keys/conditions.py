"""Appends records only if the last records of some keys are the expected ones.

Only the leader checks a condition.  The package's docstring says why that suffices.
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from distlog.cluster.keys.indexes import IndexedPartition, KeyIndexes
from distlog.cluster.keys.reads import KeyReads
from distlog.cluster.keys.wait_limit import WaitLimit
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.writes import NewAppend, Writes
from distlog.errors import (
    CorruptBatch,
    DistlogError,
    InvalidRequest,
    KeyChanged,
    LeadershipNotTransferred,
)
from distlog.records.block import Block
from distlog.records.keys import key_hash, keys_of_block
from distlog.records.partitions import ABSENT, TopicPartition
from distlog.state.commands import Append, Atomic, Command, RedriveDeadLetters, WriteDeadLetter
from distlog.state.results import AtomicResult

logger = logging.getLogger("distlog.consensus.keys")

CONDITION_COUNT_MAX = 1000
# A node gives up leadership for damage at most this often.  All voters may have some damage.
HAND_OVER_INTERVAL_S = 300.0


class KeyCondition(NamedTuple):
    """The last committed record of `key` must have `offset`; ABSENT if the key must have none."""

    partition: TopicPartition
    key: bytes
    offset: int

    def refusal(self, actual: int) -> KeyChanged:
        key = self.key.decode(errors="backslashreplace")
        topic, partition = self.partition
        return KeyChanged(key, self.offset, actual, topic=topic, partition=partition)


class _Reading(NamedTuple):
    """Among the records before `end`, the last one of the condition's key has offset `actual`."""

    condition: KeyCondition
    indexed: IndexedPartition
    end: int
    actual: int


class KeyConditions:
    def __init__(
        self, attachment: Attachment, writes: Writes, indexes: KeyIndexes, reads: KeyReads
    ) -> None:
        self._attachment = attachment
        self._writes = writes
        self._indexes = indexes
        self._reads = reads
        # The last transfer of leadership that damage has caused, and its time on the loop's clock.
        self._transfer: asyncio.Future[str] | None = None
        self._transfer_began_at = -math.inf

    async def propose(
        self,
        appends: Sequence[NewAppend],
        conditions: Sequence[KeyCondition],
        complete: Callable[[Atomic], Atomic],
        wait_s: float,
    ) -> asyncio.Future[AtomicResult]:
        """Like `Writes.propose_atomic`, but only if all conditions hold.

        Also raises KeyChanged, and the errors of `KeyReads`.

        Args:
            wait_s: The limit for the waits before the proposal.
        """
        self._attachment.require_leadership()
        refusal: DistlogError | None = None
        readings: Sequence[_Reading] = ()
        try:
            _check_conditions(conditions)
            if not self._writes.repeats(appends):
                self._check_keys(appends, conditions)
                limit = self._reads.limit([each.partition for each in conditions], wait_s)
                readings = await self._require(conditions, limit)
        except CorruptBatch as error:
            refusal = self._hand_over(error)
        except DistlogError as error:
            refusal = error

        def completed(command: Atomic) -> Atomic:
            # A retry of an applied command skips this function, and gets its first result.
            command = complete(command)
            if refusal is None:
                return command
            # If the producer is forgotten, the key's new record may be this very write.
            stale = self._attachment.state.check(command)
            raise stale if isinstance(stale, DistlogError) else refusal

        # Nothing has yielded since `_require` last looked at the log.
        outcome = self._writes.propose_atomic(appends, completed)
        outcome.add_done_callback(partial(self._index_single_records, appends, readings))
        return outcome

    def _hand_over(self, damage: CorruptBatch) -> DistlogError:
        """Let a node with an intact log lead, and return the refusal for the caller.

        Unlike a read, a condition cannot go to a follower.  And the repair of an active segment
        waits until that segment is full, which the refused writes may prevent.
        """
        if self._transfer is None or self._transfer.done():
            replica = self._attachment.require_leadership()
            now_s = asyncio.get_running_loop().time()
            if now_s < self._transfer_began_at + HAND_OVER_INTERVAL_S:
                return damage
            lacking_space = replica.raft.followers.lacking_space()
            try:
                self._transfer = replica.hand_over(lacking_space)
            except LeadershipNotTransferred:
                return damage
            self._transfer_began_at = now_s
            logger.warning(
                "damage keeps the leader from checking a key, so it transfers leadership path=%s",
                damage.path,
            )
        return no_leader("the leader has a damaged segment, and lets another node lead")

    def _index_single_records(
        self,
        appends: Sequence[NewAppend],
        readings: Sequence[_Reading],
        outcome: asyncio.Future[AtomicResult],
    ) -> None:
        """Index each record that was alone in its append, and so has the key of its condition."""
        if outcome.cancelled() or outcome.exception() is not None or outcome.result().duplicate:
            return
        offsets = {
            each.partition: offset
            for each, offset in zip(appends, outcome.result().base_offsets, strict=True)
            if each.block.record_count == 1
        }
        for condition, indexed, _, _ in readings:
            if (offset := offsets.get(condition.partition)) is not None:
                self._indexes.note_record(indexed, condition.key, offset)

    def _check_keys(self, appends: Sequence[NewAppend], conditions: Sequence[KeyCondition]) -> None:
        """Require that the write changes the key of each condition.

        A late attempt then fails whenever its retry has failed.
        """
        blocks = {each.partition: each.block for each in appends}
        for name, hashes in _hashes_by_partition(conditions).items():
            partition_count = self._attachment.topic(name.topic).partition_count
            if hashes.difference(keys_of_block(blocks[name], partition_count).hashes):
                raise InvalidRequest("conditions", "each must name an append that has its key")

    async def _require(
        self, conditions: Sequence[KeyCondition], limit: WaitLimit
    ) -> list[_Reading]:
        """Raise KeyChanged, or return at a moment at which a proposal meets the conditions."""
        readings = [await self._read(each, limit) for each in conditions]
        while True:
            # From here to the proposal nothing yields, except on the way to another round.
            self._attachment.require_leadership()
            if any(map(self._is_outdated, readings)):
                limit.check()
                readings = [
                    await self._read(each.condition, limit) if self._is_outdated(each) else each
                    for each in readings
                ]
            elif any(self._indexes.lag_of(each.indexed.partition) for each in readings):
                limit.check()
                for indexed in dict.fromkeys(each.indexed for each in readings):
                    await self._reads.catch_up(indexed, limit)
            elif outcome := self._pending_outcome(readings):
                await limit.wait_for(_settled(outcome))
            else:
                break
        for condition, _, _, actual in readings:
            if actual != condition.offset:
                raise condition.refusal(actual)
        return readings

    async def _read(self, condition: KeyCondition, limit: WaitLimit) -> _Reading:
        name, key, expected = condition
        record, indexed, end = await self._reads.last_record_before_end(name, key, limit)
        actual = ABSENT if record is None else record.offset
        # A lower offset proves nothing yet: the caller may have read a proposal at a follower that
        # applied it before this node.
        if actual > expected:
            raise condition.refusal(actual)
        return _Reading(condition, indexed, end, actual)

    def _is_outdated(self, reading: _Reading) -> bool:
        if not self._indexes.is_current(reading.indexed):
            return True
        if reading.indexed.partition.uncleaned_offset > reading.end:
            # A trim or a compaction may have removed a later record of the key.
            return True
        if reading.indexed.index.end == reading.end:
            return False
        later = reading.indexed.index.candidates(reading.condition.key, reading.end)
        return next(later, None) is not None

    def _pending_outcome(self, readings: Sequence[_Reading]) -> asyncio.Future[Any] | None:
        """Return the outcome of a waiting or proposed command that may write one of the keys."""
        proposals = self._writes.proposals
        return proposals.outcome_of(_writes_any(readings)) if proposals.size else None


async def _settled(outcome: asyncio.Future[Any]) -> None:
    """Wait until another caller's command is applied, or has failed."""
    with suppress(DistlogError):
        await outcome


def _check_conditions(conditions: Sequence[KeyCondition]) -> None:
    if len(conditions) > CONDITION_COUNT_MAX:
        problem = f"a write has at most {CONDITION_COUNT_MAX} conditions: split it"
        raise InvalidRequest("if_offset", problem)
    offsets: dict[tuple[TopicPartition, bytes], int] = {}
    for name, key, offset in conditions:
        if offset < ABSENT:
            raise InvalidRequest("if_offset", f"must be an offset, or -1, not {offset}")
        if offsets.setdefault((name, key), offset) != offset:
            problem = "differs for one key: give the key's last offset from before the write"
            raise InvalidRequest("if_offset", problem)


def _hashes_by_partition(conditions: Iterable[KeyCondition]) -> dict[TopicPartition, set[int]]:
    hashes = defaultdict(set)
    for each in conditions:
        hashes[each.partition].add(key_hash(each.key))
    return hashes


def _writes_any(readings: Sequence[_Reading]) -> Callable[[Command], bool]:
    """Return a function that tells whether a command may write any of the conditions' keys."""
    hashes = _hashes_by_partition(each.condition for each in readings)
    partitions = {each.indexed.partition.partition_id: each.indexed.partition for each in readings}

    def writes_any(command: Command) -> bool:
        for partition_id, block in appended_blocks(command):
            if partition := partitions.get(partition_id):
                written = keys_of_block(block, partition.topic.partition_count)
                if not hashes[partition.name].isdisjoint(written.hashes):
                    return True
        return False

    return writes_any


def appended_blocks(command: Command) -> Sequence[tuple[int, Block]]:
    """Return the blocks that a command may append to writable partitions, with their ids."""
    match command:
        case Append():
            return [(command.partition_id, command.block)]
        case Atomic():
            return [(each.partition_id, each.block) for each in command.appends]
        case WriteDeadLetter() | RedriveDeadLetters() if command.block is not None:
            return [(command.target_id, command.block)]
        case _:
            return ()

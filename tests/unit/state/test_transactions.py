"""The replicated state of transactions: fencing, outcomes, staged offsets, aborts and limits."""

from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

import pytest
from msgspec import structs

from distlog.errors import (
    CorruptCheckpoint,
    GroupMemberUnknown,
    InvalidRequest,
    Overloaded,
    ProducerFenced,
    TransactionNotFound,
    TransactionStateInvalid,
)
from distlog.records.block import Block
from distlog.records.kafka import records_of
from distlog.state.commands import (
    Append,
    Command,
    CommitOffsets,
    CreateTopic,
    DeleteOffsets,
    DeleteTopic,
    ProducerStamp,
    RaiseLevel,
    StoreGroup,
    TrimTopic,
)
from distlog.state.groups.stored import CommittedOffset, StoredGroup, StoredMember
from distlog.state.machine import StateMachine
from distlog.state.results import AppendResult, Done, ProducerOpened, TransactionBegun
from distlog.state.tables import TRANSACTION_SECTIONS
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    ExpireTransactionalIds,
    OpenTransactionalProducer,
    Participant,
    StageOffsets,
    TransactionalProducer,
)
from distlog.state.transactions import table
from distlog.state.transactions.aborted import Aborted, committed_batches, spilled_ranges
from distlog.state.transactions.limits import LIMITS
from distlog.storage.segment_files import SegmentLimits
from tests.support.kafka_batches import kafka_batch
from tests.support.states import TOPICS, Replica

DONE = Done()
# The ids of the two partitions of the topic `t`.
FIRST = 2
SECOND = 2 + (1 << 48)


class State:
    """A replica with the topic `t`, and shorthands for the commands."""

    def __init__(self) -> None:
        self.replica = Replica()
        self.replica.apply(
            RaiseLevel(4), CreateTopic("t", SegmentLimits(4096, 16), partition_count=2)
        )
        self._producer_ids = count(100)
        self._sequences: dict[tuple[TransactionalProducer, int], int] = {}

    @property
    def table(self) -> table.TransactionTable:
        return self.replica.machine.transactions

    def apply(self, command: Command, timestamp_ms: int = 0) -> Any:
        return self.replica.apply(command, timestamp_ms=timestamp_ms)[0]

    def reopen(self, producer: TransactionalProducer, timestamp_ms: int = 0) -> Any:
        command = OpenTransactionalProducer(producer, 1000, next(self._producer_ids))
        return self.apply(command, timestamp_ms)

    def open(self, name: str, timestamp_ms: int = 0) -> TransactionalProducer:
        opened = self.reopen(TransactionalProducer(name), timestamp_ms)
        return TransactionalProducer(name, opened.producer_id, opened.epoch)

    def begun(self, name: str) -> TransactionalProducer:
        producer = self.open(name)
        assert isinstance(self.apply(BeginTransaction(producer)), TransactionBegun)
        return producer

    def batch(self, producer: TransactionalProducer, partition_id: int, *values: bytes) -> Append:
        sequence = self._sequences.get((producer, partition_id), 0)
        self._sequences[producer, partition_id] = sequence + len(values)
        header = producer.producer_id, producer.epoch, sequence
        block = Block.from_kafka(kafka_batch(values, producer=header, is_transactional=True))
        return Append(partition_id, block, ProducerStamp(*header, True, True))

    def write(self, producer: TransactionalProducer, partition_id: int = FIRST) -> Any:
        return self.apply(self.batch(producer, partition_id, b"value"))

    def join(self, producer: TransactionalProducer, partition_id: int = FIRST) -> Any:
        """Write as with Produce 12."""
        append = self.batch(producer, partition_id, b"value")
        stamp = structs.replace(append.producer, may_join=True)
        return self.apply(structs.replace(append, producer=stamp))

    def end_epoch(self, producer: TransactionalProducer, is_commit: bool, forced: int = 0) -> Any:
        """End as with EndTxn 5; return the producer in its next epoch, or the error."""
        found = self.apply(EndTransaction(producer, is_commit, forced, next(self._producer_ids)))
        if not isinstance(found, ProducerOpened):
            return found
        return TransactionalProducer(producer.transactional_id, found.producer_id, found.epoch)

    def stage(self, producer: TransactionalProducer, offset: int, generation: int = -1) -> Any:
        return self.apply(StageOffsets(producer, "g", "", generation, offsets(offset)))

    def committed(self) -> int | None:
        found = self.replica.machine.groups.offset_of("g", FIRST, 0)
        return None if found is None else found.offset

    def stable_offset(self) -> int:
        return self.replica.machine.stable_offset(self.replica.partition("t"))

    def visible(self) -> list[tuple[int, bytes | None]]:
        """Return the records of the first partition as a reader of committed records gets them."""
        log = self.replica.partition("t").log
        end = self.stable_offset()
        found = []
        offset = log.start_offset
        while offset < end:
            batches = log.read(offset, 300)
            aborted = Aborted(self.table.partitions.aborted(FIRST), offset, batches[-1].next_offset)
            while aborted.unread:
                at = aborted.unread.pop()
                aborted.add(spilled_ranges(log.read(at, 1)[0], at))
            for batch in committed_batches(batches, aborted, end):
                found += [(r.offset, r.value) for r in records_of(batch) if r.offset >= offset]
                offset = batch.next_offset
        return found

    def restart(self) -> None:
        before = self.replica.state()
        self.replica.checkpoint()
        self.replica = self.replica.after_crash(Random(0))
        assert self.replica.state() == before


def offsets(offset: int) -> tuple[CommittedOffset, ...]:
    return (CommittedOffset(FIRST, 0, offset),)


def limited(monkeypatch: pytest.MonkeyPatch, **limits: int) -> State:
    small = replace(LIMITS, **limits)
    monkeypatch.setattr(table.TransactionTable.__init__, "__defaults__", (small,))
    return State()


# --- Fencing ---


def test_new_instance_aborts_and_fences() -> None:
    state = State()
    zombie = state.begun("a")
    state.write(zombie)
    state.stage(zombie, 1)
    successor = state.begun("a")
    assert (zombie.epoch, successor) == (0, zombie._replace(epoch=1))
    assert (state.stable_offset(), state.visible(), state.committed()) == (1, [], None)
    # The successor has no window in the second partition.
    assert isinstance(state.write(zombie, SECOND), ProducerFenced)
    assert isinstance(state.apply(EndTransaction(zombie, True)), ProducerFenced)
    assert isinstance(state.reopen(zombie), ProducerFenced)


def test_repeated_opening_gets_the_same_epoch() -> None:
    state = State()
    first = state.open("a")
    assert state.reopen(first) == state.reopen(first) == ProducerOpened(first.producer_id, 1)
    state.open("a")
    assert isinstance(state.reopen(first), ProducerFenced)


def test_last_epoch_leads_to_a_new_producer_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "EPOCH_MAX", 1)
    state = State()
    state.open("a")
    last = state.begun("a")
    state.write(last)
    opened = state.reopen(last)
    assert opened == state.reopen(last) == ProducerOpened(102, 0)
    assert (len(state.table), state.stable_offset(), state.visible()) == (1, 1, [])
    assert isinstance(state.write(last), TransactionNotFound)


def test_append_needs_an_open_transaction_and_its_flag() -> None:
    state = State()
    producer = state.open("a")
    append = state.batch(producer, FIRST, b"value")
    assert isinstance(state.apply(append), TransactionStateInvalid)
    state.apply(BeginTransaction(producer))
    plain = structs.replace(append, producer=ProducerStamp(producer.producer_id, 0, 0, True))
    assert isinstance(state.apply(plain), TransactionStateInvalid)
    assert [state.apply(append).duplicate for _ in range(2)] == [False, True]


@pytest.mark.parametrize(("name", "timeout_ms"), [("", 1), ("a\n", 1), ("é" * 257, 1), ("a", 0)])
def test_invalid_opening_is_refused(name: str, timeout_ms: int) -> None:
    command = OpenTransactionalProducer(TransactionalProducer(name), timeout_ms, 7)
    assert isinstance(State().apply(command), InvalidRequest)


# --- Outcomes ---


@pytest.mark.parametrize("is_commit", [True, False])
def test_outcome_outlives_a_restart(is_commit: bool) -> None:
    state = State()
    producer = state.begun("a")
    assert state.apply(EndTransaction(producer, is_commit)) == DONE
    state.restart()
    assert state.apply(EndTransaction(producer, is_commit)) == DONE
    assert isinstance(state.apply(EndTransaction(producer, not is_commit)), TransactionStateInvalid)


def test_late_timeout_spares_the_next_transaction() -> None:
    state = State()
    producer = state.begun("a")
    state.replica.apply(EndTransaction(producer, True), BeginTransaction(producer))
    assert isinstance(state.apply(EndTransaction(producer, False, 1)), TransactionStateInvalid)
    assert state.apply(EndTransaction(producer, False, 2)) == DONE
    assert isinstance(state.apply(BeginTransaction(producer)), ProducerFenced)


def test_transaction_outlives_a_trim_and_a_deletion() -> None:
    state = State()
    producer = state.begun("a")
    other = state.begun("b")
    for each in (other, producer, producer):
        state.write(each)
    state.stage(producer, 1)
    state.replica.apply(EndTransaction(other, False), TrimTopic(FIRST, 2))
    assert (state.stable_offset(), state.table.partitions.aborted_count) == (2, 0)
    state.apply(DeleteTopic(FIRST))
    assert state.apply(EndTransaction(producer, True)) == DONE
    assert [len(rows) for rows in state.table.capture()] == [2, 0, 0, 0, 0]


def test_numbered_end_spares_the_next_transaction() -> None:
    state = State()
    producer = state.begun("a")
    end = EndTransaction(producer, True, number=1)
    assert state.apply(end) == state.apply(end) == DONE
    assert state.apply(BeginTransaction(producer)) == TransactionBegun(2)
    assert isinstance(state.apply(end), TransactionStateInvalid)
    assert state.table.open_count == 1


# --- Participants ---


@pytest.mark.parametrize("write", [State.write, State.join])
def test_late_write_needs_its_partition_in_the_next_transaction(write: Any) -> None:
    state = State()
    producer = state.open("a")
    state.apply(BeginTransaction(producer, (Participant("t", 0), Participant("g"))))
    state.apply(EndTransaction(producer, False))
    assert isinstance(write(state, producer, SECOND), TransactionStateInvalid)
    state.apply(BeginTransaction(producer, (Participant("t", 1),)))
    state.restart()
    assert isinstance(write(state, producer, FIRST), TransactionStateInvalid)
    late = StageOffsets(producer, "g", "", -1, offsets(1), may_join=write is State.join)
    assert isinstance(state.apply(late), TransactionStateInvalid)
    state.apply(BeginTransaction(producer, (Participant("g"),)))
    assert state.apply(late) == DONE


def test_transaction_without_a_list_accepts_everything() -> None:
    state = State()
    producer = state.begun("a")
    state.apply(BeginTransaction(producer, (Participant("t", 1),)))
    state.restart()
    assert (state.write(producer).base_offset, state.stage(producer, 1)) == (0, DONE)
    assert not state.table.participants.capture()


def test_added_partition_outlives_its_topic() -> None:
    state = State()
    producer = state.open("a")
    state.replica.apply(BeginTransaction(producer, (Participant("t", 0),)), DeleteTopic(FIRST))
    created = state.apply(CreateTopic("t", SegmentLimits()))
    assert isinstance(state.write(producer, created.topic_id), AppendResult)


def test_participants_have_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    state = limited(monkeypatch, participant_count_max=1)
    first, second = (BeginTransaction(state.open(name), (Participant("g"),)) for name in "ab")
    assert state.apply(first) == state.apply(first) == TransactionBegun(1)
    assert isinstance(state.apply(second), Overloaded)
    state.apply(EndTransaction(first.producer, True))
    too_long = replace(second, added=(Participant("g" * 256),))
    assert isinstance(state.apply(too_long), InvalidRequest)
    assert state.apply(second) == TransactionBegun(1)


# --- An epoch for each transaction ---


@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("is_commit", [False, True])
def test_end_begins_an_epoch_once(
    is_commit: bool, is_last: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "EPOCH_MAX", 0 if is_last else 9)
    state = State()
    old = state.open("a")
    state.join(old)
    assert state.apply(StageOffsets(old, "g", "", -1, offsets(1), may_join=True)) == DONE
    new = state.end_epoch(old, is_commit)
    assert new == (old._replace(producer_id=101) if is_last else old._replace(epoch=1))
    assert (len(state.visible()), state.committed()) == ((1, 1) if is_commit else (0, None))
    state.restart()
    assert state.end_epoch(old, is_commit) == new
    assert isinstance(state.end_epoch(old, not is_commit), TransactionStateInvalid)
    assert isinstance(state.join(old, SECOND), ProducerFenced | TransactionNotFound)
    assert isinstance(state.join(new), AppendResult)
    assert isinstance(state.end_epoch(old, is_commit), ProducerFenced)
    assert (len(state.table), state.table.open_count) == (1, 1)


def test_abort_of_nothing_fences_the_first_write() -> None:
    state = State()
    producer = state.open("a")
    assert isinstance(state.end_epoch(producer, True), TransactionStateInvalid)
    assert state.end_epoch(producer, False).epoch == 1
    assert isinstance(state.join(producer), ProducerFenced)


@pytest.mark.parametrize("has_successor", [False, True])
def test_producer_goes_on_after_a_timeout_unless_replaced(has_successor: bool) -> None:
    state = State()
    old = state.open("a")
    state.join(old)
    new = state.end_epoch(old, False, forced=1)
    assert isinstance(state.end_epoch(old, False, forced=1), ProducerFenced)
    assert isinstance(state.end_epoch(old, True), TransactionStateInvalid)
    if has_successor:
        state.open("a")
        assert isinstance(state.end_epoch(old, False), ProducerFenced)
    else:
        assert state.end_epoch(old, False) == new
        assert state.reopen(old) == ProducerOpened(new.producer_id, new.epoch)


def test_operator_fences_for_good() -> None:
    state = State()
    producer = state.end_epoch(state.open("a"), False)
    state.join(producer)
    assert state.apply(EndTransaction(producer, False, 1)) == DONE
    assert isinstance(state.end_epoch(producer, False), ProducerFenced)


# --- Staged offsets ---


def test_offsets_appear_with_the_commit() -> None:
    state = State()
    producer = state.begun("a")
    state.stage(producer, 1)
    state.stage(producer, 2)
    state.restart()
    assert (state.committed(), list(state.table.staged.partitions_of("g"))) == (None, [(FIRST, 0)])
    state.apply(EndTransaction(producer, True))
    assert (state.committed(), list(state.table.staged.partitions_of("g"))) == (2, [])


@pytest.mark.parametrize(
    ("later", "expected"),
    [(CommitOffsets("g", "", -1, offsets(9)), 9), (DeleteOffsets("g"), None)],
)
def test_later_change_supersedes_staged_offset(later: Command, expected: int | None) -> None:
    state = State()
    producer = state.begun("a")
    state.apply(CommitOffsets("g", "", -1, offsets(1)))
    state.stage(producer, 5)
    state.replica.apply(later, EndTransaction(producer, True))
    assert state.committed() == expected


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_offset_staged_last_wins(order: str) -> None:
    state = State()
    producers = {name: state.begun(name) for name in "ab"}
    state.stage(producers["b"], 5)
    state.stage(producers["a"], 7)
    state.restart()
    state.replica.apply(*(EndTransaction(producers[name], True) for name in order))
    assert state.committed() == 7


def test_staging_checks_a_member_only_if_it_is_named() -> None:
    state = State()
    member = StoredMember("m", "", "", "", 1, 1, b"", b"")
    state.apply(StoreGroup(StoredGroup("g", 1, members=(member,))))
    producer = state.begun("a")
    assert isinstance(state.stage(producer, 1, generation=1), GroupMemberUnknown)
    assert state.stage(producer, 1) == DONE


# --- Limits ---


def test_full_table_evicts_the_oldest_idle_id(monkeypatch: pytest.MonkeyPatch) -> None:
    state = limited(monkeypatch, id_count_max=3, open_count_max=1)
    state.begun("open")
    evicted = state.open("old")
    newer = state.open("newer")
    assert isinstance(state.apply(BeginTransaction(newer)), Overloaded)
    assert isinstance(state.join(newer), Overloaded)
    state.open("newest")
    assert {row.transactional_id for row in state.table.rows()} == {"open", "newer", "newest"}
    assert isinstance(state.apply(BeginTransaction(evicted)), TransactionNotFound)


def test_idle_ids_expire() -> None:
    state = State()
    state.begun("open")
    state.open("old")
    state.open("new", timestamp_ms=1)
    state.apply(ExpireTransactionalIds(), LIMITS.idle_ms_max + 1)
    assert {row.transactional_id for row in state.table.rows()} == {"open", "new"}


@pytest.mark.parametrize("limit", [{"staged_count_max": 1}, {"staged_size_max": 50}])
def test_full_tables_refuse_all_but_the_end(
    monkeypatch: pytest.MonkeyPatch, limit: dict[str, int]
) -> None:
    state = limited(monkeypatch, open_range_count_max=1, aborted_count_max=1, **limit)
    first = state.begun("a")
    second = state.begun("b")
    assert all(isinstance(state.write(first), AppendResult) for _ in range(2))
    assert isinstance(state.write(first, SECOND), Overloaded)
    assert state.stage(first, 1) == DONE
    assert isinstance(state.stage(second, 1), Overloaded)
    assert state.apply(EndTransaction(first, False)) == DONE
    assert state.stage(second, 1) == state.apply(EndTransaction(second, True)) == DONE
    assert isinstance(state.apply(BeginTransaction(first)), Overloaded)


@pytest.mark.parametrize("section", TRANSACTION_SECTIONS)
def test_malformed_row_stops_the_start(section: int) -> None:
    replica = State().replica
    image = replace(replica.checkpoint(), sections={section: [bytes(9)]})
    with pytest.raises(CorruptCheckpoint, match="transactions"):
        StateMachine.open(replica.disk, TOPICS, image, journal_first_index=1)


# --- Readers ---


@pytest.mark.seeds(8)
def test_readers_see_what_a_list_says(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Producers share stored batches, while spills, trims and restarts move the aborted ranges."""
    random = Random(seed)
    limits = random.choice(({"spill_count": 2}, {"aborted_count_target": 4}))
    state = limited(monkeypatch, **limits)
    producers = [state.open(name) for name in "abc"]
    pending: dict[TransactionalProducer, list[tuple[int, bytes]]] = {each: [] for each in producers}
    committed: list[tuple[int, bytes]] = []
    spill_count = 0
    for step in range(100):
        writers = random.sample(producers, 2)
        values = [b"%d" % step] * random.randint(1, 3)
        state.replica.apply(*map(BeginTransaction, writers))
        results = state.replica.apply(*(state.batch(each, FIRST, *values) for each in writers))
        for writer, result in zip(writers, results, strict=True):
            assert isinstance(result, AppendResult)
            pending[writer] += enumerate(values, result.base_offset)
        ending = random.choice(writers)
        is_commit = random.random() < 0.3
        state.apply(EndTransaction(ending, is_commit))
        committed += pending[ending] if is_commit else ()
        pending[ending] = []
        spills = list(state.table.partitions.due_spills())
        log = state.replica.partition("t").log
        if random.random() < 0.02:
            state.apply(TrimTopic(FIRST, random.randint(0, log.next_offset)))
        spill_count += sum(state.apply(spill) == DONE for spill in spills)
        assert state.table.partitions.aborted_count <= 6
        if step % 25 == 24:
            state.restart()
            end = min((each[0][0] for each in pending.values() if each), default=log.next_offset)
            assert state.stable_offset() == max(end, log.start_offset)
            assert state.visible() == sorted(r for r in committed if log.start_offset <= r[0] < end)
    assert spill_count > 10

"""Applying entries gives the same result on every node and after a restart, and never raises."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.client.transport.attempts import RETRIED
from distlog.errors import (
    DistlogError,
    EntryCorrupt,
    EntryUnknown,
    InvalidRequest,
    OffsetMismatch,
    OffsetOutOfRange,
    OutOfSequence,
    ProducerUnknown,
    RecordTooLarge,
    TopicExists,
    TopicNotFound,
)
from distlog.records.block import Block
from distlog.state.commands import (
    Append,
    Command,
    ConfigureTopic,
    CreateTopic,
    DeleteTopic,
    Entry,
    OpenProducer,
    ProducerStamp,
    TrimTopic,
    encode_entry,
)
from distlog.state.kafka_producers import new_producer_id
from distlog.state.kinds.appends import BATCH_SIZE_MAX, RECORD_SIZE_MAX
from distlog.state.machine import StateMachine
from distlog.state.results import (
    AppendResult,
    Done,
    ProducerOpened,
    TopicConfigured,
    TopicCreated,
    TopicTrimmed,
)
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.log import StoredBatch
from distlog.storage.retention import KEEP_ALL, Retention
from distlog.storage.segment_files import SegmentLimits
from tests.support.entries import append, blocks, comparable
from tests.support.kafka_batches import kafka_batch
from tests.support.sample import examples
from tests.support.simulated_disk import SimulatedDisk
from tests.support.states import NO_OP, TOPICS, Replica, files, logs_on_disk

SMALL = SegmentLimits(4096, 16)


def batches(replica: Replica, name: str = "default") -> list[StoredBatch]:
    topic = replica.machine.topic_by_name(name)
    assert topic is not None
    return topic.partitions[0].log.read(topic.partitions[0].log.start_offset, 1 << 30)


# --- Appends with an expected offset --------------------------------------------------------------


def test_first_of_equal_expected_offsets_wins() -> None:
    replica = Replica()
    first, second, third, other = replica.apply(
        append(b"a", b"b", expected=0),
        append(b"c", expected=0),
        append(b"d", expected=2),
        append(b"e", expected=9),
    )
    assert (first, third) == (AppendResult(0, 2, False), AppendResult(2, 1, False))
    assert (str(second), str(other)) == (str(OffsetMismatch(0, 2)), str(OffsetMismatch(9, 3)))
    assert [batch.next_offset for batch in batches(replica)] == [3]


def test_conditional_retry_returns_first_result() -> None:
    replica = Replica()
    (opened,) = replica.apply(OpenProducer(0))
    assert isinstance(opened, ProducerOpened)
    stamp = ProducerStamp(opened.producer_id, opened.epoch, 0)
    written = append(b"a", stamp=stamp, expected=0)
    assert replica.apply(written, append(b"b"), written) == [
        AppendResult(0, 1, False),
        AppendResult(1, 1, False),
        AppendResult(0, 1, True),
    ]
    # A refused append uses up no sequence.
    next_stamp = ProducerStamp(opened.producer_id, opened.epoch, 1)
    (refused,) = replica.apply(append(b"c", stamp=next_stamp, expected=1))
    assert isinstance(refused, OffsetMismatch)
    assert replica.apply(append(b"c", stamp=next_stamp, expected=2)) == [AppendResult(2, 1, False)]


def test_leader_refuses_only_impossible_offsets() -> None:
    replica = Replica()
    replica.apply(append(b"a"))
    assert isinstance(replica.machine.check(append(b"x", expected=0)), OffsetMismatch)
    # Other appends may be in flight.
    assert replica.machine.check(append(b"x", expected=5)) is None


# --- Topics ---------------------------------------------------------------------------------------


def test_fresh_state_has_empty_default_topic() -> None:
    replica = Replica()
    (topic,) = replica.machine.topics()
    assert (topic.topic_id, topic.name, topic.partitions[0].log.next_offset) == (1, "default", 0)
    assert (replica.machine.last_applied_index, replica.machine.last_applied_term) == (1, 0)
    assert logs_on_disk(replica) == ["00000000000000000001"]


def test_topic_id_is_index_of_creating_entry() -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    assert replica.apply(CreateTopic("orders", SMALL)) == [TopicCreated(3)]
    assert replica.apply(append(b"y", partition_id=3)) == [AppendResult(0, 1, False)]
    assert replica.records("orders") == [b"y"]
    assert replica.records() == [b"x"]


def test_topics_of_one_entry_get_distinct_ids() -> None:
    replica = Replica()
    results = replica.apply(CreateTopic("a", SMALL), CreateTopic("b", SMALL))
    assert results == [TopicCreated(2), TopicCreated(2 + (1 << 48))]
    assert logs_on_disk(replica)[1:] == ["00000000000000000002", "00000281474976710658"]


def test_recreated_topic_is_new_and_empty() -> None:
    replica = Replica()
    replica.apply(CreateTopic("orders", SMALL))
    replica.apply(append(b"old", partition_id=2))
    assert replica.apply(DeleteTopic(2)) == [Done()]
    assert replica.machine.topic_by_name("orders") is None
    assert replica.apply(CreateTopic("orders", SMALL)) == [TopicCreated(5)]
    (refused,) = replica.apply(append(b"late", partition_id=2))
    assert isinstance(refused, TopicNotFound)
    assert replica.records("orders") == []


@pytest.mark.parametrize("name", ["a", "A.b_c-9", "x" * 249, "...", "default2"])
def test_legal_topic_name_is_accepted(name: str) -> None:
    assert Replica().machine.check(CreateTopic(name, SMALL)) is None


@pytest.mark.parametrize(
    "name", ["", ".", "..", "x" * 250, "a b", "a/b", "ä", "a\n", "\x00", "a" * 70_000]
)
def test_illegal_topic_names_are_refused(name: str) -> None:
    replica = Replica()
    (refused,) = replica.apply(CreateTopic(name, SMALL))
    assert isinstance(refused, InvalidRequest)
    assert refused.field == "topic"
    assert len(replica.machine.topics()) == 1


@pytest.mark.parametrize(
    ("limits", "field"),
    [
        (SegmentLimits(4095, 16), "segment_size_max"),
        (SegmentLimits((1 << 30) + 1, 16), "segment_size_max"),
        (SegmentLimits(4096, 15), "segment_record_count_max"),
        (SegmentLimits(4096, (16 << 20) + 1), "segment_record_count_max"),
    ],
)
def test_unreasonable_segment_limits_are_refused(limits: SegmentLimits, field: str) -> None:
    (refused,) = Replica().apply(CreateTopic("orders", limits))
    assert isinstance(refused, InvalidRequest)
    assert refused.field == field


def test_duplicate_topic_name_is_refused() -> None:
    (refused,) = Replica().apply(CreateTopic("default", SMALL))
    assert isinstance(refused, TopicExists)


def test_the_number_of_topics_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distlog.state.kinds.topics.PARTITION_COUNT_MAX", 2)
    created, refused = Replica().apply(CreateTopic("a", SMALL), CreateTopic("b", SMALL))
    assert isinstance(created, TopicCreated)
    assert isinstance(refused, InvalidRequest)
    assert not isinstance(refused, RETRIED), "only a deletion makes room"


def test_the_default_topic_always_exists() -> None:
    (refused,) = Replica().apply(DeleteTopic(1))
    assert isinstance(refused, InvalidRequest)


@pytest.mark.parametrize(
    "command",
    [append(b"x", partition_id=9), TrimTopic(9, 0), DeleteTopic(9), ConfigureTopic(9, 1, 1)],
)
def test_unknown_topic_is_refused(command: Command) -> None:
    (refused,) = Replica().apply(command)
    assert isinstance(refused, TopicNotFound)


# --- Retention ------------------------------------------------------------------------------------


def retention_of(replica: Replica, name: str = "default") -> Retention:
    topic = replica.machine.topic_by_name(name)
    assert topic is not None
    return topic.retention


def test_topic_keeps_everything_by_default() -> None:
    replica = Replica()
    replica.apply(CreateTopic("some", SMALL), CreateTopic("few", SMALL, Retention(100, 200)))
    assert retention_of(replica) == retention_of(replica, "some") == KEEP_ALL
    assert retention_of(replica, "few") == Retention(100, 200)


def test_configure_changes_only_given_fields() -> None:
    replica = Replica()
    configured = [
        replica.apply(ConfigureTopic(1, size, age_ms))
        for size, age_ms in ((5, None), (None, 7), (6, 8), (0, None), (None, 0))
    ]
    expected = [(5, 0), (5, 7), (6, 8), (0, 8), (0, 0)]
    assert configured == [[TopicConfigured(Retention(*each))] for each in expected]


def test_retention_survives_checkpoint_and_restart() -> None:
    replica = Replica()
    replica.apply(CreateTopic("few", SMALL, Retention(100, 200)), ConfigureTopic(1, 5, None))
    replica.checkpoint()
    replica.apply(ConfigureTopic(1, None, 7))
    for restarted in (replica.after_kill(), replica.after_crash(Random(1))):
        assert retention_of(restarted) == Retention(5, 7)
        assert retention_of(restarted, "few") == Retention(100, 200)
        assert restarted.state() == replica.state()


def test_configure_trims_nothing() -> None:
    replica = Replica()
    replica.apply(append(b"x"), ConfigureTopic(1, 1, 1), append(b"y"))
    assert replica.records() == [b"x", b"y"]


@pytest.mark.parametrize(
    ("command", "field"),
    [
        (ConfigureTopic(1, None, None), "retention"),
        (ConfigureTopic(1, (1 << 62) + 1, None), "retention_size"),
        (ConfigureTopic(1, None, (1 << 62) + 1), "retention_age_ms"),
        (CreateTopic("few", SMALL, Retention(size=1 << 63)), "retention_size"),
        (CreateTopic("few", SMALL, Retention(age_ms=1 << 63)), "retention_age_ms"),
    ],
)
def test_invalid_retention_is_refused(command: Command, field: str) -> None:
    replica = Replica()
    (refused,) = replica.apply(command)
    assert isinstance(refused, InvalidRequest)
    assert refused.field == field
    assert retention_of(replica) == KEEP_ALL


# --- Trim -----------------------------------------------------------------------------------------


def test_trim_only_moves_start_forward() -> None:
    replica = Replica()
    replica.apply(append(b"a", b"b", b"c"))
    assert replica.apply(TrimTopic(1, 2)) == [TopicTrimmed(2)]
    assert replica.apply(TrimTopic(1, 1)) == [TopicTrimmed(2)]
    assert replica.records() == [b"c"]
    assert replica.apply(TrimTopic(1, 3)) == [TopicTrimmed(3)]
    assert replica.records() == []


def test_a_trim_beyond_the_end_is_refused() -> None:
    (refused,) = Replica().apply(TrimTopic(1, 1))
    assert isinstance(refused, OffsetOutOfRange)
    assert (refused.offset, refused.start_offset, refused.high_watermark) == (1, 0, 0)


def test_trim_sees_earlier_appends_of_its_entry() -> None:
    replica = Replica()
    results = replica.apply(append(b"a", b"b"), TrimTopic(1, 2), append(b"c"))
    assert results[1] == TopicTrimmed(2)
    assert replica.records() == [b"c"]


# --- Appends and batches --------------------------------------------------------------------------


def test_appends_to_one_topic_merge_into_one_batch() -> None:
    replica = Replica()
    replica.apply(CreateTopic("orders", SMALL))
    results = replica.apply(
        append(b"a", b"b"), append(b"x", partition_id=2), append(b"c"), timestamp_ms=1234, term=7
    )
    assert results == [
        AppendResult(0, 2, False),
        AppendResult(0, 1, False),
        AppendResult(2, 1, False),
    ]
    (batch,) = batches(replica)
    assert (batch.record_count, batch.timestamp_ms, batch.raft_index, batch.term) == (3, 1234, 3, 7)
    assert list(batch.records()) == [b"a", b"b", b"c"]


def test_a_batch_holds_records_of_one_kind() -> None:
    replica = Replica()
    replica.apply(append(b"a"), append(b"b", attributes=1), append(b"c", attributes=1))
    found = [(batch.attributes, batch.record_count) for batch in batches(replica)]
    assert found == [(0, 1), (1, 2)]


def test_merged_batch_obeys_size_limit() -> None:
    replica = Replica()
    half = append(bytes(BATCH_SIZE_MAX // 2 - 8))
    replica.apply(half, half, half, append(b"x"))
    assert [batch.record_count for batch in batches(replica)] == [2, 2]
    assert batches(replica)[0].frames.__len__() == BATCH_SIZE_MAX


def test_other_command_ends_batch() -> None:
    replica = Replica()
    replica.apply(append(b"a"), OpenProducer(0), append(b"b"))
    assert [batch.record_count for batch in batches(replica)] == [1, 1]


def test_refused_and_retried_appends_leave_no_gap() -> None:
    replica = Replica()
    (opened,) = replica.apply(OpenProducer(0))
    assert isinstance(opened, ProducerOpened)
    first = append(b"a", stamp=ProducerStamp(opened.producer_id, 0, 0))
    gap = append(b"c", stamp=ProducerStamp(opened.producer_id, 0, 2))
    results = replica.apply(append(b"x"), first, gap, first, append(b"y"))
    assert results[0] == AppendResult(0, 1, False)
    assert results[1] == AppendResult(1, 1, False)
    assert isinstance(results[2], OutOfSequence)
    assert results[3] == AppendResult(1, 1, True)
    assert results[4] == AppendResult(2, 1, False)
    assert replica.records() == [b"x", b"a", b"y"]
    assert len(batches(replica)) == 1


def test_timestamps_never_decrease_in_topic() -> None:
    replica = Replica()
    for timestamp_ms in (50, 20, -7, 60):
        replica.apply(append(b"x"), timestamp_ms=timestamp_ms)
    assert [batch.timestamp_ms for batch in batches(replica)] == [50, 50, 50, 60]


def test_record_size_limit_is_exact() -> None:
    replica = Replica()
    assert replica.machine.check(append(bytes(RECORD_SIZE_MAX))) is None
    refused = replica.machine.check(append(b"", bytes(RECORD_SIZE_MAX + 1)))
    assert isinstance(refused, RecordTooLarge)
    assert (refused.size, refused.size_max) == (RECORD_SIZE_MAX + 1, RECORD_SIZE_MAX)
    many = append(*[bytes(RECORD_SIZE_MAX // 2)] * 3)
    assert replica.machine.check(many) is None


def test_unknown_attributes_are_not_proposed() -> None:
    block = Block.from_records([b"x"], attributes=4)
    assert isinstance(Replica().machine.check(Append(1, block)), InvalidRequest)


# --- Producers ------------------------------------------------------------------------------------


def test_producer_id_derives_from_entry_and_place() -> None:
    replica = Replica()
    results = replica.apply(OpenProducer(0), append(b"x"), OpenProducer(0))
    assert results[0] == ProducerOpened(2 << 16, 0)
    assert results[2] == ProducerOpened(2 << 16 | 2, 0)
    assert replica.apply(OpenProducer(2 << 16)) == [ProducerOpened(2 << 16, 1)]


def test_retry_in_later_entry_returns_first_offset() -> None:
    replica = Replica()
    replica.apply(OpenProducer(0))
    command = append(b"a", b"b", stamp=ProducerStamp(2 << 16, 0, 0))
    replica.apply(append(b"x"))
    assert replica.apply(command) == [AppendResult(1, 2, False)]
    assert replica.apply(command) == [AppendResult(1, 2, True)]
    assert replica.records() == [b"x", b"a", b"b"]


def test_unknown_producer_appends_nothing() -> None:
    replica = Replica()
    (refused,) = replica.apply(append(b"a", stamp=ProducerStamp(99, 0, 0)))
    assert isinstance(refused, ProducerUnknown)
    assert replica.records() == []


def test_producer_expires_by_entry_time() -> None:
    day_ms = 24 * 3600 * 1000
    replica = Replica()
    replica.apply(OpenProducer(0), timestamp_ms=day_ms)
    replica.apply(append(b"x"), timestamp_ms=8 * day_ms)
    command = append(b"a", stamp=ProducerStamp(2 << 16, 0, 0))
    assert replica.machine.check(command) is None
    replica.apply(append(b"x"), timestamp_ms=8 * day_ms + 1)
    replica.checkpoint()
    # A leader whose clock is behind does not revive the producer.
    (refused,) = replica.after_kill().apply(command, timestamp_ms=0)
    assert isinstance(refused, ProducerUnknown)


# --- Kafka producers ------------------------------------------------------------------------------


KAFKA_ID = new_producer_id(Random(1))


def kafka(sequence: int, *records: bytes, partition_id: int = 1) -> Append:
    stamp = ProducerStamp(KAFKA_ID, 0, sequence, is_kafka=True)
    return append(*records, partition_id=partition_id, stamp=stamp)


def test_kafka_producer_is_stateless_until_write() -> None:
    replica = Replica()
    assert replica.apply(OpenProducer(KAFKA_ID, is_kafka=True)) == [ProducerOpened(KAFKA_ID, 0)]
    assert replica.capture().producer_rows == []


def test_id_outside_kafka_range_is_refused() -> None:
    (refused,) = Replica().apply(OpenProducer(1 << 63, is_kafka=True))
    assert isinstance(refused, InvalidRequest)


@pytest.mark.parametrize("with_checkpoint", [False, True])
def test_kafka_retry_is_recognized_after_crash(with_checkpoint: bool) -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    assert replica.apply(kafka(0, b"a", b"b"), kafka(2, b"c")) == [
        AppendResult(1, 2, False),
        AppendResult(3, 1, False),
    ]
    if with_checkpoint:
        replica.checkpoint()
    replica = replica.after_crash(Random(1))
    assert replica.apply(kafka(0, b"a", b"b"), kafka(2, b"c")) == [
        AppendResult(1, 2, True),
        AppendResult(3, 1, True),
    ]
    assert replica.records() == [b"x", b"a", b"b", b"c"]


def test_batches_of_kafka_producers_are_merged() -> None:
    block = Block.from_kafka(kafka_batch([b"x", b"y"]))
    stamps = [ProducerStamp(KAFKA_ID + each, 0, 0, is_kafka=True) for each in range(100)]
    replica = Replica()
    results = replica.apply(*(Append(1, block, stamp) for stamp in stamps))
    assert results == [AppendResult(2 * each, 2, False) for each in range(100)]
    (stored,) = batches(replica)
    assert (stored.base_offset, stored.record_count) == (0, 200)
    assert len(list(stored.records())) == 100


def test_recreated_topic_forgets_kafka_producer() -> None:
    replica = Replica()
    replica.apply(CreateTopic("a", SMALL))
    replica.apply(kafka(0, b"x", partition_id=2))
    replica.apply(DeleteTopic(2), CreateTopic("a", SMALL))
    (refused,) = replica.apply(kafka(1, b"y", partition_id=4))
    assert isinstance(refused, ProducerUnknown)
    assert replica.apply(kafka(0, b"y", partition_id=4)) == [AppendResult(0, 1, False)]


# --- No-ops and invalid entries -------------------------------------------------------------------


def test_no_op_only_advances_last_applied() -> None:
    replica = Replica()
    assert replica.machine.apply_payload(2, 5, b"\x01") == []
    assert (replica.machine.last_applied_index, replica.machine.last_applied_term) == (2, 5)


@pytest.mark.parametrize(
    ("payload", "error"),
    [
        (b"", EntryCorrupt),
        (b"\x02" + bytes(20), EntryUnknown),
        (b"\x01" + bytes(20), EntryUnknown),
        (encode_entry([append(b"a"), append(b"b")], 0)[:-1], EntryCorrupt),
    ],
)
def test_unreadable_entry_is_not_partly_applied(payload: bytes, error: type[DistlogError]) -> None:
    replica = Replica()
    with pytest.raises(error):
        replica.machine.apply_payload(2, 1, payload)
    assert replica.machine.last_applied_index == 1
    assert replica.records() == []


def test_entries_are_applied_in_order_and_once() -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    again = replica.journal[-1]
    with pytest.raises(AssertionError):
        replica.machine.apply_payload(*_call(again))
    with pytest.raises(AssertionError):
        replica.machine.apply_payload(9, 1, NO_OP.payload)
    assert replica.records() == [b"x"]


def _call(entry: JournalEntry) -> tuple[int, int, bytes]:
    return entry.raft_index, entry.term, entry.payload


# --- Determinism ----------------------------------------------------------------------------------

TOPIC_IDS = st.sampled_from([0, 1, 2, 3, 4, 5, 2 + (1 << 48), (1 << 64) - 1])
PRODUCER_IDS = st.sampled_from([0, 2 << 16, 3 << 16, 3 << 16 | 1, (1 << 64) - 1])
NAMES = st.sampled_from(["a", "b", "default", "", "no good"])
STAMPS = st.builds(ProducerStamp, PRODUCER_IDS, st.integers(0, 2), st.integers(0, 3), st.booleans())
LARGE = Block.from_records([bytes(3000)])
RETENTIONS = st.sampled_from([None, 0, 1, 1 << 62, (1 << 62) + 1])
COMMANDS: st.SearchStrategy[Command] = st.one_of(
    st.builds(Append, TOPIC_IDS, blocks() | st.just(LARGE), st.none() | STAMPS),
    st.builds(
        CreateTopic,
        NAMES,
        st.sampled_from([SMALL, SMALL, SegmentLimits(1, 1)]),
        st.sampled_from([KEEP_ALL, Retention(1, 2), Retention(0, 1 << 63)]),
    ),
    st.builds(ConfigureTopic, TOPIC_IDS, RETENTIONS, RETENTIONS),
    st.builds(TrimTopic, TOPIC_IDS, st.integers(0, 12)),
    st.builds(DeleteTopic, TOPIC_IDS),
    st.builds(OpenProducer, PRODUCER_IDS, st.booleans()),
)
DAYS = st.integers(-9, 9).map(lambda days: days * 24 * 3600 * 1000)
ENTRIES = st.lists(
    st.tuples(st.lists(COMMANDS, min_size=1, max_size=6), DAYS), min_size=1, max_size=10
)
Entries = list[tuple[list[Command], int]]


def applied(entries: Entries) -> Replica:
    replica = Replica()
    for commands, timestamp_ms in entries:
        results = replica.apply(*commands, timestamp_ms=timestamp_ms)
        assert len(results) == len(commands)
    return replica


@settings(max_examples=examples(60))
@given(ENTRIES)
def test_same_entries_give_same_bytes(entries: Entries) -> None:
    some = applied(entries)
    other = applied(entries)
    assert some.state() == other.state()
    assert files(some) == files(other)


@settings(max_examples=examples(60))
@given(ENTRIES)
def test_encoding_does_not_change_effect(entries: Entries) -> None:
    encoded = Replica()
    direct = StateMachine.open(SimulatedDisk(), TOPICS, None, journal_first_index=0)
    for commands, timestamp_ms in entries:
        results = encoded.apply(*commands, timestamp_ms=timestamp_ms)
        index = len(encoded.journal)
        entry = Entry(timestamp_ms, tuple(commands))
        assert comparable(direct.apply(index, 1, entry)) == comparable(results)


@settings(max_examples=examples(60))
@given(ENTRIES, st.sets(st.integers(0, 9), max_size=3), st.sets(st.integers(0, 9)), st.integers())
def test_restart_does_not_change_state(
    entries: Entries, checkpoints: set[int], restarts: set[int], seed: int
) -> None:
    replica = Replica()
    steady = Replica()
    random = Random(seed)
    for number, (commands, timestamp_ms) in enumerate(entries):
        results = replica.apply(*commands, timestamp_ms=timestamp_ms)
        expected = steady.apply(*commands, timestamp_ms=timestamp_ms)
        assert comparable(results) == comparable(expected)
        if number in checkpoints:
            replica.checkpoint()
        if number in restarts:
            crashed = random.random() < 0.7
            replica = replica.after_crash(random) if crashed else replica.after_kill()
    assert replica.state() == steady.state()
    for topic in steady.machine.topics():
        assert replica.records(topic.name) == steady.records(topic.name)

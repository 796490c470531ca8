"""Admission of proposals while others are in flight."""

from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from distlog.cluster.replica.proposals import Admission
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    OffsetOutOfRange,
    OutOfSequence,
    Overloaded,
    ProducerFenced,
    ProducerUnknown,
    TopicExists,
    TopicNotFound,
)
from distlog.state.commands import (
    Append,
    Command,
    ConfigureTopic,
    CreateTopic,
    DeleteTopic,
    OpenProducer,
    ProducerStamp,
    TrimTopic,
)
from distlog.state.kafka_producers import BATCH_COUNT, new_producer_id
from distlog.state.producers import WINDOW_SEQUENCE_COUNT
from distlog.state.results import AppendResult, ProducerOpened, Result, TopicCreated
from distlog.storage.segment_files import SegmentLimits
from tests.support.entries import append
from tests.support.sample import examples
from tests.support.states import Replica, topic_id


@dataclass(eq=False)
class Proposal:
    """A command in flight, and its outcome once it has one."""

    command: Command
    outcomes: list[Result] = field(default_factory=list)


class Leader:
    """A replica that proposes commands and controls when they are applied."""

    def __init__(self) -> None:
        self.replica = Replica()
        self.random = Random(1)
        self.admission: Admission[Proposal] = Admission(self.replica.machine)
        self.in_flight: list[Proposal] = []

    def propose(self, command: Command) -> Proposal | AppendResult | DistlogError:
        proposal = Proposal(command)
        admitted = self.admission.admit(command, proposal)
        if admitted is proposal:
            self.in_flight.append(proposal)
        return admitted

    def apply(self) -> list[Result]:
        """Apply everything in flight as one entry."""
        proposals = self.in_flight
        self.in_flight = []
        results = self.replica.apply(*[proposal.command for proposal in proposals])
        for proposal, result in zip(proposals, results, strict=True):
            self.admission.settle(proposal.command)
            proposal.outcomes.append(result)
        return results

    def open(self, producer_id: int = 0) -> ProducerOpened:
        self.propose(OpenProducer(producer_id))
        result = self.apply()[-1]
        assert isinstance(result, ProducerOpened)
        return result

    def open_kafka(self) -> ProducerOpened:
        self.propose(OpenProducer(new_producer_id(self.random), is_kafka=True))
        result = self.apply()[-1]
        assert isinstance(result, ProducerOpened)
        return result


@pytest.fixture
def leader() -> Leader:
    return Leader()


def kafka_batch(
    opened: ProducerOpened, sequence: int, *records: bytes, epoch: int = 0, partition_id: int = 1
) -> Append:
    """Return a Kafka producer's batch, with one record by default."""
    stamp = ProducerStamp(opened.producer_id, epoch, sequence, is_kafka=True)
    return append(*records or (b"x",), partition_id=partition_id, stamp=stamp)


def stamped(
    opened: ProducerOpened, sequence: int, record: bytes = b"x", partition_id: int = 1
) -> Append:
    stamp = ProducerStamp(opened.producer_id, opened.epoch, sequence)
    return append(record, partition_id=partition_id, stamp=stamp)


# --- Without a producer ---------------------------------------------------------------------------


def test_append_without_producer_is_always_admitted(leader: Leader) -> None:
    command = append(b"x")
    assert [type(leader.propose(command)) for _ in range(3)] == [Proposal] * 3
    assert [result.base_offset for result in leader.apply()] == [0, 1, 2]


@pytest.mark.parametrize(
    ("command", "error"),
    [
        pytest.param(append(b"x", partition_id=99), TopicNotFound, id="append to no topic"),
        pytest.param(CreateTopic("default", SegmentLimits()), TopicExists, id="create twice"),
        pytest.param(TrimTopic(1, 1), OffsetOutOfRange, id="trim beyond the end"),
        pytest.param(DeleteTopic(1), InvalidRequest, id="delete default"),
        pytest.param(ConfigureTopic(1, None, None), InvalidRequest, id="configure nothing"),
        pytest.param(ConfigureTopic(99, 1, None), TopicNotFound, id="configure no topic"),
        pytest.param(OpenProducer(7), ProducerUnknown, id="open an unknown producer"),
    ],
)
def test_invalid_command_is_not_proposed(
    leader: Leader, command: Command, error: type[DistlogError]
) -> None:
    assert isinstance(leader.propose(command), error)
    assert leader.in_flight == []


# --- Sequences in flight --------------------------------------------------------------------------


def test_sequences_can_be_pipelined(leader: Leader) -> None:
    producer = leader.open()
    for sequence in range(3):
        assert isinstance(leader.propose(stamped(producer, sequence)), Proposal)
    assert [result.base_offset for result in leader.apply()] == [0, 1, 2]


def test_retry_in_flight_shares_outcome(leader: Leader) -> None:
    producer = leader.open()
    first = leader.propose(stamped(producer, 0))
    leader.propose(stamped(producer, 1))
    assert leader.propose(stamped(producer, 0)) is first
    assert len(leader.in_flight) == 2


def test_retry_of_applied_sequence_returns_at_once(leader: Leader) -> None:
    producer = leader.open()
    leader.propose(append(b"a", b"b"))
    leader.propose(stamped(producer, 0))
    leader.apply()
    assert leader.propose(stamped(producer, 0)) == AppendResult(2, 1, duplicate=True)
    # This holds while a later sequence is in flight, too.
    leader.propose(stamped(producer, 1))
    assert leader.propose(stamped(producer, 0)) == AppendResult(2, 1, duplicate=True)


def test_gap_after_in_flight_sequence_is_refused(leader: Leader) -> None:
    producer = leader.open()
    leader.propose(stamped(producer, 0))
    refused = leader.propose(stamped(producer, 2))
    assert isinstance(refused, OutOfSequence)
    assert (refused.expected, refused.actual) == (1, 2)


def test_producers_and_topics_are_independent(leader: Leader) -> None:
    leader.propose(CreateTopic("orders", SegmentLimits()))
    leader.apply()
    orders = topic_id(leader.replica, "orders")
    some = leader.open()
    other = leader.open()
    for producer in (some, other):
        for topic in (1, orders):
            assert isinstance(leader.propose(stamped(producer, 0, partition_id=topic)), Proposal)
    assert leader.admission.in_flight_count == 4


def test_in_flight_count_fits_dedup_window(leader: Leader) -> None:
    producer = leader.open()
    for sequence in range(WINDOW_SEQUENCE_COUNT):
        assert isinstance(leader.propose(stamped(producer, sequence)), Proposal)
    assert isinstance(leader.propose(stamped(producer, WINDOW_SEQUENCE_COUNT)), Overloaded)
    leader.apply()
    assert isinstance(leader.propose(stamped(producer, WINDOW_SEQUENCE_COUNT)), Proposal)


def test_unproposed_sequence_can_be_resent(
    leader: Leader,
) -> None:
    producer = leader.open()
    leader.propose(stamped(producer, 0))
    leader.propose(stamped(producer, 1))
    dropped = leader.in_flight.pop(0)
    leader.admission.settle(dropped.command)
    assert isinstance(leader.propose(stamped(producer, 0, b"again")), Proposal)
    refused, appended = leader.apply()
    assert isinstance(refused, OutOfSequence)
    assert appended == AppendResult(0, 1, duplicate=False)
    assert isinstance(leader.propose(stamped(producer, 1)), Proposal)


def test_next_sequence_can_follow_resent_one(leader: Leader) -> None:
    producer = leader.open()
    for sequence in range(3):
        leader.propose(stamped(producer, sequence))
    dropped, doomed, also_doomed = leader.in_flight
    leader.admission.settle(dropped.command)
    leader.propose(stamped(producer, 0, b"again"))
    again = leader.in_flight[-1]
    # The sequence after the gap is refused before the one that fills it is applied.
    leader.in_flight = [doomed]
    leader.apply()
    assert isinstance(leader.propose(stamped(producer, 1, b"again")), Proposal)
    leader.in_flight = [also_doomed, again, *leader.in_flight]
    assert [type(result) for result in leader.apply()] == [
        OutOfSequence,
        AppendResult,
        AppendResult,
    ]


def test_settled_proposals_leave_no_state(leader: Leader) -> None:
    producer = leader.open()
    for sequence in range(40):
        leader.propose(stamped(producer, sequence))
        leader.apply()
    assert leader.admission.in_flight_count == 0


# --- Kafka producers ------------------------------------------------------------------------------


def test_kafka_batches_pipeline_by_record_count(leader: Leader) -> None:
    producer = leader.open_kafka()
    assert isinstance(leader.propose(kafka_batch(producer, 0, b"a", b"b", b"c")), Proposal)
    assert isinstance(leader.propose(kafka_batch(producer, 1)), OutOfSequence)
    assert isinstance(leader.propose(kafka_batch(producer, 3, b"d")), Proposal)
    assert leader.apply() == [AppendResult(0, 3, False), AppendResult(3, 1, False)]


def test_kafka_retry_in_flight_shares_outcome(leader: Leader) -> None:
    producer = leader.open_kafka()
    first = leader.propose(kafka_batch(producer, 0, b"a", b"b"))
    leader.propose(kafka_batch(producer, 2))
    assert leader.propose(kafka_batch(producer, 0, b"a", b"b")) is first
    assert isinstance(leader.propose(kafka_batch(producer, 0, b"a")), OutOfSequence)
    assert len(leader.in_flight) == 2


def test_kafka_in_flight_count_fits_dedup_window(leader: Leader) -> None:
    producer = leader.open_kafka()
    for sequence in range(BATCH_COUNT):
        assert isinstance(leader.propose(kafka_batch(producer, sequence)), Proposal)
    assert isinstance(leader.propose(kafka_batch(producer, BATCH_COUNT)), Overloaded)
    leader.apply()
    assert isinstance(leader.propose(kafka_batch(producer, BATCH_COUNT)), Proposal)


def test_kafka_epoch_can_rise_while_in_flight(
    leader: Leader,
) -> None:
    producer = leader.open_kafka()
    leader.propose(kafka_batch(producer, 0))
    assert isinstance(leader.propose(kafka_batch(producer, 0, epoch=1)), Proposal)
    assert isinstance(leader.propose(kafka_batch(producer, 1, epoch=0)), Proposal)
    *written, fenced = leader.apply()
    assert written == [AppendResult(0, 1, False), AppendResult(1, 1, False)]
    assert isinstance(fenced, ProducerFenced)


def test_native_and_kafka_ids_are_separate(leader: Leader) -> None:
    own = leader.open()
    of_kafka = leader.open_kafka()
    assert isinstance(leader.propose(kafka_batch(own, 0)), ProducerUnknown)
    assert isinstance(leader.propose(stamped(of_kafka, 0)), ProducerUnknown)
    assert isinstance(leader.propose(OpenProducer(of_kafka.producer_id)), ProducerUnknown)
    assert leader.in_flight == []


# --- State changes in flight ----------------------------------------------------------------------


def test_epoch_in_flight_fences_later_appends(leader: Leader) -> None:
    producer = leader.open()
    leader.propose(stamped(producer, 0))
    leader.propose(OpenProducer(producer.producer_id))
    leader.propose(stamped(producer, 1))
    results = leader.apply()
    assert results[:2] == [AppendResult(0, 1, False), ProducerOpened(producer.producer_id, 1)]
    assert isinstance(results[2], ProducerFenced)
    assert isinstance(leader.propose(stamped(producer, 1)), ProducerFenced)
    assert isinstance(leader.propose(stamped(ProducerOpened(producer.producer_id, 1), 0)), Proposal)


def test_new_epoch_writes_while_old_one_settles(leader: Leader) -> None:
    producer = leader.open()
    leader.propose(OpenProducer(producer.producer_id))
    leader.propose(stamped(producer, 0))
    opening, append_of_old = leader.in_flight
    leader.replica.apply(opening.command)
    leader.admission.settle(opening.command)
    leader.in_flight = [append_of_old]
    renewed = ProducerOpened(producer.producer_id, 1)
    assert isinstance(leader.propose(stamped(renewed, 0)), Proposal)
    fenced, appended = leader.apply()
    assert isinstance(fenced, ProducerFenced)
    assert appended == AppendResult(0, 1, False)


def test_second_open_fences_first(leader: Leader) -> None:
    producer = leader.open()
    leader.propose(OpenProducer(producer.producer_id))
    leader.propose(OpenProducer(producer.producer_id))
    epochs = [result.epoch for result in leader.apply()]  # type: ignore[union-attr]
    assert epochs == [1, 2]
    assert isinstance(
        leader.propose(stamped(ProducerOpened(producer.producer_id, 1), 0)), ProducerFenced
    )


def test_append_after_pending_delete_is_refused(
    leader: Leader,
) -> None:
    leader.propose(CreateTopic("orders", SegmentLimits()))
    leader.apply()
    orders = topic_id(leader.replica, "orders")
    leader.propose(DeleteTopic(orders))
    assert isinstance(leader.propose(append(b"x", partition_id=orders)), Proposal)
    for refused in leader.apply()[1], leader.propose(append(b"x", partition_id=orders)):
        assert isinstance(refused, TopicNotFound)
        assert refused.topic == "orders", "its id means nothing to anybody"


def test_duplicate_create_in_flight_is_refused(
    leader: Leader,
) -> None:
    for _ in range(2):
        assert isinstance(leader.propose(CreateTopic("orders", SegmentLimits())), Proposal)
    created, refused = leader.apply()
    assert isinstance(created, TopicCreated)
    assert isinstance(refused, TopicExists)


def test_losing_leadership_clears_in_flight_state(leader: Leader) -> None:
    producer = leader.open()
    leader.propose(stamped(producer, 0))
    leader.propose(stamped(producer, 1))
    leader.admission.clear()
    # The next leader committed the first of the two only, and this node leads again.
    leader.replica.apply(leader.in_flight[0].command)
    leader.in_flight = []
    assert leader.propose(stamped(producer, 0)) == AppendResult(0, 1, duplicate=True)
    assert isinstance(leader.propose(stamped(producer, 1)), Proposal)


# --- Random schedules -----------------------------------------------------------------------------


class Retries(RuleBasedStateMachine):
    """Two producers pipeline and retry, while the leader applies, drops and forgets proposals.

    No record is duplicated.

    The second one is a Kafka producer.
    """

    @initialize()
    def start(self) -> None:
        self.leader = Leader()
        self.producers = [self.leader.open(), self.leader.open_kafka()]
        self.sent = [0, 0]
        # (producer, sequence) -> every offset that was ever returned.
        self.answers: dict[tuple[int, int], set[int]] = {}

    @rule(who=st.integers(0, 1), back=st.integers(0, 18))
    def send(self, who: int, back: int) -> None:
        sequence = max(0, self.sent[who] - back)
        record = b"%d:%d" % (who, sequence)
        make = kafka_batch if who else stamped
        outcome = self.leader.propose(make(self.producers[who], sequence, record))
        if isinstance(outcome, Proposal) and sequence == self.sent[who]:
            self.sent[who] += 1
        if isinstance(outcome, AppendResult):
            self.answered(outcome, record)
        assert not isinstance(outcome, ProducerUnknown) or (who and sequence)
        if isinstance(outcome, OutOfSequence):
            # Only a sequence outside the window is refused, or one after a gap that a lost proposal
            # left.
            assert sequence != outcome.expected

    @precondition(lambda self: self.leader.in_flight)
    @rule(count=st.integers(1, 20))
    def apply(self, count: int) -> None:
        later = self.leader.in_flight[count:]
        applied = self.leader.in_flight = self.leader.in_flight[:count]
        for proposal, result in zip(applied, self.leader.apply(), strict=True):
            assert isinstance(proposal.command, Append)
            if isinstance(result, AppendResult):
                self.answered(result, next(proposal.command.block.records()))
        self.leader.in_flight = later

    @precondition(lambda self: self.leader.in_flight)
    @rule(place=st.integers(0, 3))
    def drop(self, place: int) -> None:
        dropped = self.leader.in_flight.pop(place % len(self.leader.in_flight))
        self.leader.admission.settle(dropped.command)

    @rule(committed=st.booleans())
    def lose_leadership(self, committed: bool) -> None:
        lost = self.leader.in_flight
        self.leader.in_flight = []
        self.leader.admission.clear()
        if committed and lost:
            self.leader.replica.apply(*[proposal.command for proposal in lost])

    def answered(self, result: AppendResult, record: bytes) -> None:
        assert self.leader.replica.records()[result.base_offset] == record
        self.answers.setdefault(tuple(map(int, record.split(b":"))), set()).add(result.base_offset)

    @invariant()
    def every_record_is_there_once_and_in_order(self) -> None:
        records = self.leader.replica.records()
        for who in range(2):
            own = [record for record in records if record.startswith(b"%d:" % who)]
            assert own == [b"%d:%d" % (who, sequence) for sequence in range(len(own))]

    @invariant()
    def every_answer_for_a_record_is_the_same(self) -> None:
        assert all(len(offsets) == 1 for offsets in self.answers.values())

    @invariant()
    def the_admission_holds_what_is_in_flight_and_nothing_else(self) -> None:
        assert self.leader.admission.in_flight_count == len(self.leader.in_flight)


Retries.TestCase.settings = settings(max_examples=examples(40), stateful_step_count=30)
TestRetries = Retries.TestCase

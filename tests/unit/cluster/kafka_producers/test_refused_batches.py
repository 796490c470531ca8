"""The errors that a Kafka client gets for the batches after a refused one."""

from distlog.cluster.kafka_producers.refused_batches import REFUSED_COUNT_MAX, RefusedBatches
from distlog.errors import (
    DistlogError,
    NoLeader,
    OutOfSequence,
    Overloaded,
    ProducerFenced,
    ProducerUnknown,
    RecordTooLarge,
)
from distlog.state.commands import ProducerStamp
from tests.support.partitions import partition_named

NOT_READY = NoLeader("the new leader is not ready yet", 0.2)
GAP = OutOfSequence(7, 0, 10)


def stamp(sequence: int, epoch: int = 0) -> ProducerStamp:
    return ProducerStamp(7, epoch, sequence, is_kafka=True)


def told(refused: RefusedBatches, sequence: int, error: DistlogError) -> type[DistlogError]:
    return type(refused.answer(stamp(sequence), partition_named("orders"), error))


def test_later_batches_share_retriable_error() -> None:
    refused = RefusedBatches()
    assert told(refused, 0, NOT_READY) is NoLeader
    assert told(refused, 10, ProducerUnknown(7)) is NoLeader
    assert told(refused, 20, GAP) is NoLeader


def test_later_error_equals_first() -> None:
    refused = RefusedBatches()
    refused.answer(stamp(0), partition_named("orders"), Overloaded("bytes", 5))
    assert str(refused.answer(stamp(10), partition_named("orders"), GAP)) == str(
        Overloaded("bytes", 5)
    )


def test_abandoned_first_batch_reports_gap() -> None:
    refused = RefusedBatches()
    told(refused, 0, NOT_READY)
    assert [told(refused, 10, GAP) for _ in range(6)] == [NoLeader] * 4 + [OutOfSequence] * 2


def test_gap_is_reported_once_batch_has_arrived() -> None:
    refused = RefusedBatches()
    told(refused, 0, NOT_READY)
    refused.accepted(stamp(0), partition_named("orders"))
    assert told(refused, 20, GAP) is OutOfSequence


def test_permanent_refusal_reports_gap() -> None:
    refused = RefusedBatches()
    assert told(refused, 0, RecordTooLarge(2, 1)) is RecordTooLarge
    assert told(refused, 10, GAP) is OutOfSequence


def test_fatal_error_is_passed_on() -> None:
    refused = RefusedBatches()
    told(refused, 0, NOT_READY)
    assert told(refused, 10, ProducerFenced(7, 1)) is ProducerFenced


def test_other_logs_and_epochs_are_unaffected() -> None:
    refused = RefusedBatches()
    told(refused, 0, NOT_READY)
    assert refused.answer(stamp(10), partition_named("payments"), GAP) is GAP
    assert refused.answer(stamp(10, epoch=1), partition_named("orders"), GAP) is GAP


def test_memory_for_vanished_clients_is_bounded() -> None:
    refused = RefusedBatches()
    for number in range(REFUSED_COUNT_MAX + 5):
        refused.answer(stamp(0), partition_named(f"log-{number}"), NOT_READY)
    assert len(refused) == REFUSED_COUNT_MAX
    assert refused.answer(stamp(10), partition_named("log-4"), GAP) is GAP
    assert refused.answer(stamp(10), partition_named("log-5"), GAP) is not GAP

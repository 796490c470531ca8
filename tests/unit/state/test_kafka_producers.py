"""The Kafka producer table is deterministic and bounded, and makes any retry write exactly once."""

from collections import Counter
from dataclasses import dataclass, field
from random import Random

import pytest

from distlog.errors import (
    DistlogError,
    InvalidRequest,
    OutOfSequence,
    Overloaded,
    ProducerFenced,
    ProducerUnknown,
)
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from distlog.state.entry import KAFKA_SEQUENCE_COUNT
from distlog.state.kafka_producers import (
    BATCH_COUNT,
    EPOCH_MAX,
    KafkaProducerLimits,
    KafkaProducerTable,
    is_kafka_row,
    new_producer_id,
)
from distlog.state.producers import row_size

LOG = 1
OTHER_LOG = 9
MINUTE_MS = 60_000
DAY_MS = 24 * 60 * MINUTE_MS
HIGHEST = KAFKA_SEQUENCE_COUNT - 1
Outcome = int | type[DistlogError] | None


def stamp(sequence: int, epoch: int = 0, producer_id: int = 7) -> ProducerStamp:
    return ProducerStamp(producer_id, epoch, sequence, is_kafka=True)


def write(
    table: KafkaProducerTable,
    of: ProducerStamp,
    record_count: int,
    base_offset: int = 0,
    *,
    log: int = LOG,
    now_ms: int = 0,
) -> Outcome:
    """Act like `apply`; return the result of `check`, or the class of its error."""
    found = table.check(of, log, record_count, now_ms=now_ms)
    if found is None:
        table.record(of, log, record_count, base_offset, now_ms=now_ms)
    return type(found) if isinstance(found, DistlogError) else found


def test_ids_fit_kafka_and_differ_from_native_ids() -> None:
    random = Random(1)
    ids = {new_producer_id(random) for _ in range(1000)}
    assert len(ids) == 1000
    assert all(1 << 62 <= each < 1 << 63 for each in ids)


# --- Sequences ----------------------------------------------------------------------------------


def test_sequences_count_records_and_not_batches() -> None:
    table = KafkaProducerTable()
    assert write(table, stamp(0), 10) is None
    assert write(table, stamp(1), 1) is OutOfSequence
    assert write(table, stamp(10), 1) is None


def test_retry_of_last_five_batches_returns_offset() -> None:
    table = KafkaProducerTable()
    for number in range(7):
        assert write(table, stamp(3 * number), 3, 100 + number) is None
    repeats = [write(table, stamp(3 * number), 3, 999) for number in range(7)]
    assert repeats == [OutOfSequence] * 2 + [100 + number for number in range(2, 7)]


def test_batch_with_same_start_only_is_no_retry() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), 10)
    assert write(table, stamp(0), 5) is OutOfSequence
    assert write(table, stamp(5), 5) is OutOfSequence


def test_gap_error_names_next_sequence() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), 10)
    error = table.check(stamp(20), LOG, 1, now_ms=0)
    assert isinstance(error, OutOfSequence)
    assert (error.producer_id, error.expected, error.actual) == (7, 10, 20)


def test_sequence_wraps_to_0() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), HIGHEST, 5)
    assert write(table, stamp(HIGHEST), 1, 6) is None
    assert write(table, stamp(0), 3, 7) is None
    assert write(table, stamp(HIGHEST), 1) == 6
    assert write(table, stamp(3), 1) is None


def test_batch_may_span_sequence_wrap() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), HIGHEST - 1)
    assert write(table, stamp(HIGHEST - 1), 5, 9) is None
    assert write(table, stamp(HIGHEST - 1), 5) == 9
    assert write(table, stamp(3), 1) is None


@pytest.mark.parametrize(
    "impossible",
    [
        pytest.param(stamp(-1), id="no sequence"),
        pytest.param(stamp(-KAFKA_SEQUENCE_COUNT), id="a sequence that wrapped below zero"),
        pytest.param(stamp(KAFKA_SEQUENCE_COUNT), id="a sequence of 32 bits"),
        pytest.param(stamp(0, epoch=-1), id="no epoch"),
        pytest.param(stamp(0, epoch=EPOCH_MAX + 1), id="an epoch of 16 bits"),
        pytest.param(stamp(0, producer_id=-1), id="no producer"),
    ],
)
def test_invalid_stamp_is_refused(impossible: ProducerStamp) -> None:
    assert write(KafkaProducerTable(), impossible, 1) is InvalidRequest


# --- Logs that a producer has not written to ----------------------------------------------------


def test_each_log_starts_at_sequence_0() -> None:
    table = KafkaProducerTable()
    assert write(table, stamp(0), 1, 5) is None
    assert write(table, stamp(1), 1, log=OTHER_LOG) is ProducerUnknown
    assert write(table, stamp(0), 1, 6, log=OTHER_LOG) is None
    assert write(table, stamp(0), 1) == 5
    assert write(table, stamp(0), 1, log=OTHER_LOG) == 6


def test_gap_after_first_batch_in_flight_is_refused() -> None:
    table = KafkaProducerTable()
    assert table.check(stamp(10), LOG, 1, now_ms=0, expected=10) is None
    assert isinstance(table.check(stamp(20), LOG, 1, now_ms=0, expected=10), OutOfSequence)


# --- Epochs: clients raise them by themselves ---------------------------------------------------


def test_raised_epoch_starts_at_sequence_0() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), 10)
    assert write(table, stamp(10, epoch=1), 1) is OutOfSequence
    assert write(table, stamp(0, epoch=1), 10, 50) is None
    assert write(table, stamp(0, epoch=1), 10) == 50
    assert write(table, stamp(10, epoch=0), 1) is ProducerFenced


def test_unknown_producer_resumes_with_next_epoch() -> None:
    table = KafkaProducerTable()
    assert write(table, stamp(500), 1) is ProducerUnknown
    assert write(table, stamp(0, epoch=1), 1) is None


def test_epochs_are_per_log() -> None:
    table = KafkaProducerTable()
    for log in (LOG, OTHER_LOG):
        write(table, stamp(0), 10, log=log)
    assert write(table, stamp(0, epoch=1), 1, log=LOG) is None
    assert write(table, stamp(10, epoch=0), 1, log=OTHER_LOG) is None


def test_older_epoch_batches_are_not_retries() -> None:
    table = KafkaProducerTable()
    for number in range(3):
        write(table, stamp(number), 1, number)
    write(table, stamp(0, epoch=1), 1, 50)
    assert write(table, stamp(1, epoch=1), 1, 51) is None
    assert write(table, stamp(2, epoch=1), 1, 52) is None


# --- Limits -------------------------------------------------------------------------------------


def test_idle_window_expires_after_seven_days() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), 1)
    assert write(table, stamp(0, producer_id=8), 1, now_ms=7 * DAY_MS) is None
    assert write(table, stamp(1), 1, now_ms=7 * DAY_MS) is None
    assert len(table) == 2
    write(table, stamp(0, producer_id=9), 1, now_ms=14 * DAY_MS + 1)
    assert len(table) == 1
    assert write(table, stamp(2), 1, now_ms=14 * DAY_MS + 1) is ProducerUnknown


def test_old_windows_are_evicted_gradually() -> None:
    table = KafkaProducerTable()
    for producer_id in range(40):
        write(table, stamp(0, producer_id=producer_id), 1)
    counts = []
    for producer_id in range(40, 44):
        write(table, stamp(0, producer_id=producer_id), 1, now_ms=8 * DAY_MS)
        counts.append(len(table))
    assert counts == [25, 10, 3, 4]


def test_full_table_evicts_least_recent_window() -> None:
    table = KafkaProducerTable(KafkaProducerLimits(window_count_max=2))
    for producer_id in (1, 2):
        write(table, stamp(0, producer_id=producer_id), 1)
    write(table, stamp(1, producer_id=1), 1)
    assert write(table, stamp(0, producer_id=3), 1, now_ms=11 * MINUTE_MS) is None
    assert len(table) == 2
    assert write(table, stamp(1, producer_id=2), 1, now_ms=11 * MINUTE_MS) is ProducerUnknown
    assert write(table, stamp(2, producer_id=1), 1, now_ms=11 * MINUTE_MS) is None


def test_window_stays_while_retry_is_possible() -> None:
    table = KafkaProducerTable(KafkaProducerLimits(window_count_max=2))
    for log in (LOG, OTHER_LOG):
        write(table, stamp(0), 1, 5, log=log)
    assert write(table, stamp(0, producer_id=8), 1, now_ms=10 * MINUTE_MS) is Overloaded
    assert write(table, stamp(0), 1, now_ms=10 * MINUTE_MS) == 5
    assert write(table, stamp(1), 1, now_ms=10 * MINUTE_MS) is None


def test_append_touches_one_row_of_many() -> None:
    table = KafkaProducerTable()
    for log in range(1, 1001):
        write(table, stamp(0), 1, log=log)
    before = table.capture()
    write(table, stamp(1), 1, log=500)
    kept = {id(row) for row in table.capture()}
    assert sum(id(row) not in kept for row in before) == 1


# --- Rows ---------------------------------------------------------------------------------------


def test_row_bytes_are_stable() -> None:
    table = KafkaProducerTable()
    for number in range(6):
        write(table, stamp(10 * number, 3, 0x20000), 10, 0x100 + number, now_ms=1000 + number)
    (row,) = table.capture()
    batches = "".join(
        f"{sequence:02x}000000 0a000000 {offset:02x}01000000000000"
        for sequence, offset in [(10, 1), (20, 2), (30, 3), (40, 4), (50, 5)]
    )
    start = "0000020000000000 ed03000000000000 03000000 ffffffff 0100000000000000 3c00000000000000"
    assert row.hex() == bytes.fromhex(start + batches).hex()
    assert row_size(row, 0) == len(row)
    assert is_kafka_row(row)


# --- Against a model ----------------------------------------------------------------------------


@dataclass
class KafkaPartition:
    """A model of a Kafka broker's state for one producer and partition, without limits."""

    epoch: int = -1
    # First and last sequence, and the first offset, of each batch of this epoch.
    batches: list[tuple[int, int, int]] = field(default_factory=list)

    def append(self, epoch: int, first: int, record_count: int, offset: int) -> Outcome:
        """Accept a batch, or return the broker's verdict."""
        last = (first + record_count - 1) % KAFKA_SEQUENCE_COUNT
        if epoch < self.epoch:
            return ProducerFenced
        if epoch == self.epoch:
            for known_first, known_last, known_offset in self.batches[-BATCH_COUNT:]:
                if (first, last) == (known_first, known_last):
                    return known_offset
            last_known = self.batches[-1][1]
            if first != (0 if last_known == HIGHEST else last_known + 1):
                return OutOfSequence
        elif first != 0:
            # A Kafka broker accepts any sequence from an unknown producer, which can reorder
            # records.  We do not.
            return ProducerUnknown if self.epoch < 0 else OutOfSequence
        else:
            self.epoch = epoch
            self.batches = []
        self.batches.append((first, last, offset))
        return None


def any_batch(random: Random, known: KafkaPartition) -> tuple[int, int, int]:
    """Return epoch, sequence and count of a random batch: usually the next one, or a retry."""
    epoch = max(known.epoch, 0)
    # Some batches are so large that the sequence wraps after a few.
    record_count = random.choice((1, 1, 2, 3, 1 << 28))
    following = (known.batches[-1][1] + 1) % KAFKA_SEQUENCE_COUNT if known.batches else 0
    match random.randrange(10):
        case 0 | 1 | 2 | 3:
            return epoch, following, record_count
        case 4 | 5 if known.batches:
            first, last, _ = random.choice(known.batches[-8:])
            return epoch, first, (last - first) % KAFKA_SEQUENCE_COUNT + 1
        case 6:
            return epoch, (following + random.choice((-2, -1, 1, 2))) % (1 << 31), record_count
        case 7:
            return epoch + 1, 0, record_count
        case 8:
            return epoch + 1, following, record_count
        case _:
            return max(0, epoch - 1), following, record_count


@pytest.mark.seeds(60)
def test_table_matches_kafka_broker_model(seed: int) -> None:
    random = Random(seed)
    table = KafkaProducerTable()
    model = {(who, log): KafkaPartition() for who in (7, 8) for log in (LOG, OTHER_LOG)}
    outcomes: Counter[object] = Counter()
    for offset in range(400):
        producer_id, log = random.choice(list(model))
        epoch, sequence, record_count = any_batch(random, model[producer_id, log])
        sent = stamp(sequence, epoch, producer_id)
        outcome = write(table, sent, record_count, offset, log=log)
        assert outcome == model[producer_id, log].append(epoch, sequence, record_count, offset)
        outcomes["a repeat" if isinstance(outcome, int) else outcome] += 1
        if random.random() < 0.05:
            table = KafkaProducerTable.restore(table.capture())
    assert outcomes[None] > 100
    assert outcomes.keys() >= {"a repeat", OutOfSequence, ProducerFenced}


# --- Dormant windows ------------------------------------------------------------------------------

LATER_MS = 7 * DAY_MS + 1


def with_idle_window(window_count_max: int = 10) -> KafkaProducerTable:
    """Return a table of level 8, in which producer 7 has written the sequences 0 to 2 at time 0."""
    table = KafkaProducerTable(KafkaProducerLimits(window_count_max))
    table.keeps_idle = True
    for sequence in range(3):
        write(table, stamp(sequence), 1, 100 + sequence)
    return table


def test_dormant_window_keeps_the_order() -> None:
    table = with_idle_window()
    write(table, stamp(0, producer_id=8), 1, now_ms=LATER_MS)
    assert table.active(LATER_MS) == table.capture()[1:]
    assert write(table, stamp(4), 1, now_ms=LATER_MS) is OutOfSequence
    assert write(table, stamp(2), 1, now_ms=LATER_MS) == 102
    assert write(table, stamp(3), 1, now_ms=LATER_MS) is None


def test_sequence_0_begins_a_dormant_window_anew() -> None:
    table = with_idle_window()
    assert write(table, stamp(0), 1, now_ms=LATER_MS - 1) == 100
    behind_a_gap = table.check(stamp(2), LOG, 1, now_ms=LATER_MS, expected=1)
    assert isinstance(behind_a_gap, OutOfSequence)
    assert write(table, stamp(0), 1, 200, now_ms=LATER_MS) is None
    assert write(table, stamp(0), 1, now_ms=LATER_MS) == 200
    assert write(table, stamp(2), 1, now_ms=LATER_MS) is OutOfSequence


def test_dormant_window_makes_room() -> None:
    table = with_idle_window(window_count_max=1)
    assert write(table, stamp(0, producer_id=8), 1, now_ms=LATER_MS) is None
    assert write(table, stamp(3), 1, now_ms=LATER_MS) is ProducerUnknown


def test_dormant_orphan_goes_first() -> None:
    table = with_idle_window(window_count_max=2)
    name = TopicPartition("t", 0)
    write(table, stamp(0), 1, log=OTHER_LOG, now_ms=LATER_MS)
    table.deleted({LOG: name}, now_ms=LATER_MS)
    assert table.check(stamp(3), LOG + 1, 1, now_ms=LATER_MS, name=name) is None
    assert write(table, stamp(0, producer_id=8), 1, log=OTHER_LOG, now_ms=LATER_MS) is None
    assert table.orphan(stamp(3), name) is None

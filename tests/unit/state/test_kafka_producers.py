"""The table of Kafka producers: exactly once under any retries of a Kafka client, bounded, and the same everywhere."""

from __future__ import annotations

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
from distlog.state.commands import KAFKA_SEQUENCE_COUNT, ProducerStamp
from distlog.state.kafka_producers import (
    BATCH_COUNT,
    EPOCH_MAX,
    KafkaProducerLimits,
    KafkaProducerTable,
    is_kafka_row,
    new_producer_id,
)
from distlog.state.producers import row_size

LOG, OTHER_LOG = 1, 9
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
    """Do what `apply` does; return what `check` said, an error as its class."""
    found = table.check(of, log, record_count, now_ms=now_ms)
    if found is None:
        table.record(of, log, record_count, base_offset, now_ms=now_ms)
    return type(found) if isinstance(found, DistlogError) else found


def test_ids_of_new_producers_fit_into_kafkas_and_are_apart_from_distlogs_own() -> None:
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


def test_a_repeat_gives_the_first_offset_for_the_last_five_batches() -> None:
    table = KafkaProducerTable()
    for number in range(7):
        assert write(table, stamp(3 * number), 3, 100 + number) is None
    repeats = [write(table, stamp(3 * number), 3, 999) for number in range(7)]
    assert repeats == [OutOfSequence] * 2 + [100 + number for number in range(2, 7)]


def test_a_batch_that_begins_like_another_one_is_no_repeat_of_it() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), 10)
    assert write(table, stamp(0), 5) is OutOfSequence
    assert write(table, stamp(5), 5) is OutOfSequence


def test_a_gap_is_refused_with_the_sequence_that_comes_next() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), 10)
    error = table.check(stamp(20), LOG, 1, now_ms=0)
    assert isinstance(error, OutOfSequence)
    assert (error.producer_id, error.expected, error.actual) == (7, 10, 20)


def test_sequence_0_follows_the_highest_one() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), HIGHEST, 5)
    assert write(table, stamp(HIGHEST), 1, 6) is None
    assert write(table, stamp(0), 3, 7) is None
    assert write(table, stamp(HIGHEST), 1) == 6
    assert write(table, stamp(3), 1) is None


def test_a_batch_may_reach_across_the_highest_sequence() -> None:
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
def test_a_stamp_that_no_client_may_send_is_refused(impossible: ProducerStamp) -> None:
    assert write(KafkaProducerTable(), impossible, 1) is InvalidRequest


# --- Logs that a producer has not written to ----------------------------------------------------


def test_a_producer_begins_in_each_log_with_sequence_0() -> None:
    table = KafkaProducerTable()
    assert write(table, stamp(0), 1, 5) is None
    assert write(table, stamp(1), 1, log=OTHER_LOG) is ProducerUnknown
    assert write(table, stamp(0), 1, 6, log=OTHER_LOG) is None
    assert write(table, stamp(0), 1) == 5
    assert write(table, stamp(0), 1, log=OTHER_LOG) == 6


def test_behind_a_first_batch_in_flight_another_sequence_is_a_gap() -> None:
    table = KafkaProducerTable()
    assert table.check(stamp(10), LOG, 1, now_ms=0, expected=10) is None
    assert isinstance(table.check(stamp(20), LOG, 1, now_ms=0, expected=10), OutOfSequence)


# --- Epochs: clients raise them by themselves ---------------------------------------------------


def test_an_epoch_that_the_client_has_raised_begins_with_sequence_0() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), 10)
    assert write(table, stamp(10, epoch=1), 1) is OutOfSequence
    assert write(table, stamp(0, epoch=1), 10, 50) is None
    assert write(table, stamp(0, epoch=1), 10) == 50
    assert write(table, stamp(10, epoch=0), 1) is ProducerFenced


def test_a_client_that_is_told_that_it_is_unknown_goes_on_with_its_next_epoch() -> None:
    table = KafkaProducerTable()
    assert write(table, stamp(500), 1) is ProducerUnknown
    assert write(table, stamp(0, epoch=1), 1) is None


def test_a_new_epoch_in_one_log_leaves_the_older_one_valid_in_another() -> None:
    table = KafkaProducerTable()
    for log in (LOG, OTHER_LOG):
        write(table, stamp(0), 10, log=log)
    assert write(table, stamp(0, epoch=1), 1, log=LOG) is None
    assert write(table, stamp(10, epoch=0), 1, log=OTHER_LOG) is None


def test_batches_of_an_older_epoch_are_no_repeats() -> None:
    table = KafkaProducerTable()
    for number in range(3):
        write(table, stamp(number), 1, number)
    write(table, stamp(0, epoch=1), 1, 50)
    assert write(table, stamp(1, epoch=1), 1, 51) is None
    assert write(table, stamp(2, epoch=1), 1, 52) is None


# --- Limits -------------------------------------------------------------------------------------


def test_a_window_that_nobody_uses_for_seven_days_is_forgotten_when_another_begins() -> None:
    table = KafkaProducerTable()
    write(table, stamp(0), 1)
    assert write(table, stamp(0, producer_id=8), 1, now_ms=7 * DAY_MS) is None
    assert write(table, stamp(1), 1, now_ms=7 * DAY_MS) is None
    assert len(table) == 2
    write(table, stamp(0, producer_id=9), 1, now_ms=14 * DAY_MS + 1)
    assert len(table) == 1
    assert write(table, stamp(2), 1, now_ms=14 * DAY_MS + 1) is ProducerUnknown


def test_old_windows_leave_the_table_a_few_at_a_time() -> None:
    table = KafkaProducerTable()
    for producer_id in range(40):
        write(table, stamp(0, producer_id=producer_id), 1)
    counts = []
    for producer_id in range(40, 44):
        write(table, stamp(0, producer_id=producer_id), 1, now_ms=8 * DAY_MS)
        counts.append(len(table))
    assert counts == [25, 10, 3, 4]


def test_without_room_the_least_recently_used_window_goes() -> None:
    table = KafkaProducerTable(KafkaProducerLimits(window_count_max=2))
    for producer_id in (1, 2):
        write(table, stamp(0, producer_id=producer_id), 1)
    write(table, stamp(1, producer_id=1), 1)
    assert write(table, stamp(0, producer_id=3), 1, now_ms=11 * MINUTE_MS) is None
    assert len(table) == 2
    assert write(table, stamp(1, producer_id=2), 1, now_ms=11 * MINUTE_MS) is ProducerUnknown
    assert write(table, stamp(2, producer_id=1), 1, now_ms=11 * MINUTE_MS) is None


def test_a_window_stays_while_its_client_may_still_repeat_a_batch() -> None:
    table = KafkaProducerTable(KafkaProducerLimits(window_count_max=2))
    for log in (LOG, OTHER_LOG):
        write(table, stamp(0), 1, 5, log=log)
    assert write(table, stamp(0, producer_id=8), 1, now_ms=10 * MINUTE_MS) is Overloaded
    assert write(table, stamp(0), 1, now_ms=10 * MINUTE_MS) == 5
    assert write(table, stamp(1), 1, now_ms=10 * MINUTE_MS) is None


def test_an_append_of_a_producer_with_many_logs_touches_one_row() -> None:
    table = KafkaProducerTable()
    for log in range(1, 1001):
        write(table, stamp(0), 1, log=log)
    before = table.capture()
    write(table, stamp(1), 1, log=500)
    kept = {id(row) for row in table.capture()}
    assert sum(id(row) not in kept for row in before) == 1


# --- Rows ---------------------------------------------------------------------------------------


def test_the_bytes_of_a_row_are_what_they_always_were() -> None:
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
    """What a Kafka broker remembers of one producer in one partition, without bytes and without a limit."""

    epoch: int = -1
    # First and last sequence, and the first offset, of each batch of this epoch.
    batches: list[tuple[int, int, int]] = field(default_factory=list)

    def append(self, epoch: int, first: int, record_count: int, offset: int) -> Outcome:
        """Take a batch, or say what a broker says of it."""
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
            # A broker that knows nothing of the producer takes any sequence, and may reorder by that.  We do not.
            return ProducerUnknown if self.epoch < 0 else OutOfSequence
        else:
            self.epoch, self.batches = epoch, []
        self.batches.append((first, last, offset))
        return None


def any_batch(random: Random, known: KafkaPartition) -> tuple[int, int, int]:
    """Return epoch, sequence and count of a batch that a client might send: most often the next one, or a repeat."""
    epoch = max(known.epoch, 0)
    # Some are so large that sequences begin again after a few of them.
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
def test_the_table_answers_as_a_kafka_broker_does(seed: int) -> None:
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

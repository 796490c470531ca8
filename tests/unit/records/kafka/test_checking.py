"""A batch is stored only if every Kafka client can read it."""

import pytest

from distlog.records.kafka import BatchRefused, check_batch, is_large
from tests.support.record_batches import ENCODERS, InputRecord, batch, encoded, record, varint

SIZE_MAX = 1 << 20
RECORDS = [InputRecord(1_000 + at % 3, b"k%d" % at, b"v" * at, [("n", b"x")]) for at in range(40)]


@pytest.mark.parametrize("client", ENCODERS)
@pytest.mark.parametrize("codec", range(5))
@pytest.mark.parametrize("count", [1, 2, 40])
def test_client_batches_are_accepted_unchanged(client: str, codec: int, count: int) -> None:
    data = encoded(ENCODERS[client], RECORDS[:count], codec)
    checked = check_batch(data, size_max=SIZE_MAX)
    assert checked.data is data
    assert checked.record_count == count
    assert checked.greatest_timestamp == max(each.timestamp_ms for each in RECORDS[:count])


@pytest.mark.parametrize(
    ("data", "kafka_error"),
    [
        (b"", 87),
        (batch(record())[:60], 87),
        (batch(record(), magic=0), 43),
        (batch(record(), magic=1), 43),
        (batch(record(), magic=3), 43),
        (batch(record()) + b"\0", 87),
        (batch(record())[:-1], 87),
        (batch(record())[:-1] + b"\1", 2),
        (batch(record(), attributes=0b1000), 87),
        (batch(record(), attributes=0b1_0000), 53),
        (batch(record(), attributes=0b10_0000), 87),
        (batch(record(), attributes=0b100_0000), 87),
        (batch(record(), attributes=5), 87),
        (batch(record(), count=0), 87),
        (batch(record(), count=-1), 87),
        (batch(record(), count=2), 87),
        (batch(record(), count=1 << 30), 87),
        (batch(record(), last_offset_delta=1), 87),
        (batch(record() + record(1)), 87),
        (batch(record() + b"\0"), 87),
        (batch(record(1)), 87),
        (batch(record() + record(), count=2), 87),
        (batch(record(size=6)), 87),
        (batch(record(size=100)), 87),
        (batch(record(size=-1)), 87),
        (batch(record(attributes=b"\x08")), 87),
        (batch(record(attributes=b"\x80\0")), 87),
        (batch(record(delta=varint(0, 11))), 87),
        (batch(record(key=varint(-2))), 87),
        (batch(record(value=varint(-2))), 87),
        (batch(record(value=varint(9) + b"v")), 87),
        (batch(record(value=varint(1, 6) + b"v")), 87),
        (batch(record(headers=varint(-1))), 87),
        (batch(record(headers=varint(1))), 87),
        (batch(record(headers=varint(1) + varint(-1) + varint(-1))), 87),
        (batch(record(headers=varint(1) + varint(1) + b"\xff" + varint(-1))), 87),
        (batch(record(headers=varint(1) + varint(1) + b"n" + varint(-2))), 87),
    ],
)
def test_batch_that_breaks_consumers_is_refused(data: bytes, kafka_error: int) -> None:
    with pytest.raises(BatchRefused) as refused:
        check_batch(data, size_max=SIZE_MAX)
    assert refused.value.kafka_error == kafka_error


def test_oversized_batch_error_makes_clients_split() -> None:
    data = batch(record())
    check_batch(data, size_max=len(data))
    with pytest.raises(BatchRefused) as refused:
        check_batch(data, size_max=len(data) - 1)
    assert refused.value.kafka_error == 10


def test_missing_max_timestamp_is_repaired() -> None:
    data = batch(record(delta=varint(7)) + record(1), count=2, greatest_timestamp=-1)
    checked = check_batch(data, size_max=SIZE_MAX)
    assert checked.greatest_timestamp == 1_007
    right = batch(record(delta=varint(7)) + record(1), count=2, greatest_timestamp=1_007)
    assert checked.data == right


def test_compressed_and_large_batches_need_worker() -> None:
    small = encoded(ENCODERS["aiokafka"], RECORDS[:1])
    assert not is_large(small)
    assert is_large(encoded(ENCODERS["aiokafka"], RECORDS[:1], 4))
    half = batch(record(value=varint(1 << 20) + bytes(1 << 19)))
    assert not is_large(half)
    assert is_large(half, half)

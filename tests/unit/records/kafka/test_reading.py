"""Every reader gets a Kafka producer's records, and Kafka consumers get every producer's."""

from collections.abc import Sequence
from itertools import product

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.records.kafka import (
    BatchRefused,
    KafkaRecord,
    check_batch,
    records_of,
)
from distlog.records.kafka.append_time import with_append_time
from distlog.records.kafka.fetching import kafka_frames
from distlog.records.kafka.reading import LazyBatch, has_gaps, records_from
from distlog.storage.stored_batch import StoredBatch
from tests.support.batch_readers import READERS, seen, stored
from tests.support.gaps import control_batch, sparse_batch
from tests.support.record_batches import ENCODERS, InputRecord, encoded

MANY = [
    InputRecord(
        1_000 + at, b"k%d" % at if at % 3 else None, b"v" * at if at % 5 else None, [("n", None)]
    )
    for at in range(50)
]
FEW = [InputRecord(2_000, b"", b"", [("é", b"x"), ("é", b"")]), InputRecord(1_500, None, b"last")]


def produced(*batches: Sequence[InputRecord], codec: int = 0) -> StoredBatch:
    made = [encoded(ENCODERS["aiokafka"], batch, codec) for batch in batches]
    return stored(Block.join([Block.from_kafka(batch) for batch in made]))


def expected(*batches: Sequence[InputRecord], base_offset: int = 100) -> list[KafkaRecord]:
    given = [record for batch in batches for record in batch]
    return [
        KafkaRecord(offset, each.value, each.key, tuple(each.headers), each.timestamp_ms)
        for offset, each in enumerate(given, base_offset)
    ]


@pytest.mark.parametrize("codec", range(5))
def test_records_match_produced_ones(codec: int) -> None:
    batch = produced(MANY, FEW, MANY, codec=codec)
    assert list(records_of(batch)) == expected(MANY, FEW, MANY)


@pytest.mark.parametrize(
    "batch",
    [
        encoded(ENCODERS["aiokafka"], FEW, 0),
        encoded(ENCODERS["aiokafka"], MANY[::-1] + MANY, 3),
        bytes(with_append_time(encoded(ENCODERS["aiokafka"], MANY, 0), 1_010)),
        sparse_batch(dict.fromkeys(range(1, 90, 2), (b"k", b"v")), 95),
        control_batch(30),
    ],
    ids=["few", "many", "append time", "sparse", "control"],
)
def test_lazy_batch_gives_the_same_records(batch: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distlog.records.kafka.reading.LAZY_COUNT_MAX", 3)
    records = list(records_of(stored(Block.from_kafka(batch))))
    lazy = LazyBatch(batch, 100)
    for start, stop in product(range(98, 203, 3), (0, 101, 130, 151, 1 << 63)):
        offsets = range(start, stop)
        wanted = [each for each in records if each.offset in offsets]
        rows = lazy.rows(offsets)
        assert list(lazy.records(rows)) == wanted
        assert list(lazy.records(rows[::-1])) == wanted[::-1]
        for time_ms in (-1, 1_010, 1_011, 1_600):
            first = next((each for each in wanted if each.timestamp_ms >= time_ms), None)
            assert lazy.first_at(time_ms, offsets) == first


def test_only_requested_records_are_read() -> None:
    batch = produced(FEW, MANY, FEW)
    records = expected(FEW, MANY, FEW)
    for start in range(99, 155):
        for end in (start, start + 1, start + 3, 200):
            wanted = [each for each in records if start <= each.offset < end]
            assert list(records_of(batch, range(start, end))) == wanted


@pytest.mark.parametrize("reader", READERS)
def test_a_consumer_gets_the_batches_of_a_producer(reader: str) -> None:
    batch = produced(FEW, MANY, FEW, codec=4)
    fetched = b"".join(kafka_frames(batch, 100, 1 << 20))
    assert seen(READERS[reader], fetched) == expected(FEW, MANY, FEW)
    # Start with the batch that has the offset, and return as many as fit.
    from_the_second = b"".join(kafka_frames(batch, 103, 1 << 20))
    assert seen(READERS[reader], from_the_second) == expected(FEW, MANY, FEW)[2:]
    assert seen(READERS[reader], b"".join(kafka_frames(batch, 0, 1))) == expected(FEW)
    assert kafka_frames(batch, 0, 1, at_least_one=False) == []


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("count", [1, 3, 200])
def test_consumer_gets_grpc_records(reader: str, count: int) -> None:
    values = [b"v" * (at * 7 % 300) for at in range(count)]
    plain = stored(Block.from_records(values))
    given = [InputRecord(9_000, None, value) for value in values]
    fetched = b"".join(kafka_frames(plain, 100, 1))
    assert seen(READERS[reader], fetched) == expected(given)


@pytest.mark.parametrize("reader", READERS)
def test_consumer_gets_grpc_keys_and_headers(reader: str) -> None:
    headers = [log_pb2.Header(name="é", value=b"1"), log_pb2.Header(name="é", value=b"")]
    messages = [
        log_pb2.Record(value=b"a", key=b"", headers=headers),
        log_pb2.Record(value=b"b" * 1_000),
        log_pb2.Record(),
    ]
    data = [each.SerializeToString() for each in messages] + [b"\xff no message"]
    batch = stored(Block.from_records(data, ATTRIBUTE_STRUCTURED))
    given = [
        InputRecord(9_000, b"", b"a", [("é", b"1"), ("é", b"")]),
        InputRecord(9_000, None, b"b" * 1_000),
        InputRecord(9_000, None, b""),
        InputRecord(9_000, None, b"\xff no message"),
    ]
    assert seen(READERS[reader], b"".join(kafka_frames(batch, 100, 1))) == expected(given)


def test_all_versions_send_same_bytes() -> None:
    plain = stored(Block.from_records([b"a", b"bc"]))
    assert b"".join(kafka_frames(plain, 100, 1)) == bytes.fromhex(
        "0000000000000064 00000042 00000007 02 2167d992 0000 00000001 0000000000002328 "
        "0000000000002328ffffffffffffffff ffff ffffffff 000000020e 00 00 00 01 02 61 00   10 00 "
        "00 02 01 04 6263 00"
    )


@pytest.mark.parametrize("deltas", [[], [7], [0, 3, 4], list(range(1, 90, 3)), [5, (1 << 31) - 2]])
def test_sparse_records_keep_their_offsets(deltas: list[int]) -> None:
    offset_count = max(deltas, default=4) + 1
    sparse = sparse_batch({delta: (b"k", b"%d" % delta) for delta in deltas}, offset_count)
    blocks = [sparse, control_batch(3), sparse_batch({0: (b"k", b"last")}, 1)]
    batch = stored(Block.join([Block.from_kafka(each) for each in blocks]))
    last = 100 + offset_count + 3
    wanted = [(100 + delta, b"%d" % delta) for delta in deltas] + [(last, b"last")]
    assert has_gaps(batch)
    for start in (*range(100, min(last, 195)), last):
        records, _, next_offset = records_from(batch, start, 1 << 20)
        assert [each[:2] for each in records] == [each for each in wanted if each[0] >= start]
        assert next_offset == last + 1
        some = range(start, start + 5)
        assert [each[:2] for each in records_of(batch, some)] == [
            each for each in wanted if each[0] in some
        ]
    with pytest.raises(BatchRefused):
        check_batch(sparse, size_max=1 << 20)


def test_batches_of_producers_have_no_gaps() -> None:
    assert not has_gaps(produced(FEW, MANY, codec=4))
    assert has_gaps(stored(Block.from_kafka(control_batch(1))))


@pytest.mark.parametrize("before", [[], list(range(30))], ids=["few", "many"])
@pytest.mark.parametrize("deltas", [[41, 40], [40, 50]], ids=["backwards", "outside"])
def test_misplaced_records_are_refused(before: list[int], deltas: list[int]) -> None:
    batch = sparse_batch(dict.fromkeys(before + deltas, (b"k", b"v")), 50)
    with pytest.raises(BatchRefused, match="offset delta"):
        list(records_of(stored(Block.from_kafka(batch))))

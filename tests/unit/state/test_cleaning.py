"""The commands of a compaction pass, and the batches that the cleaner writes."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest
from aiokafka.record.memory_records import MemoryRecords

from distlog.cluster.compaction import cleaner
from distlog.errors import InvalidRequest, OffsetMismatch, TopicNotFound
from distlog.records.block import ATTRIBUTE_KAFKA, PREFIX_SIZE, Block
from distlog.records.kafka import KafkaRecord, sparse
from distlog.records.kafka.control import control_batch
from distlog.records.kafka.encoding import encode_fields
from distlog.records.kafka.fetching import kafka_frames
from distlog.records.kafka.header import CODEC_MASK, HEADER, OFFSET_COUNT_MAX
from distlog.records.kafka.packing import pack
from distlog.records.kafka.reading import records_of
from distlog.records.kafka.sparse import SparseBatches
from distlog.records.kafka.unpacking import GZIP, LZ4, NONE, SNAPPY, ZSTD, unpack
from distlog.state.commands import (
    AbandonCleaning,
    Append,
    AppendCleaned,
    BeginCleaning,
    Command,
    CreateTopic,
    FinishCleaning,
    RaiseLevel,
)
from distlog.state.results import Cleaned
from distlog.state.tombstones import NO_TOMBSTONES, PASS_COUNT_MAX
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.stored_batch import StoredBatch
from tests.support.compacted import (
    compacted,
    kafka_block,
    keyed,
    native_block,
    pass_commands,
    records_in,
)
from tests.support.gaps import sparse_batch
from tests.support.states import Replica

# The ids follow from the entries of `with_records`.
TOPIC_ID = 2
LOG_ID = 4
OUTPUT = AppendCleaned(
    TOPIC_ID, LOG_ID, 0, 5, 1, Block.from_kafka(sparse_batch({2: (b"", b"")}, 3))
)


def with_records(codec: int = NONE) -> Replica:
    replica = Replica()
    replica.apply(RaiseLevel(4), CreateTopic("t", SegmentLimits(), settings=compacted()))
    records = [keyed(key, bytes(100), 1_000 - key[0]) for key in (b"a", b"a", b"b", b"c", b"b")]
    replica.apply(Append(TOPIC_ID, kafka_block(records, codec)), timestamp_ms=77, term=2)
    return replica


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (BeginCleaning(1, 0), InvalidRequest),
        (BeginCleaning(9, 0), TopicNotFound),
        (BeginCleaning(TOPIC_ID, 1), InvalidRequest),
        (OUTPUT, OffsetMismatch),
        (replace(OUTPUT, expected_offset=3), InvalidRequest),
        (replace(OUTPUT, expected_offset=3, block=Block.from_records([b""])), InvalidRequest),
        (FinishCleaning(TOPIC_ID, LOG_ID, 5, 5), OffsetMismatch),
        (FinishCleaning(TOPIC_ID, LOG_ID + 1, 3, 3), InvalidRequest),
        (AbandonCleaning(TOPIC_ID, LOG_ID + 1), InvalidRequest),
    ],
)
def test_command_that_does_not_fit_is_refused(command: Command, error: type) -> None:
    replica = with_records()
    assert replica.apply(BeginCleaning(TOPIC_ID, 0), OUTPUT, term=2) == [Cleaned(LOG_ID)] * 2
    before = replica.capture()
    assert isinstance(replica.apply(command, term=2)[0], error)
    after = replica.capture()
    assert (after.partitions, after.hidden_logs) == (before.partitions, before.hidden_logs)


@pytest.mark.parametrize("codec", [NONE, GZIP, SNAPPY, LZ4, ZSTD])
def test_client_reads_the_output(codec: int) -> None:
    replica = with_records(codec)
    partition = replica.partition("t")
    for command in pass_commands(replica, partition):
        replica.apply(command, timestamp_ms=500, term=3)
    (stored,) = partition.log_at(0).read(0, 1 << 20)
    assert (stored.timestamp_ms, stored.term) == (77, 2)
    batch = MemoryRecords(b"".join(kafka_frames(stored, 0, 1 << 20))).next_batch()
    assert batch.validate_crc()
    assert (batch.compression_type, batch.producer_id, batch.next_offset) == (codec, -1, 5)
    found = [(each.offset, each.key, each.timestamp) for each in batch]
    assert found == [(1, b"a", 903), (3, b"c", 901), (4, b"b", 902)]


@pytest.mark.parametrize("make_block", [kafka_block, native_block])
def test_large_batches_keep_the_last_record_of_each_key(
    make_block: Callable[[list[KafkaRecord]], Block],
) -> None:
    random = Random(1)
    replica = Replica()
    replica.apply(RaiseLevel(4), CreateTopic("t", SegmentLimits(), settings=compacted()))
    partition = replica.partition("t")
    latest = {}
    # The keys have all sizes around the limit of the map.
    # Of the first batch all records stay, and of later ones some.
    keys = [bytes(size) for size in range(100)]
    for chosen in (keys, random.choices(keys, k=60), random.choices(keys, k=60)):
        records = [keyed(key, random.randbytes(random.randrange(200)), 77) for key in chosen]
        for offset, record in enumerate(records, partition.log.next_offset):
            latest[record.key] = record._replace(offset=offset)
        replica.apply(Append(TOPIC_ID, make_block(records)), timestamp_ms=77)
        for command in pass_commands(replica, partition):
            replica.apply(command)
        assert records_in(partition.log_at(0).read(0, 1 << 20), 0) == sorted(latest.values())


def test_wide_gaps_and_distant_times_split_batches() -> None:
    places = ((10, 1), (11, 1 << 60), (12, -1), (12 + OFFSET_COUNT_MAX, 5), (10**10, 5))
    records = [keyed(b"k", None, time_ms)._replace(offset=offset) for offset, time_ms in places]
    batches = SparseBatches(7, 1 << 20)
    offset = 7
    found = []
    offsets, times = zip(*places, strict=True)
    fields = [encode_fields(None, b"k", ())] * len(places)
    for batch in [*batches.add(offsets, times, fields, NONE), *batches.flush()]:
        header = HEADER.unpack_from(batch)
        frames = Block.from_kafka(batch).frames
        found += records_of(StoredBatch(offset, header[6] + 1, ATTRIBUTE_KAFKA, 0, 0, 0, 0, frames))
        assert header[12] == 1, "no batch is empty"
        assert header[5] & CODEC_MASK == NONE
        offset += header[6] + 1
    assert (found, offset) == (records, 10**10 + 1)


@pytest.mark.parametrize("is_strong", [False, True])
@pytest.mark.parametrize("codec", [GZIP, SNAPPY, LZ4, ZSTD])
def test_packed_records_unpack(codec: int, is_strong: bool) -> None:
    data = Random(1).randbytes(100_000) + bytes(100_000)
    assert unpack(codec, pack(codec, data, is_strong=is_strong), len(data)) == data


@pytest.mark.slow
def test_strongly_compressed_record_stays_small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sparse, "LARGE_SIZE", 1 << 20)
    # The usual level of zstd does not look back this far.
    value = Random(1).randbytes(2_200_000) * 2
    batches = SparseBatches(0, 1 << 20)
    fields = [encode_fields(value, b"k", ())]
    (batch,) = *batches.add([0], [1], fields, ZSTD, 2_200_000), *batches.flush()
    assert (len(batch) < 2_300_000, HEADER.unpack_from(batch)[5]) == (True, ZSTD)
    stored = StoredBatch(0, 1, ATTRIBUTE_KAFKA, 0, 0, 0, 0, Block.from_kafka(batch).frames)
    assert [each.value == value for each in records_of(stored)] == [True]


def test_large_record_is_not_compressed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleaner, "LARGE_SIZE", 1000)
    replica = with_records()
    large = keyed(b"large", bytes(2000), 55)
    block = kafka_block([large], GZIP)
    partition = replica.partition("t")
    for blocks in ([kafka_block([keyed(b"c", b"")]), block], [kafka_block([keyed(b"c", b"")])]):
        replica.apply(*(Append(TOPIC_ID, each) for each in blocks), term=3)
        for command in pass_commands(replica, partition):
            replica.apply(command, term=3)
        stored = partition.log_at(0).read(0, 1 << 20)
        assert large._replace(offset=6) in records_in(stored, 0)
        assert any(block.frames[PREFIX_SIZE + HEADER.size :] in each.frames for each in stored)
    assert [each.offset for each in records_in(stored, 0)] == [1, 4, 6, 7]


def test_forgotten_pass_only_delays_tombstones() -> None:
    tombstones = NO_TOMBSTONES
    for number in range(1, 100):
        tombstones = tombstones.after_pass(10 * number, 0, 1000 * number)
    assert len(tombstones.passes) == PASS_COUNT_MAX
    assert all(tombstones.horizon(1000 * number) <= 10 * number for number in range(100))
    assert (tombstones.horizon(1000), tombstones.horizon(99_000)) == (10, 990)


def with_gaps(gap: int) -> Replica:
    """Return a partition with four records, whose second has the offset `gap`."""
    replica = Replica()
    replica.apply(RaiseLevel(4), CreateTopic("t", SegmentLimits(), settings=compacted()))
    sparse_batches = SparseBatches(0, batch_size=1)
    offsets = [0, gap, gap + 1, gap + 2_000_000]
    fields = [encode_fields(b"value", key, ()) for key in (b"a", b"b", b"c", b"a")]
    batches = [*sparse_batches.add(offsets, [1] * 4, fields, NONE), *sparse_batches.flush()]
    for batch in (*batches, control_batch(2_000_000)):
        replica.apply(Append(TOPIC_ID, Block.from_kafka(batch)))
    return replica


@pytest.mark.parametrize("gap", [2_000_000, 10**12])
def test_gaps_take_no_room_in_the_map(gap: int) -> None:
    replica = with_gaps(gap)
    partition = replica.partition("t")
    for command in pass_commands(replica, partition):
        replica.apply(command)
    assert partition.log.start_offset == gap + 2_000_001
    assert all(each.offset >= gap for each in records_in(partition.clean.read(0, 1 << 20), 0))
    kept = records_in(partition.clean.read(gap, 1 << 20), 0)
    assert [(each.offset - gap, each.key) for each in kept] == [
        (0, b"b"),
        (1, b"c"),
        (2_000_000, b"a"),
    ]


def test_pass_over_gaps_ends_where_the_map_is_full() -> None:
    replica = with_gaps(100)
    partition = replica.partition("t")
    for command in pass_commands(replica, partition, key_count_max=2):
        replica.apply(command)
    assert partition.log.start_offset == 101

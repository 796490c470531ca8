"""Kafka record batches.  Every client must read an accepted batch the same way."""

import struct
from contextlib import suppress
from random import Random

from distlog.client.records import structured_record
from distlog.records.block import ATTRIBUTE_STRUCTURED, PREFIX_SIZE, Block
from distlog.records.kafka import BatchRefused, check_batch, records_of
from distlog.records.kafka.converting import convert_blocks
from distlog.records.kafka.fetching import converted_singly
from distlog.records.kafka.header import HEADER_SIZE
from distlog.records.kafka.mirrored import mirrored_block
from distlog.records.kafka.reading import LazyBatch, has_gaps, is_gap
from distlog.records.messages import ROUND_COUNT_MIN, read_blocks
from distlog.records.pieces import Malformed
from tests.fuzz.parsers.parser import Parser, changed_bytes
from tests.support.batch_readers import READERS, seen, stored
from tests.support.gaps import control_batch, sparse_batch
from tests.support.mirrored import OLD_MS, batches_of, record_at
from tests.support.mixed_blocks import message_of
from tests.support.record_batches import ENCODERS, InputRecord, encoded, sealed

FEW = [
    InputRecord(2_000, b"", b"", [("\u00e9", b"x"), ("\u00e9", b"")]),
    InputRecord(1_500, None, b"last"),
]
# Enough records for the columnar reader.
MANY = [InputRecord(1_000 + at, b"k%d" % at, b"v" * at, [("n", None)]) for at in range(50)]
CODECS = range(5)
ATTRIBUTES = 21


def record_batch_parsers() -> list[Parser[bytes]]:
    batches = [
        encoded(ENCODERS["aiokafka"], given, codec) for given in (FEW, MANY) for codec in CODECS
    ]
    sparse = [
        sparse_batch(dict.fromkeys(range(1, count, 3), (b"k", b"v")), count)
        for count in (1, 9, 100)
    ]
    records = [record_at(offset, OLD_MS - offset) for offset in range(2, 150, 3)]
    mirrored = [
        *batches_of([record_at(1 << 31)]),
        *batches_of(records[:3]),
        *batches_of(records[:3], append_time=OLD_MS),
        *batches_of(records),
        *batches_of(records, codec=1),
    ]
    messages = [message_of(record) for record in (*FEW, InputRecord(0, b"k", b"v" * 130))]
    return [
        Parser("Record", messages, read_message, (Malformed,), changed_bytes, 3),
        Parser("mirrored Kafka batch", mirrored, read_mirrored, (BatchRefused,), batch_field, 3),
        Parser("Kafka record batch", batches, read_batch, (BatchRefused,), batch_field, 3),
        Parser(
            "Kafka batch with gaps",
            [*sparse, control_batch(5)],
            read_sparse,
            (BatchRefused,),
            batch_field,
        ),
    ]


def read_message(data: bytes) -> object:
    """Read a `Record` with NumPy.  Protobuf must read an accepted message the same way."""
    # Many headers are found in rounds, and a few by a walk.
    count = 1 if len(data) % 2 else ROUND_COUNT_MIN
    messages = [data, message_of(FEW[0])] * count + [data]
    frames = Block.from_records(messages).frames
    fields = read_blocks([frames], [len(messages)], ATTRIBUTE_STRUCTURED)
    found = zip(
        fields.values.cut(frames), fields.keys.cut(frames), fields.headers(None), strict=False
    )
    assert list(found) == [structured_record(0, message, 0)[1:4] for message in messages]
    [records] = convert_blocks([frames], [len(messages)], ATTRIBUTE_STRUCTURED)
    assert records == converted_singly(frames, len(messages), ATTRIBUTE_STRUCTURED)
    return records


def read_batch(data: bytes) -> object:
    """Check a batch as a node does.  All readers must agree on an accepted batch."""
    checked = check_batch(data, size_max=1 << 20)
    records = read_by_all(bytes(checked.data))
    assert len(records) == checked.record_count
    return records


def read_mirrored(data: bytes) -> object:
    """As `read_batch`.  An accepted batch is a gap, or ends with a record."""
    block = mirrored_block(data, size_max=1 << 20)
    batch = stored(block)
    try:
        offsets = [record.offset for record in records_of(batch)]
    except BatchRefused as error:
        raise AssertionError("an accepted batch is unreadable") from error
    if offsets:
        assert offsets[-1] == batch.next_offset - 1
        read_by_all(bytes(block.frames[PREFIX_SIZE:]))
    return offsets


def read_by_all(data: bytes) -> list[tuple[object, ...]]:
    batch = stored(Block.from_kafka(data))
    records = [tuple(record) for record in records_of(batch)]
    fetched = struct.pack(">q", batch.base_offset) + data[8:]
    for name, reader in READERS.items():
        # aiokafka returns None for a missing timestamp.
        found = [(*rest, -1 if ms is None else ms) for *rest, ms in seen(reader, fetched)]
        assert found == records, name
    return records


def read_sparse(data: bytes) -> object:
    """Read a batch as a client does.  Its records must be in order, and inside its offsets."""
    if len(data) < HEADER_SIZE:
        return None
    batch = stored(Block.from_kafka(data))
    lazily = read_lazily(data, batch.base_offset)
    records = list(records_of(batch))
    assert lazily == (records, next((each for each in records if each.timestamp_ms >= 1), None))
    offsets = [record.offset for record in records]
    assert offsets == sorted(set(offsets))
    assert all(batch.base_offset <= offset < batch.next_offset for offset in offsets)
    assert has_gaps(batch) == (len(offsets) < batch.record_count)
    assert is_gap(batch, range(batch.base_offset, batch.next_offset)) == (not offsets)
    return offsets


def read_lazily(data: bytes, base_offset: int) -> object:
    """Return the records and the first one with a time; None if the batch is refused."""
    with suppress(BatchRefused):
        lazy = LazyBatch(data, base_offset)
        offsets = range(1 << 62)
        first = lazy.first_at(1, offsets)
        return list(lazy.records(lazy.rows(offsets))), first
    return None


def batch_field(data: bytes, source: Random) -> bytes:
    """Change up to three bytes after the checksum, and repair size and checksum."""
    if source.random() < 0.3:
        return sealed(changed_bytes(data, source))
    octets = bytearray(data)
    for _ in range(source.randint(1, 3)):
        place = source.randrange(ATTRIBUTES, len(octets))
        octets[place] = source.choice((0, 1, 2, 3, 127, 128, 129, 255, source.randrange(256)))
    return sealed(bytes(octets))

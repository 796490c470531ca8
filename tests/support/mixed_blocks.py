"""Draws the records of distlog's own clients, and frames them with protobuf's library."""

from collections.abc import Sequence
from random import Random

from distlog.api.log.v1 import log_pb2
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from tests.support.record_batches import InputRecord

# Around the sizes at which a varint of protobuf or of Kafka grows.
EDGE_SIZES = (0, 1, 55, 56, 57, 63, 64, 127, 128, 8183, 8184, 8191, 8192, 16383, 16384)
NAMES = ("", "n", "traceparent", "é", "\U0001f4a5" * 20, "\0")
# Contents that look like tags, sizes and prefixes.
OCTETS = b"\0\0\0\0\x01\x0a\x12\x1a\x80\xff"


def drawn_records(source: Random, count: int, *, is_plain: bool = False) -> list[InputRecord]:
    """Return records without a time.  Each call has its own share of keys and of headers."""
    stock = bytes(source.choices(OCTETS, k=64)) * 260
    same_size = source.choice((None, None, 0, 100))
    key_share = 0 if is_plain else source.choice((0, 0.5, 1))
    header_counts = (0,) if is_plain else source.choice(((0,), (1,), (0, 0, 1, 2, 5)))

    def data() -> bytes:
        size = source.choice(EDGE_SIZES) if source.random() < 0.05 else source.randrange(150)
        start = source.randrange(64)
        return stock[start : start + (size if same_size is None else same_size)]

    def record() -> InputRecord:
        key = data() if source.random() < key_share else None
        headers = [(source.choice(NAMES), data()) for _ in range(source.choice(header_counts))]
        return InputRecord(-1, key, data(), headers)

    return [record() for _ in range(count)]


def message_of(record: InputRecord) -> bytes:
    headers = [log_pb2.Header(name=name, value=value) for name, value in record.headers]
    return log_pb2.Record(key=record.key, headers=headers, value=record.value).SerializeToString()


def block_of(records: Sequence[InputRecord], *, is_plain: bool = False) -> Block:
    if is_plain:
        return Block.from_records([record.value for record in records])
    return Block.from_records(list(map(message_of, records)), ATTRIBUTE_STRUCTURED)

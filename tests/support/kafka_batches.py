"""Kafka record batches as clients send them, made by a client's own library."""

from collections.abc import Sequence

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from distlog.records.block import Block

NONE, GZIP, SNAPPY, LZ4, ZSTD = range(5)


def kafka_batch(
    values: Sequence[bytes | None],
    timestamps: Sequence[int] | int = 1_000,
    *,
    codec: int = NONE,
    key: bytes | None = None,
    keys: Sequence[bytes | None] = (),
    producer: tuple[int, int, int] = (-1, -1, -1),
    is_transactional: bool = False,
    headers: Sequence[list[tuple[str, bytes]]] = (),
) -> bytes:
    """Return a batch of these values.

    `timestamps` is one time for all records, or a time for each.  `keys` has a key for each record,
    and `headers` has its headers.

    `producer` is the id, the epoch and the first record's sequence.
    """
    builder = DefaultRecordBatchBuilder(2, codec, is_transactional, *producer, 1 << 30)
    for number, value in enumerate(values):
        at = timestamps if isinstance(timestamps, int) else timestamps[number]
        own = headers[number] if headers else []
        builder.append(number, at, keys[number] if keys else key, value, own)
    return bytes(builder.build())


def kafka_block(batches: Sequence[Sequence[bytes]], timestamp_ms: int = 1_000) -> Block:
    """Return a block of several batches with these values, as an entry carries it."""
    return Block.join([Block.from_kafka(kafka_batch(values, timestamp_ms)) for values in batches])

"""Kafka record batches as clients send them, made by a client's own library."""

from __future__ import annotations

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
    producer: tuple[int, int, int] = (-1, -1, -1),
) -> bytes:
    """Return a batch of these values; `timestamps` are those of all, or of each.

    producer: its id, its epoch and the sequence of the first record.
    """
    builder = DefaultRecordBatchBuilder(2, codec, 0, *producer, 1 << 30)
    for number, value in enumerate(values):
        at = timestamps if isinstance(timestamps, int) else timestamps[number]
        builder.append(number, at, key, value, [])
    return bytes(builder.build())


def kafka_block(batches: Sequence[Sequence[bytes]], timestamp_ms: int = 1_000) -> Block:
    """Return the block of several batches, given their values, as an entry brings them to a log."""
    return Block.join([Block.from_kafka(kafka_batch(values, timestamp_ms)) for values in batches])

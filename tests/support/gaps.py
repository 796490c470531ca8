"""Kafka batches with gaps, as compaction and aborted transactions leave them."""

import struct
from collections.abc import Mapping, Sequence

from distlog.records.block import Block, crc32c
from distlog.records.kafka import header
from distlog.records.kafka.encoding import encode_batch, encode_fields, encode_placed


def sparse_batch(
    records: Mapping[int, tuple[bytes | None, bytes | None]], offset_count: int, attributes: int = 0
) -> bytes:
    """Return a batch of `offset_count` offsets.  records: key and value by offset delta."""
    data = b"".join(
        encode_placed(delta, encode_fields(value, key, ()))
        for delta, (key, value) in records.items()
    )
    batch = bytearray(encode_batch(data, len(records), 0, 0, 1_000, attributes))
    header.LAST_OFFSET_DELTA.pack_into(batch, header.LAST_OFFSET_DELTA_POSITION, offset_count - 1)
    struct.pack_into(">I", batch, header.CRC_POSITION, crc32c(batch[header.ATTRIBUTES_POSITION :]))
    return bytes(batch)


def control_batch(offset_count: int) -> bytes:
    """Return a commit marker that covers `offset_count` offsets."""
    marker = (b"\0\0\0\1", bytes(6))
    return sparse_batch(
        {offset_count - 1: marker}, offset_count, header.CONTROL | header.TRANSACTIONAL
    )


def numbered_block(first: int, layout: Sequence[str]) -> Block:
    """Return Kafka batches from offset `first` on, one for each text.

    The value of a record is its offset.

    A text has a character for each offset: "r" for a record, "-" for a compacted one, and only "x"
    for a control batch.
    """
    blocks = []
    for text in layout:
        records = {at: (b"k", b"%d" % (first + at)) for at, kind in enumerate(text) if kind == "r"}
        batch = control_batch(len(text)) if "x" in text else sparse_batch(records, len(text))
        blocks.append(Block.from_kafka(batch))
        first += len(text)
    return Block.join(blocks)

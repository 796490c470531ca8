"""Reads consecutive stored batches of any format into one `Piece`, and knows when that pays."""

import math
from collections.abc import Sequence
from itertools import takewhile

from distlog.base.lazy_numpy import np
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.records.kafka import BatchRefused
from distlog.records.kafka.reading import StoredRecords, kafka_piece
from distlog.records.messages import read_blocks
from distlog.records.pieces import Malformed, Piece

# The calls of NumPy take as long as decoding this many records one by one.
PIECE_COUNT_MIN = 100
# Kafka batches with fewer offsets than this, on average, are faster one by one.
KAFKA_COUNT_MIN = 2


def is_piece_faster(stored: Sequence[StoredRecords], offsets: range) -> bool:
    """Tell whether `read_piece` is the fastest way to make records of the first stored batches."""
    if len(offsets) < PIECE_COUNT_MIN:
        return False
    alike = _alike(stored)
    count = min(_end(alike), offsets.stop) - offsets.start
    if count < PIECE_COUNT_MIN or are_tiny(alike):
        return False
    # Large batches of plain values need no parser, so NumPy saves nothing.
    return bool(alike[0].attributes) or count < PIECE_COUNT_MIN * len(alike)


def are_tiny(stored: Sequence[StoredRecords]) -> bool:
    """Tell whether these are Kafka batches of which most have a single record."""
    count = _end(stored) - stored[0].base_offset
    return bool(stored[0].attributes & ATTRIBUTE_KAFKA) and count < KAFKA_COUNT_MIN * len(stored)


def read_piece(
    stored: Sequence[StoredRecords], offsets: range, size_max: int, step_count_max: float = math.inf
) -> tuple[Piece, int] | None:
    """Read the first stored batches, as long as they have one format.

    Args:
        size_max: Reading stops after the stored batch with which so many bytes are unpacked.
        step_count_max: As in `read_blocks`.

    Returns:
        The piece, and the end of its offsets within `offsets`.  It may also have records outside
        `offsets`.  None if the batches are unusual or malformed, or have no record.
    """
    alike = _alike(stored)
    try:
        if alike[0].attributes & ATTRIBUTE_KAFKA:
            piece, stop = kafka_piece(alike, offsets, size_max)
            return piece, min(stop, offsets.stop)
        counts = [batch.record_count for batch in alike]
        blocks = [batch.frames for batch in alike]
        fields = read_blocks(blocks, counts, alike[0].attributes, step_count_max)
    except BatchRefused, Malformed:
        return None
    times_ms = np.array([batch.timestamp_ms for batch in alike]).repeat(counts)
    piece = Piece(np.arange(alike[0].base_offset, _end(alike)), times_ms, fields)
    return piece, min(_end(alike), offsets.stop)


def _alike(stored: Sequence[StoredRecords]) -> list[StoredRecords]:
    attributes = stored[0].attributes
    return list(takewhile(lambda batch: batch.attributes == attributes, stored))


def _end(stored: Sequence[StoredRecords]) -> int:
    return stored[-1].base_offset + stored[-1].record_count

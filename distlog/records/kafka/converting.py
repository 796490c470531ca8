"""Converts blocks of plain values or of `Record` messages to Kafka's records, all at once.

    record   size, attributes, time delta, offset delta, key, value, header count, {name, value}

`messages.py` finds the fields of all records, and NumPy copies them.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from distlog.base.lazy_numpy import np
from distlog.records.kafka.encoding import put_varints, varint_sizes
from distlog.records.messages import read_blocks
from distlog.records.pieces import Fields, Numbers, Octets, RecordFields


def convert_blocks(
    blocks: Sequence[bytes | memoryview], record_counts: Sequence[int], attributes: int
) -> list[bytes]:
    """Return the records of each block, which is given by its frames.

    Raises Malformed if the blocks must be converted one by one.
    """
    records = read_blocks(blocks, record_counts, attributes)
    counts = np.array(record_counts, dtype=np.int64)
    next_rows = counts.cumsum()
    offset_deltas = np.arange(next_rows[-1]) - (next_rows - counts).repeat(counts)
    output, ends = _encode(records, offset_deltas)
    bounds = pairwise([0, *ends[next_rows - 1].tolist()])
    return [output[start:end].tobytes() for start, end in bounds]


def _encode(records: RecordFields, offsets: Numbers) -> tuple[Octets, Numbers]:
    """Return the encoded records with these offset deltas, and the end of each."""
    frames, keys, values, header_counts, *headers = records
    has_headers = len(records.header_names.sizes) > 0
    offset_sizes = varint_sizes(offsets)
    count_sizes = varint_sizes(header_counts)
    sized_keys = _Sized(keys)
    sized_values = _Sized(values)
    # The attributes and the time delta are two zeros.
    sizes = 2 + offset_sizes + sized_keys.sizes + sized_values.sizes + count_sizes
    if has_headers:
        names, contents = map(_Sized, headers)
        # For each header, and for the end: the size of all earlier headers in the block.
        earlier = np.zeros(len(names.sizes) + 1, dtype=np.int64)
        (names.sizes + contents.sizes).cumsum(out=earlier[1:])
        next_slots = header_counts.cumsum()
        sizes += earlier[next_slots] - earlier[next_slots - header_counts]
    size_sizes = varint_sizes(sizes)
    ends = (size_sizes + sizes).cumsum()
    output = np.zeros(int(ends[-1]), dtype=np.uint8)
    at = ends - sizes
    put_varints(output, at - size_sizes, sizes)
    at += 2
    put_varints(output, at, offsets)
    at = sized_keys.put(output, at + offset_sizes, frames)
    at = sized_values.put(output, at, frames)
    if has_headers:
        put_varints(output, at, header_counts)
        at = earlier[:-1] + (ends - earlier[next_slots]).repeat(header_counts)
        contents.put(output, names.put(output, at, frames), frames)
    return output, ends


class _Sized:
    """Fields in Kafka's encoding: a size, and then the contents."""

    def __init__(self, fields: Fields) -> None:
        self._fields = fields
        self._size_sizes = varint_sizes(fields.sizes)
        self.sizes = self._size_sizes + np.maximum(fields.sizes, 0)

    def put(self, output: Octets, at: Numbers, frames: bytes) -> Numbers:
        """Write each field at its position, and return where it ends."""
        put_varints(output, at, self._fields.sizes)
        self._fields.copy(frames, output, at + self._size_sizes)
        return at + self.sizes

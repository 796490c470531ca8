"""Converts blocks of plain values or of `Record` messages to Kafka's records, all at once.

    Record   [0a size key] {12 size [0a size name] [12 size value]} [1a size value]
    Kafka    size, attributes, time delta, offset delta, key, value, header count, {name, value}

Python walks from frame to frame.  NumPy finds the fields of all records, and copies them.  It reads
only the form above, which protobuf's libraries write.  Protobuf itself must decide what any other
bytes mean, so they raise Irregular.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from distlog.base.lazy_numpy import np
from distlog.records import tags
from distlog.records.block import ATTRIBUTE_STRUCTURED, PREFIX_SIZE, FramesMalformed, frame_lengths
from distlog.records.kafka.columns import Numbers
from distlog.records.kafka.encoding import put_varints, varint_sizes

if TYPE_CHECKING:
    import numpy.typing as npt

type Octets = npt.NDArray[np.uint8]

# A size of four groups of 7 bits exceeds that of any record.
SIZE_SHIFT_MAX = 21
# Looking for one more header in all records takes as long as converting this many records or
# headers one by one.
ROUND_COUNT = 8


class Irregular(Exception):
    """The records must be converted one by one."""


class Fields(NamedTuple):
    """Where the contents of fields lie in the frames.  A missing field is empty."""

    starts: Numbers
    sizes: Numbers

    @property
    def ends(self) -> Numbers:
        return self.starts + self.sizes


class Records(NamedTuple):
    """The fields of records.  A null key has the size -1."""

    keys: Fields
    values: Fields
    header_counts: Numbers
    # The names and the values of all headers; None if there is no header.
    headers: tuple[Fields, Fields] | None = None


def convert_blocks(
    blocks: Sequence[bytes | memoryview], record_counts: Sequence[int], attributes: int
) -> list[bytes]:
    """Return the records of each block, which is given by its frames.

    Raises Irregular, also for malformed frames.
    """
    frames = b"".join(blocks)
    counts = np.array(record_counts, dtype=np.int64)
    next_rows = counts.cumsum()
    try:
        sizes = frame_lengths(frames, int(next_rows[-1])).astype(np.int64)
    except FramesMalformed:
        raise Irregular from None
    frame_ends = (sizes + PREFIX_SIZE).cumsum()
    if (frame_ends[next_rows - 1] != np.cumsum(list(map(len, blocks)))).any():
        raise Irregular
    data = Fields(frame_ends - sizes, sizes)
    if attributes & ATTRIBUTE_STRUCTURED:
        records = _read_messages(frames, data)
    else:
        zeros = np.zeros_like(sizes)
        records = Records(Fields(zeros, zeros - 1), data, zeros)
    offset_deltas = np.arange(len(sizes)) - (next_rows - counts).repeat(counts)
    output, ends = _encode(frames, records, offset_deltas)
    bounds = pairwise([0, *ends[next_rows - 1].tolist()])
    return [output[start:end].tobytes() for start, end in bounds]


def _read_messages(frames: bytes, messages: Fields) -> Records:
    octets = np.frombuffer(frames, dtype=np.uint8)
    ends = messages.ends
    keys = _read_fields(octets, tags.KEY, messages.starts, ends)
    headers, header_counts, at = _read_headers(octets, keys.ends, ends)
    values = _read_fields(octets, tags.VALUE, at, ends)
    if (values.ends != ends).any():
        raise Irregular
    keys.sizes[keys.starts == messages.starts] = -1
    if headers is None:
        return Records(keys, values, header_counts)
    return Records(keys, values, header_counts, _names_and_values(frames, octets, headers))


def _read_fields(octets: Octets, tag: int, at: Numbers, ends: Numbers) -> Fields:
    """Read the field at each position, if it has this tag and begins before its end.

    A field may exceed its end, so the caller must check where the last field ends.
    """
    more = (octets.take(at, mode="clip") == tag) & (at < ends)
    starts = at + more
    sizes = np.zeros(len(at), dtype=np.int64)
    shift = 0
    while np.count_nonzero(more):
        if shift > SIZE_SHIFT_MAX:
            raise Irregular
        groups = octets.take(starts, mode="clip") * more
        sizes |= (groups & 0x7F).astype(np.int64) << shift
        starts += more
        more = groups > 0x7F
        shift += 7
    return Fields(starts, sizes)


def _read_headers(
    octets: Octets, at: Numbers, ends: Numbers
) -> tuple[Fields | None, Numbers, Numbers]:
    """Return all headers in their order, their number in each record, and where they end."""
    counts = np.zeros(len(at), dtype=np.int64)
    rounds: list[tuple[Numbers, Fields]] = []
    found_count = len(at)
    rows = np.arange(len(at))
    # Each round reads the next header of every record that has one left.
    while True:
        positions = at[rows]
        found = _read_fields(octets, tags.HEADER, positions, ends[rows])
        has_header = found.starts > positions
        rows = rows[has_header]
        if not len(rows):
            break
        found = Fields(found.starts[has_header], found.sizes[has_header])
        rounds.append((rows, found))
        at[rows] = found.ends
        counts[rows] = len(rounds)
        found_count += len(rows)
        if len(rounds) * ROUND_COUNT > found_count:
            raise Irregular
    if not rounds:
        return None, counts, at
    slots = counts.cumsum() - counts
    headers = Fields(*np.empty((2, found_count - len(at)), dtype=np.int64))
    for number, (rows, found) in enumerate(rounds):
        slot = slots[rows] + number
        headers.starts[slot] = found.starts
        headers.sizes[slot] = found.sizes
    return headers, counts, at


def _names_and_values(frames: bytes, octets: Octets, headers: Fields) -> tuple[Fields, Fields]:
    ends = headers.ends
    names = _read_fields(octets, tags.HEADER_NAME, headers.starts, ends)
    values = _read_fields(octets, tags.HEADER_VALUE, names.ends, ends)
    if (values.ends != ends).any():
        raise Irregular
    # A zero follows each name, so that no character spans two names.
    text_ends = (names.sizes + 1).cumsum()
    text = np.zeros(int(text_ends[-1]), dtype=np.uint8)
    _copy(text, text_ends - names.sizes - 1, frames, names)
    try:
        text.tobytes().decode()
    except UnicodeDecodeError:
        raise Irregular from None
    return names, values


def _encode(frames: bytes, records: Records, offsets: Numbers) -> tuple[Octets, Numbers]:
    """Return the encoded records with these offset deltas, and the end of each."""
    keys, values, header_counts, headers = records
    offset_sizes = varint_sizes(offsets)
    count_sizes = varint_sizes(header_counts)
    sized_keys = _Sized(keys)
    sized_values = _Sized(values)
    # The attributes and the time delta are two zeros.
    sizes = 2 + offset_sizes + sized_keys.sizes + sized_values.sizes + count_sizes
    if headers is not None:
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
    if headers is not None:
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
        _copy(output, at + self._size_sizes, frames, self._fields)
        return at + self.sizes


def _copy(output: Octets, at: Numbers, frames: bytes, fields: Fields) -> None:
    """Copy the contents of each field to its position.

    NumPy copies only items of one width at a time.  Two items, which may overlap, cover any field
    of up to twice their width.  So each round copies the smallest fields that are left, and the
    width at least doubles.
    """
    starts, sizes = fields
    greatest = int(sizes.max())
    done_size = 0
    while done_size < greatest:
        width = int(sizes.min(initial=greatest, where=sizes > done_size))
        done_size = 2 * width
        rows = ((sizes >= width) & (sizes <= done_size)).nonzero()[0]
        source = np.ndarray(len(frames) - width + 1, f"V{width}", frames, strides=(1,))
        target = np.ndarray(len(output) - width + 1, f"V{width}", output, strides=(1,))
        from_at = starts[rows]
        to_at = at[rows]
        target[to_at] = source[from_at]
        if width < greatest:
            rests = sizes[rows] - width
            target[to_at + rests] = source[from_at + rests]

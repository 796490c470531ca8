"""Finds the fields in blocks of plain values or of `Record` messages, for many records at once.

    Record   [0a size key] {12 size [0a size name] [12 size value]} [1a size value]

Python walks from frame to frame, and NumPy finds the fields.  This is the only parser of `Record`
beside protobuf.  It reads only the form above, which protobuf's libraries write.  Protobuf itself
must decide what any other bytes mean, so they raise Malformed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from google.protobuf.message import DecodeError

from distlog.api.large_field import read_field
from distlog.base.lazy_numpy import np
from distlog.records import tags
from distlog.records.block import ATTRIBUTE_STRUCTURED, PREFIX_SIZE, FramesMalformed, frame_ends
from distlog.records.pieces import Fields, Malformed, Numbers, Octets, RecordFields

# A size of four groups of 7 bits exceeds that of any record.
SIZE_SHIFT_MAX = 21
# Once fewer records than this may have headers left, a walk through them is faster than NumPy.
ROUND_COUNT_MIN = 32
# A round takes about as long as so many steps of that walk.
ROUND_STEP_COUNT = 50


def read_blocks(
    blocks: Sequence[bytes | memoryview],
    record_counts: Sequence[int],
    attributes: int,
    step_count_max: float = math.inf,
) -> RecordFields:
    """Return the fields of all records in blocks of one format, which are given by their frames.

    Raises Malformed, also for malformed frames, and if finding the headers takes longer than
    `step_count_max` steps of a walk.
    """
    frames = b"".join(blocks)
    is_structured = attributes & ATTRIBUTE_STRUCTURED
    if is_structured and ROUND_STEP_COUNT * _first_header_count(frames) > step_count_max:
        # The other records are probably alike, so give up before any work.
        raise Malformed
    try:
        ends = frame_ends(frames, sum(record_counts))
    except FramesMalformed:
        raise Malformed from None
    starts = np.concatenate(([0], ends[:-1])) + PREFIX_SIZE
    if len(blocks) > 1:
        block_ends = ends[np.array(record_counts).cumsum() - 1]
        if (block_ends != np.array(list(map(len, blocks))).cumsum()).any():
            raise Malformed
    contents = Fields(starts, ends - starts)
    if is_structured:
        return _read_messages(frames, contents, step_count_max)
    zeros = np.zeros_like(ends)
    none = Fields(zeros[:0], zeros[:0])
    return RecordFields(frames, Fields(starts, zeros - 1), contents, zeros, none, none)


def _first_header_count(frames: bytes) -> int:
    end = min(PREFIX_SIZE + int.from_bytes(frames[:PREFIX_SIZE], "little"), len(frames))
    position = PREFIX_SIZE
    if position < end and frames[position] == tags.KEY:
        _, position = _field_at(frames, position)
    found, _ = _walk_headers(frames, position, end)
    return len(found)


def _read_messages(frames: bytes, messages: Fields, step_count_max: float) -> RecordFields:
    starts = messages.starts
    ends = messages.ends
    octets = np.frombuffer(frames, dtype=np.uint8)
    keys = _read_fields(octets, tags.KEY, starts, ends)
    at = keys.ends
    keys.sizes[keys.starts == starts] = -1
    headers, header_counts = _read_headers(frames, at, ends, step_count_max)
    values = _read_last_fields(octets, tags.VALUE, at, ends)
    if not len(headers.sizes):
        return RecordFields(frames, keys, values, header_counts, headers, headers)
    names = _read_fields(octets, tags.HEADER_NAME, headers.starts, headers.ends)
    contents = _read_last_fields(octets, tags.HEADER_VALUE, names.ends, headers.ends)
    _check_texts(frames, names)
    return RecordFields(frames, keys, values, header_counts, names, contents)


def _read_fields(octets: Octets, tag: int, at: Numbers, ends: Numbers) -> Fields:
    """Read the field at each position, if it has this tag and begins before its end.

    A missing field is empty.  A field may exceed its end, which `_read_last_fields` finds.
    """
    more = (octets.take(at, mode="clip") == tag) & (at < ends)
    starts = at + more
    sizes = np.zeros(len(at), dtype=np.int64)
    shift = 0
    while np.count_nonzero(more):
        if shift > SIZE_SHIFT_MAX:
            raise Malformed
        groups = octets.take(starts, mode="clip") * more
        sizes |= (groups & 0x7F).astype(np.int64) << shift
        starts += more
        more = groups > 0x7F
        shift += 7
    return Fields(starts, sizes)


def _read_last_fields(octets: Octets, tag: int, at: Numbers, ends: Numbers) -> Fields:
    fields = _read_fields(octets, tag, at, ends)
    if np.count_nonzero(fields.ends != ends):
        raise Malformed
    return fields


def _read_headers(
    frames: bytes, at: Numbers, ends: Numbers, step_count_max: float
) -> tuple[Fields, Numbers]:
    """Return all headers in their order, and their number in each record.  Moves `at` past them."""
    octets = np.frombuffer(frames, dtype=np.uint8)
    counts = np.zeros(len(at), dtype=np.int64)
    rounds = []
    rows = np.arange(len(at))
    # Each round reads the next header of every record that has one left.
    while True:
        positions = at[rows]
        rows = rows[(octets.take(positions, mode="clip") == tags.HEADER) & (positions < ends[rows])]
        if len(rows) < ROUND_COUNT_MIN:
            break
        step_count_max -= ROUND_STEP_COUNT
        if step_count_max < 0:
            raise Malformed
        rounds.append(_read_fields(octets, tags.HEADER, at[rows], ends[rows]))
        at[rows] = rounds[-1].ends
        counts[rows] = len(rounds)
    walked: list[tuple[int, int]] = []
    for row in rows.tolist():
        found, at[row] = _walk_headers(frames, int(at[row]), int(ends[row]))
        counts[row] += len(found)
        walked += found
        if len(walked) > step_count_max:
            raise Malformed
    if len(rounds) == 1 and not walked:
        return rounds[0], counts
    rest = np.array(walked, dtype=np.int64).reshape(-1, 2).T
    starts, sizes = np.concatenate([*rounds, rest], axis=1)
    order = starts.argsort(kind="stable")
    return Fields(starts[order], sizes[order]), counts


def _walk_headers(frames: bytes, position: int, end: int) -> tuple[list[tuple[int, int]], int]:
    """Return the start and the size of a record's headers from `position` on, and their end."""
    found = []
    while position < end and frames[position] == tags.HEADER:
        start, next_position = _field_at(frames, position)
        found.append((start, next_position - start))
        position = next_position
    return found, position


def _field_at(frames: bytes, position: int) -> tuple[int, int]:
    """Return the start and the end of the contents of one field."""
    try:
        _, start, end = read_field(frames, position)
    except DecodeError:
        raise Malformed from None
    if 7 * (start - position - 2) > SIZE_SHIFT_MAX:
        raise Malformed
    return start, end


def _check_texts(frames: bytes, names: Fields) -> None:
    # A zero follows each name, so that no character spans two names.
    ends = (names.sizes + 1).cumsum()
    text = np.zeros(int(ends[-1]), dtype=np.uint8)
    names.copy(frames, text, ends - names.sizes - 1)
    try:
        text.tobytes().decode()
    except UnicodeDecodeError:
        raise Malformed from None

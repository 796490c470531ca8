"""Builds Arrow tables of raw records from batches of every format.

NumPy finds where the keys, values and headers of a large batch lie, and Arrow copies them out.
Small and unusual batches are decoded by `decode_from`, which also reports malformed records.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from distlog.client.batches import Batch, Received, Run
from distlog.client.values import NULL, Record
from distlog.records import tags
from distlog.records.block import ATTRIBUTE_KAFKA, ATTRIBUTE_STRUCTURED, PREFIX, PREFIX_SIZE
from distlog.records.kafka import BatchRefused
from distlog.records.kafka.columns import COLUMNS_COUNT_MIN, Malformed, Numbers
from distlog.records.kafka.packing import NO_TIME
from distlog.records.kafka.reading import batch_columns, kafka_batches

HEADERS = pa.list_(pa.struct([("name", pa.string()), ("value", pa.binary())]))
TIME = pa.timestamp("ms", "UTC")
RAW = pa.schema(
    [
        ("_partition", pa.int32()),
        ("_offset", pa.int64()),
        ("_timestamp", TIME),
        ("_key", pa.binary()),
        ("_headers", HEADERS),
        ("_value", pa.binary()),
    ]
)
# A table is full at this many bytes of records, or this many records.
# A single Kafka batch or block is never split between two tables.
TABLE_SIZE = 4 << 20
TABLE_COUNT = 1 << 16
# Each header of a structured record takes a round of NumPy calls.
# For records with more headers than this, Python is faster.
HEADER_ROUNDS_MAX = 32


class Piece(NamedTuple):
    """Records of one partition, as arrays that point into `data`.

    The starts are ascending positions in `data`.  A size of -1 means null.
    """

    data: bytes
    offsets: Numbers
    times_ms: Numbers
    key_starts: Numbers
    key_sizes: Numbers
    value_starts: Numbers
    value_sizes: Numbers
    header_counts: Numbers
    # The headers of all records, with names and values alternating.
    header_starts: Numbers
    header_sizes: Numbers


class TableBuilder:
    """Collects the batches of one partition, in order."""

    def __init__(self, partition: int, count: int | None = None) -> None:
        """Begin the first table.  A table is full at `count` records, or at TABLE_COUNT."""
        self._partition = partition
        self._full_count = min(count or TABLE_COUNT, TABLE_COUNT)
        self._pieces: list[Piece] = []
        # The decoded records of the small batches after the last piece.
        self._loose: list[Record] = []
        # The bytes and the number of the collected records.
        self._size = 0
        self._count = 0
        # The range of requested offsets in the collected batches.
        self._start: int | None = None
        self._stop = 0

    def add(self, batch: Received) -> Iterator[pa.Table]:
        """Collect the requested records of a batch, and yield each table that becomes full.

        Raises AnswerInvalid.
        """
        for part in _parts(batch):
            self._stop = part.wanted.start
            while self._stop < part.wanted.stop:
                if self._start is None:
                    self._start = self._stop
                self._stop = self._collect(part, self._stop)
                if self._size >= TABLE_SIZE or self._count >= self._full_count:
                    yield self.take()

    def _collect(self, part: Received, offset: int) -> int:
        """Collect some records from `offset` on, and return the end of their offsets."""
        piece = None
        if isinstance(part, Run):
            # The table ends with the stored batch that completes its count.
            last = min(offset + self._full_count - self._count, part.wanted.stop) - 1
            part = replace(part, wanted=range(offset, part.from_offset(last).wanted.stop))
        elif part.record_count >= COLUMNS_COUNT_MIN:
            with suppress(Malformed, BatchRefused):
                piece = _kafka(part) if part.attributes & ATTRIBUTE_KAFKA else _native(part)
        if piece is None:
            decoded, stop = part.decode_from(offset)
            records = list(decoded)
            self._loose += records
            self._size += sum(PREFIX_SIZE + len(field) for field in _fields(records))
            self._count += len(records)
            return stop
        self._join_loose()
        self._pieces.append(piece)
        self._size += len(piece.data)
        self._count += len(piece.offsets)
        return part.wanted.stop

    def _join_loose(self) -> None:
        if self._loose:
            self._pieces.append(_piece_of(self._loose))
            self._loose = []

    def take(self) -> pa.Table:
        """Return the collected records with the schema RAW, and begin another table."""
        self._join_loose()
        pieces = self._pieces
        start = self._start or 0
        self._pieces = []
        self._size = 0
        self._count = 0
        self._start = None
        if not pieces:
            return RAW.empty_table()
        joined = _joined(pieces)
        data = pa.py_buffer(joined.data)
        offsets = joined.offsets
        names = _slices(data, joined.header_starts[0::2], joined.header_sizes[0::2])
        contents = _slices(data, joined.header_starts[1::2], joined.header_sizes[1::2])
        headers = pa.ListArray.from_arrays(
            np.concatenate(([0], np.cumsum(joined.header_counts))).astype(np.int32),
            pa.StructArray.from_arrays([names.view(pa.string()), contents], ["name", "value"]),
        )
        columns = [
            pa.array(np.full(len(offsets), self._partition, np.int32)),
            pa.array(offsets),
            pa.array(joined.times_ms, TIME, mask=joined.times_ms == NO_TIME),
            _slices(data, joined.key_starts, joined.key_sizes),
            headers,
            _slices(data, joined.value_starts, joined.value_sizes),
        ]
        first, end = np.searchsorted(offsets, [start, self._stop]).tolist()
        return pa.table(columns, schema=RAW).slice(first, end - first)


def header_values(column: pa.ChunkedArray, name: str) -> pa.Array:
    """Return the values of all headers with this name, without nulls."""
    names, values = column.combine_chunks().flatten().flatten()
    return values.filter(pc.equal(names, name)).drop_null()


def _parts(batch: Received) -> Iterable[Received]:
    """Split a batch into its Kafka batches, and keep those with requested offsets.

    A batch in any other format is returned whole, and so is a run of small batches.
    """
    if isinstance(batch, Run):
        if len(batch.wanted) < COLUMNS_COUNT_MIN * len(batch.rows):
            return [batch]
        return chain.from_iterable(map(_parts, batch.split()))
    if not batch.attributes & ATTRIBUTE_KAFKA:
        return [batch]
    bounds = []
    with suppress(BatchRefused):
        bounds = list(kafka_batches(batch))
    if not bounds or bounds[-1][1] != batch.next_offset:
        # The batch is malformed.  Decoding it raises an error with the reason.
        batch.values()
    wanted = batch.wanted
    return [
        replace(
            batch,
            base_offset=first,
            record_count=end - first,
            frames=batch.frames[start - PREFIX_SIZE : stop],
            wanted=range(max(first, wanted.start), min(end, wanted.stop)),
        )
        for first, end, start, stop in bounds
        if first < wanted.stop and end > wanted.start
    ]


def _kafka(batch: Batch) -> Piece | None:
    """Return the records of one Kafka batch; None if it has too few for NumPy."""
    found = batch_columns(bytes(batch.frames[PREFIX_SIZE:]))
    if found is None:
        return None
    data, first_ms, columns = found
    return Piece(
        data=data,
        offsets=columns.offset_deltas + batch.base_offset,
        times_ms=columns.timestamp_deltas + first_ms,
        key_starts=columns.key_starts,
        key_sizes=columns.key_sizes,
        value_starts=columns.value_starts,
        value_sizes=columns.value_sizes,
        header_counts=columns.header_counts,
        header_starts=columns.header_starts,
        header_sizes=columns.header_sizes,
    )


def _native(batch: Batch) -> Piece:
    """Return the records that a gRPC client wrote.  Raises Malformed for an unusual encoding."""
    data = bytes(batch.frames)
    count = batch.record_count
    ends = _frame_ends(data, count)
    starts = np.concatenate(([0], ends[:-1])) + PREFIX_SIZE
    offsets = np.arange(count) + batch.base_offset
    times_ms = np.full(count, batch.timestamp_ms)
    if batch.attributes & ATTRIBUTE_STRUCTURED:
        return Piece(data, offsets, times_ms, *_structured(data, starts, ends))
    zeros = np.zeros(count, np.int64)
    return Piece(
        data=data,
        offsets=offsets,
        times_ms=times_ms,
        key_starts=starts,
        key_sizes=zeros - 1,
        value_starts=starts,
        value_sizes=ends - starts,
        header_counts=zeros,
        header_starts=zeros[:0],
        header_sizes=zeros[:0],
    )


def _frame_ends(data: bytes, count: int) -> Numbers:
    ends = []
    position = 0
    last = len(data) - PREFIX_SIZE
    unpack = PREFIX.unpack_from
    while position <= last:
        position += PREFIX_SIZE + unpack(data, position)[0]
        ends.append(position)
    if position != len(data) or len(ends) != count:
        raise Malformed
    return np.array(ends)


def _structured(data: bytes, starts: Numbers, ends: Numbers) -> tuple[Numbers, ...]:
    """Parse `log.v1.Record` messages; return the fields of `Piece` from `key_starts` on.

    Raises Malformed unless each message has its fields in order.
    """
    octets = np.frombuffer(data, np.uint8)

    def field(tag: int, at: Numbers, limits: Numbers) -> tuple[Numbers, Numbers, Numbers]:
        """Return the start, size and end of the field with this tag at each position.

        Where the field is missing, the size is -1, and start and end are the given position.
        """
        has_field = (at < limits) & (octets.take(at, mode="clip") == tag)
        # Skip the tag, and read the size, which is a varint.  `more` marks the records whose varint
        # has another byte.  Adding a mask to the positions advances only the marked records.
        more = has_field
        at = at + more
        sizes = np.zeros_like(at)
        for shift in (0, 7, 14, 21):
            if not more.any():
                break
            group = octets.take(at, mode="clip").astype(np.int64)
            sizes |= ((group & 127) << shift) * more
            at = at + more
            more = more & (group > 127)
        if more.any() or (at + sizes > limits).any():
            raise Malformed
        return at, np.where(has_field, sizes, -1), at + sizes

    key_starts, key_sizes, at = field(tags.KEY, starts, ends)
    rounds: list[tuple[Numbers, ...]] = []
    while True:
        inside, sizes, header_ends = field(tags.HEADER, at, ends)
        if not (sizes >= 0).any():
            break
        at = header_ends
        name_starts, name_sizes, inside = field(tags.HEADER_NAME, inside, at)
        content_starts, content_sizes, inside = field(tags.HEADER_VALUE, inside, at)
        if (inside != at).any() or len(rounds) == HEADER_ROUNDS_MAX:
            raise Malformed
        rounds.append((sizes, name_starts, content_starts, name_sizes, content_sizes))
    value_starts, value_sizes, at = field(tags.VALUE, at, ends)
    if (at != ends).any():
        raise Malformed
    # The axes are the record, the header, and the five numbers of a round.
    found = np.array(rounds, np.int64).reshape(len(rounds), 5, len(starts)).transpose(2, 0, 1)
    is_header = found[:, :, 0] >= 0
    header_starts = found[is_header, 1:3].ravel()
    header_sizes = found[is_header, 3:].ravel().clip(0)
    # The names of the headers must be UTF-8.
    try:
        _slices(pa.py_buffer(data), header_starts[::2], header_sizes[::2]).cast(pa.string())
    except pa.ArrowInvalid:
        raise Malformed from None
    counts = is_header.sum(axis=1)
    value_sizes = value_sizes.clip(0)
    return key_starts, key_sizes, value_starts, value_sizes, counts, header_starts, header_sizes


def _fields(records: Sequence[Record]) -> Iterable[bytes]:
    """Return all keys, then all values, then name and value of each header.

    NULL stands for null.
    """
    return chain(
        (NULL if record.key is None else record.key for record in records),
        (record.value for record in records),
        (
            part
            for record in records
            for name, content in record.headers
            for part in (name.encode(), content)
        ),
    )


def _piece_of(records: Sequence[Record]) -> Piece:
    fields = list(_fields(records))
    count = len(records)
    sizes = np.array([-1 if each is NULL else len(each) for each in fields])
    starts = np.cumsum(sizes.clip(0)) - sizes.clip(0)
    keys = slice(count)
    values = slice(count, 2 * count)
    headers = slice(2 * count, None)
    return Piece(
        data=b"".join(fields),
        offsets=np.array([int(record.offset) for record in records]),
        times_ms=np.array([record.timestamp_ms for record in records]),
        key_starts=starts[keys],
        key_sizes=sizes[keys],
        value_starts=starts[values],
        value_sizes=sizes[values],
        header_counts=np.array([len(record.headers) for record in records]),
        header_starts=starts[headers],
        header_sizes=sizes[headers],
    )


def _joined(pieces: Sequence[Piece]) -> Piece:
    """Concatenate pieces, and shift their starts to positions in the joined data."""
    bases = np.cumsum([0, *(len(piece.data) for piece in pieces[:-1])])
    datas, *fields = zip(*pieces, strict=True)
    joined = []
    for name, arrays in zip(Piece._fields[1:], fields, strict=True):
        joined.append(np.concatenate(arrays))
        if name.endswith("_starts"):
            joined[-1] += np.repeat(bases, list(map(len, arrays)))
    return Piece(b"".join(datas), *joined)


def _slices(data: pa.Buffer, starts: Numbers, sizes: Numbers) -> pa.Array:
    """Copy ascending ranges of `data` into an array."""
    # View `data` as an array whose odd elements are the ranges, and whose even elements are the
    # bytes between the ranges.
    bounds = np.zeros(2 * len(starts) + 1, np.int32)
    bounds[1::2] = starts
    bounds[2::2] = starts + sizes.clip(0)
    both = pa.Array.from_buffers(pa.binary(), len(bounds) - 1, [None, pa.py_buffer(bounds), data])
    return both.take(pa.array(np.arange(1, len(bounds), 2), mask=sizes < 0))

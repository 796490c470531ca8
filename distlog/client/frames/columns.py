"""Builds Arrow tables of raw records from batches of every format.

NumPy finds where the keys, values and headers of a large batch lie, and Arrow copies them out.
Small and unusual batches go through `decode_singly`, which also reports malformed records.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from distlog.client.batches import UNPACKED_PART_SIZE, Received, Run
from distlog.client.values import NULL, Record
from distlog.records.block import ATTRIBUTE_KAFKA, PREFIX_SIZE
from distlog.records.kafka import BatchRefused
from distlog.records.kafka.columns import COLUMNS_COUNT_MIN
from distlog.records.kafka.packing import NO_TIME
from distlog.records.kafka.reading import kafka_batches
from distlog.records.pieces import Fields, Piece, RecordFields
from distlog.records.stored import are_tiny, read_piece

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
        wanted = range(offset, part.wanted.stop)
        # The table ends with the stored batch that completes its count.
        stored = part.rows_in(wanted[: self._full_count - self._count])
        wanted = range(offset, min(stored[-1].base_offset + stored[-1].record_count, wanted.stop))
        is_large = len(wanted) >= COLUMNS_COUNT_MIN and not are_tiny(stored)
        found = read_piece(stored, wanted, UNPACKED_PART_SIZE) if is_large else None
        if found is None:
            decoded, stop = replace(part, wanted=wanted).decode_singly(offset)
            records = list(decoded)
            self._loose += records
            self._size += sum(PREFIX_SIZE + len(field) for field in _fields(records))
            self._count += len(records)
            return stop
        piece, stop = found
        self._join_loose()
        self._pieces.append(piece)
        self._size += len(piece.fields.data)
        self._count += len(piece.offsets)
        return stop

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
        offsets = np.concatenate([piece.offsets for piece in pieces])
        times_ms = np.concatenate([piece.times_ms for piece in pieces])
        fields = _joined([piece.fields for piece in pieces])
        names = _array(fields.data, fields.header_names).view(pa.string())
        contents = _array(fields.data, fields.header_values)
        headers = pa.ListArray.from_arrays(
            np.concatenate(([0], np.cumsum(fields.header_counts))).astype(np.int32),
            pa.StructArray.from_arrays([names, contents], ["name", "value"]),
        )
        columns = [
            pa.array(np.full(len(offsets), self._partition, np.int32)),
            pa.array(offsets),
            pa.array(times_ms, TIME, mask=times_ms == NO_TIME),
            _array(fields.data, fields.keys),
            headers,
            _array(fields.data, fields.values),
        ]
        first, end = np.searchsorted(offsets, [start, self._stop]).tolist()
        return pa.table(columns, schema=RAW).slice(first, end - first)


def header_values(column: pa.ChunkedArray, name: str) -> pa.Array:
    """Return the values of all headers with this name, without nulls."""
    names, values = column.combine_chunks().flatten().flatten()
    return values.filter(pc.equal(names, name)).drop_null()


def _parts(batch: Received) -> Iterable[Received]:
    """Split a batch into its Kafka batches, and keep those with requested offsets.

    A batch in any other format is returned whole, and so is a run without large Kafka batches.
    """
    if isinstance(batch, Run):
        is_small = len(batch.wanted) < COLUMNS_COUNT_MIN * len(batch.rows)
        if is_small or not any(row.attributes & ATTRIBUTE_KAFKA for row in batch.rows):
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
    found = RecordFields(
        data=b"".join(fields),
        keys=Fields(starts[:count], sizes[:count]),
        values=Fields(starts[count : 2 * count], sizes[count : 2 * count]),
        header_counts=np.array([len(record.headers) for record in records]),
        header_names=Fields(starts, sizes).part(2 * count, step=2),
        header_values=Fields(starts, sizes).part(2 * count + 1, step=2),
    )
    offsets = np.array([int(record.offset) for record in records])
    return Piece(offsets, np.array([record.timestamp_ms for record in records]), found)


def _joined(parts: Sequence[RecordFields]) -> RecordFields:
    """Concatenate records, and shift their starts to positions in the joined data."""
    datas, keys, values, header_counts, names, contents = zip(*parts, strict=True)
    bases = np.cumsum([0, *map(len, datas[:-1])])

    def join(column: Sequence[Fields]) -> Fields:
        starts, sizes = zip(*column, strict=True)
        shifts = np.repeat(bases, list(map(len, starts)))
        return Fields(np.concatenate(starts) + shifts, np.concatenate(sizes))

    counts = np.concatenate(header_counts)
    data = b"".join(datas)
    return RecordFields(data, join(keys), join(values), counts, join(names), join(contents))


def _array(data: bytes, fields: Fields) -> pa.Array:
    """Copy fields into an array."""
    starts, sizes = fields
    # View `data` as an array whose odd elements are the fields, and whose even elements are the
    # bytes between them.
    bounds = np.zeros(2 * len(starts) + 1, np.int32)
    bounds[1::2] = starts
    bounds[2::2] = starts + sizes.clip(0)
    buffers = [None, pa.py_buffer(bounds), pa.py_buffer(data)]
    both = pa.Array.from_buffers(pa.binary(), len(bounds) - 1, buffers)
    return both.take(pa.array(np.arange(1, len(bounds), 2), mask=sizes < 0))

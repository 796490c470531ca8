"""Many records as arrays of positions in their bytes, whatever their stored format.

    blocks of values or `Record` messages --messages.py--+           +--> named tuples
                                                         +--> Piece -+--> Arrow tables
    Kafka batches -----------------------kafka/reading.py+           +--> Kafka's records

No Python function runs for a single record.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, repeat, starmap
from typing import TYPE_CHECKING, Any, NamedTuple

from distlog.base.lazy_numpy import np

if TYPE_CHECKING:
    import numpy.typing as npt

type Numbers = npt.NDArray[np.int64]
type Octets = npt.NDArray[np.uint8]

# From this many records on, it pays to cut out their first headers, then their second, and so on.
HEADER_COLUMN_COUNT_MIN = 128


class Malformed(Exception):
    """The records must be read one by one, which also reports what is wrong with them."""


class Fields(NamedTuple):
    """Where the contents of fields lie, in ascending order.  A null has the size -1."""

    starts: Numbers
    sizes: Numbers

    @property
    def ends(self) -> Numbers:
        return self.starts + self.sizes

    def part(self, first: int, end: int | None = None, step: int = 1) -> Fields:
        return Fields(self.starts[first:end:step], self.sizes[first:end:step])

    def cut(self, data: bytes | memoryview, null: bytes | None = None) -> list[Any]:
        """Return the bytes of each field, and `null` for a null."""
        starts, sizes = self
        found: list[Any]
        if len(sizes) and (size := int(sizes[0])) and (sizes == size).all():
            # Keys and headers often have one size, which makes this four times as fast.
            found = [null] * len(sizes) if size < 0 else _items(data, size)[starts].tolist()
            return found
        bounds = zip(starts.tolist(), self.ends.tolist(), strict=True)
        if isinstance(data, bytes):
            found = [data[start:end] for start, end in bounds]
        else:
            found = [bytes(data[start:end]) for start, end in bounds]
        for row in (sizes < 0).nonzero()[0].tolist():
            found[row] = null
        return found

    def copy(self, data: bytes, output: Octets, at: Numbers) -> None:
        """Copy the contents of each field to its position in `output`.

        NumPy copies only items of one width at a time.  Two items, which may overlap, cover any
        field of up to twice their width.  So each round copies the smallest fields that are left,
        and the width at least doubles.
        """
        starts, sizes = self
        greatest = int(sizes.max())
        done_size = 0
        while done_size < greatest:
            width = int(sizes.min(initial=greatest, where=sizes > done_size))
            done_size = 2 * width
            rows = ((sizes >= width) & (sizes <= done_size)).nonzero()[0]
            source = _items(data, width)
            target = _items(output, width)
            from_at = starts[rows]
            to_at = at[rows]
            target[to_at] = source[from_at]
            if width < greatest:
                rests = sizes[rows] - width
                target[to_at + rests] = source[from_at + rests]


def _items(data: bytes | memoryview | Octets, size: int) -> npt.NDArray[np.void]:
    """Return a view that has the next `size` bytes at each position."""
    return np.ndarray(len(data) - size + 1, f"V{size}", data, strides=(1,))


class RecordFields(NamedTuple):
    """The fields of records in `data`."""

    data: bytes
    keys: Fields
    values: Fields
    header_counts: Numbers
    # The headers of all records.  Each name is UTF-8.
    header_names: Fields
    header_values: Fields

    def headers(self, null: bytes | None) -> Iterable[tuple[tuple[str, bytes | None], ...]]:
        """Return the headers of each record; an endless series of () if no record has any."""
        counts = self.header_counts
        if not len(self.header_names.sizes):
            return repeat(())
        count = int(counts[0])
        if len(counts) >= HEADER_COLUMN_COUNT_MIN and (counts == count).all():
            columns = [self._header_pairs(number, count, null) for number in range(count)]
            return zip(*columns, strict=False)
        return map(tuple, map(islice, repeat(self._header_pairs(0, 1, null)), counts.tolist()))

    def _header_pairs(
        self, first: int, step: int, null: bytes | None
    ) -> Iterator[tuple[str, bytes | None]]:
        names = self.header_names.part(first, None, step).cut(self.data)
        is_one_name = names.count(names[0]) == len(names)
        texts = repeat(names[0].decode()) if is_one_name else map(bytes.decode, names)
        contents = self.header_values.part(first, None, step).cut(self.data, null)
        return zip(texts, contents, strict=False)


class Piece(NamedTuple):
    """Records of one partition, in order."""

    offsets: Numbers
    times_ms: Numbers
    fields: RecordFields

    def columns(self, wanted: range, null: bytes | None) -> RecordColumns:
        """Return the records with the wanted offsets.  `null` stands for a null value."""
        first, end = self.offsets.searchsorted([wanted.start, wanted.stop]).tolist()
        data, keys, values, *_ = self.fields
        headers = self.fields.headers(null)
        return RecordColumns(
            self.offsets[first:end].tolist(),
            values.part(first, end).cut(data, null),
            keys.part(first, end).cut(data),
            islice(headers, first, None) if first else headers,
            self.times_ms[first:end].tolist(),
        )


class RecordColumns(NamedTuple):
    """Records as Python's objects, by field.  Only one reader can use `headers`."""

    offsets: list[int]
    values: list[Any]
    keys: list[Any]
    # May go on beyond the last record.
    headers: Iterable[Any]
    times_ms: list[int]

    def records[Row: tuple[Any, ...]](
        self, kind: type[Row], offset_type: type[int] = int
    ) -> Iterator[Row]:
        """Return a named tuple of these five fields for each record."""
        offsets, *others = self
        return rows(kind, offsets if offset_type is int else map(offset_type, offsets), *others)


def rows[Row: tuple[Any, ...]](kind: type[Row], *columns: Iterable[object]) -> Iterator[Row]:
    """Return a named tuple for each item of the shortest column.

    Each tuple is made when it is needed, because the garbage collector visits all that exist.
    """
    # `zip` reuses its tuple and `starmap` passes it on, which is faster than `map`.
    return starmap(tuple.__new__, zip(repeat(kind), zip(*columns, strict=False)))  # noqa: RUF058

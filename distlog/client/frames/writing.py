"""Turns the rows of a frame into records.

A row becomes a JSON object.  Times become ISO 8601 texts.  Decimals, NaN and the infinities become
texts too.  Bytes become base64, and a duration becomes a count of its unit.  A header names the
types that the JSON does not show, so that a scan restores them.

A scan's own columns, such as `_key`, keep their meaning.  So writing the rows of a scan gives the
same records again.  A row with a `_value` is written as that value, so its other columns must not
show anything else.
"""

import base64
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise, repeat
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from distlog.client.frames.column_types import (
    FIELD_METADATA,
    JSON_TEXT,
    OWN_COLUMNS,
    TYPES_HEADER,
    name_of,
    noted_field,
    portable,
)
from distlog.client.frames.columns import HEADERS, RAW, TABLE_SIZE
from distlog.client.frames.decoding import FieldDecoder
from distlog.client.frames.indexes import with_named_levels
from distlog.client.frames.typed_values import key_text, unit_ns
from distlog.errors import InvalidRequest, causes
from distlog.records.kafka.packing import TIME_MAX_MS
from distlog.schemas.wire import VALUE_HEADER, unframe

# The most rows that are converted to Python objects at one time.
RUN_COUNT_MAX = 1 << 13
# A scan infers these types from JSON.
OBVIOUS_TYPES = (pa.bool_(), pa.int64(), pa.float64(), pa.string())
# The end of a time's fraction.  The groups are the digits to keep, and the zone.
TRAILING_ZEROS = r"(?:(\.\d*[1-9])0*|\.0+)(Z?)$"
# These headers describe the encoding of a value, so they are dropped if it is encoded again.
ENCODING_HEADERS = (TYPES_HEADER, VALUE_HEADER)
TWO_VALUES = (
    "would be written instead of its row's other columns, which may show something else: drop it "
    "to write those, or drop those to write it.  A raw scan copies records unchanged"
)


class Encoding(NamedTuple):
    """How rows become values."""

    # Takes the fields of some rows.  Returns their values, and the headers to add to each record.
    of_fields: Callable[[pa.RecordBatch], tuple[list[bytes], list[tuple[str, bytes]]]]
    # Takes a `_value` and its headers, and returns the value to write.  None: no value changes.
    of_value: Callable[[bytes, Any], bytes] | None = None


class Run(NamedTuple):
    """Records to write, as columns: the garbage collector would visit a tuple for each record."""

    # None writes a tombstone.
    values: list[bytes | None]
    keys: list[bytes | None]
    headers: list[Sequence[tuple[str, bytes | None]]]
    # None takes the leader's time.
    timestamps_ms: list[int | None]
    # None lets the producer choose.
    partitions: list[int | None]


@dataclass(frozen=True, slots=True)
class Roles:
    """The names of the columns that give a record its key, time and partition, if any."""

    key: str | None = None
    timestamp: str | None = None
    partition: str | None = None


def runs_of(
    schema: pa.Schema,
    batches: Iterable[pa.RecordBatch],
    roles: Roles,
    encoding: Encoding,
    *,
    is_original: bool = False,
) -> Iterator[Run]:
    """Yield the records of all rows in order, as runs of limited size.

    Raises InvalidRequest, which names the column that cannot be written.

    Args:
        is_original: Whether distlog has made these rows, with all fields, and nobody can have
            changed them.  A `_value` then needs no comparison with the fields of its row.
    """
    _check_names(schema.names, schema)
    schema, batches = with_named_levels(schema, batches)
    _check_names(filter(None, (roles.key, roles.timestamp, roles.partition)), schema)
    names = [name for name in schema.names if name not in OWN_COLUMNS]
    if not names and "_value" not in schema.names:
        raise InvalidRequest("frame", "has no column to write")
    for batch in batches:
        fitting_count = len(batch) * TABLE_SIZE // max(1, batch.get_total_buffer_size())
        count = min(RUN_COUNT_MAX, max(1, fitting_count))
        for start in range(0, len(batch), count):
            yield _run(batch.slice(start, count), names, roles, encoding, is_original)


def _check_names(names: Iterable[str], schema: pa.Schema) -> None:
    """Raise InvalidRequest unless each of these names has exactly one column."""
    for name in names:
        if (count := schema.names.count(name)) != 1:
            problem = (
                f"occurs {count} times" if count else f"is not one of {', '.join(schema.names)}"
            )
            raise InvalidRequest(f"column {name!r}", problem)


def _run(
    batch: pa.RecordBatch, names: list[str], roles: Roles, encoding: Encoding, is_original: bool
) -> Run:
    def column(name: str | None, convert: Callable[[pa.Array], list[Any]]) -> list[Any]:
        if name is None or name not in batch.schema.names:
            return [None] * len(batch)
        with naming(name):
            return convert(batch[name])

    values = column("_value", _bytes)
    headers = column("_headers", _headers)
    # If the frame has the column `_value`, a row whose fields are all null stays a tombstone.
    has_fields = np.full(len(batch), "_value" not in batch.schema.names)
    for name in names:
        has_fields |= batch[name].is_valid().to_numpy(zero_copy_only=False)
    if names and not is_original and "_value" in batch.schema.names:
        # In a scan, null columns stand for the value too: the program may have erased a field, or
        # chosen only some.  In another frame, they mean that the row has only its `_value`.
        is_scan = "_error" in batch.schema.names
        rows = [
            row
            for row, value in enumerate(values)
            if value is not None and (is_scan or has_fields[row])
        ]
        if rows:
            errors = column("_error", _texts)
            records = [(values[row], headers[row] or (), errors[row]) for row in rows]
            _check_fields_show(_only_rows(batch.select(names), rows), records)
    if encoding.of_value:
        with naming("_value"):
            values = [
                None if value is None else encoding.of_value(value, given or ())
                for value, given in zip(values, headers, strict=True)
            ]
    # Encode the rows without a `_value` from their fields.
    rows = [row for row in np.flatnonzero(has_fields).tolist() if values[row] is None]
    if rows:
        chosen = batch.select(names)
        if len(rows) < len(batch):
            chosen = _only_rows(chosen, rows)
        encoded, added = encoding.of_fields(_as_fields(chosen))
        for row, value in zip(rows, encoded, strict=True):
            values[row] = value
            if headers[row]:
                kept = [each for each in headers[row] if each[0] not in ENCODING_HEADERS]
                headers[row] = kept + added
            else:
                headers[row] = added
    times_ms = column(roles.timestamp, _times_ms)
    partitions = column(roles.partition, _partitions)
    keys = column(roles.key, _keys)
    return Run(values, keys, [given or () for given in headers], times_ms, partitions)


def _check_fields_show(fields: pa.RecordBatch, records: list[tuple[bytes, Any, Any]]) -> None:
    """Raise InvalidRequest unless decoding the values of some rows gives their fields and errors.

    Args:
        records: The `_value`, the headers and the `_error` of each row.
    """
    refusal = InvalidRequest("column '_value'", TWO_VALUES)
    # Only the registry of the value's own cluster could decode it.
    if any(unframe(value, headers) for value, headers, _ in records):
        raise refusal
    raw = pa.Table.from_pylist([{"_value": each[0], "_headers": each[1]} for each in records], RAW)
    noted = []
    for column in fields.schema:
        with naming(column.name):
            noted.append(noted_field(column))
    # A frame does not tell whether its types were chosen, or whether it comes from an export.
    kinds = dict(noted)
    decoders = (FieldDecoder(kinds), FieldDecoder(kinds, chosen=kinds, spells_other_types=True))
    tables = [decoder.json_table(raw) for decoder in decoders]
    if any(decoder.has_unknown_field for decoder in decoders):
        raise refusal
    # For each column: its values in the frame, and in each of the decoded tables.
    # The errors count too, because a field that the program has erased is null without one.
    errors = [error for _, _, error in records]
    versions = [[errors, *(table["_error"].to_pylist() for table in tables)]]
    for (name, _), array in zip(noted, fields.columns, strict=True):
        decoded = [table[decoders[0].names[name]].combine_chunks() for table in tables]
        with naming(name):
            versions.append([_objects(each, json_scalars) for each in (array, *decoded)])
    for column_versions in versions:
        if any(shown not in expected for shown, *expected in zip(*column_versions, strict=True)):
            raise refusal


def _only_rows(batch: pa.RecordBatch, rows: list[int]) -> pa.RecordBatch:
    """Return these rows.  Arrow's `take` refuses the views in which Polars passes texts."""
    runs = np.split(rows, np.flatnonzero(np.diff(rows) > 1) + 1)
    return pa.concat_batches([batch.slice(run[0], len(run)) for run in runs])


def _as_fields(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Restore the original field names and JSON types of a scan's columns, from their metadata."""
    for number, column in enumerate(batch.schema):
        if FIELD_METADATA not in (column.metadata or {}):
            continue
        with suppress(ValueError, pa.ArrowException):
            name, kind = noted_field(column)
            array = batch.column(number)
            if kind != portable(array.type):
                array = array.cast(kind)
            is_taken = name in batch.schema.names
            batch = batch.set_column(number, column.name if is_taken else name, array)
    return batch


@contextmanager
def naming(name: str) -> Iterator[None]:
    """Report a failed conversion as InvalidRequest, with its column."""
    try:
        yield
    except (pa.ArrowException, ValueError, OverflowError) as error:
        raise InvalidRequest(
            f"column {name!r}", f"cannot be written: {error}", cause=causes.COLUMN_NOT_WRITABLE
        ) from None


def _bytes(array: pa.Array) -> list[Any]:
    return list(array.cast(pa.large_binary()).to_pylist())


def _texts(array: pa.Array) -> list[Any]:
    return list(array.cast(pa.large_string()).to_pylist())


def _keys(array: pa.Array) -> list[Any]:
    """Return bytes as they are, and anything else as its text.

    The text of a time depends on neither its unit nor its zone, which libraries choose freely.
    """
    array = _portable_scalars(array)
    given = array.type
    if types.is_duration(given):
        counts = array.cast(pa.int64()).to_pylist()
        return [None if count is None else b"%d" % (count * unit_ns(given)) for count in counts]
    if types.is_timestamp(given) and given.tz is not None:
        array = array.cast(pa.timestamp(given.unit, "UTC"))
    if types.is_timestamp(given) or types.is_time(given):
        array = pc.replace_substring_regex(array.cast(pa.string()), TRAILING_ZEROS, r"\1\2")
    return _bytes(array if types.is_binary(array.type) else array.cast(pa.string()))


def _headers(array: pa.Array) -> list[Any]:
    if types.is_list(array.type) and not len(array.flatten()):
        # Empty lists have lost their item type in pandas, and DuckDB 1 then calls them integers.
        return _grouped(array, [])
    array = array.cast(HEADERS)
    names, values = array.flatten().flatten()
    if names.null_count:
        raise ValueError("a header has no name")
    return _grouped(array, list(zip(names.to_pylist(), values.to_pylist(), strict=True)))


def _times_ms(array: pa.Array) -> list[Any]:
    """Return the milliseconds of times or dates.  A time without a zone counts as UTC."""
    if not (
        types.is_timestamp(array.type) or types.is_date(array.type) or types.is_null(array.type)
    ):
        raise ValueError(f"the time of a record must be a timestamp, not {array.type}")
    numbers = array.cast(pa.timestamp("ms", "UTC"), safe=False).cast(pa.int64())
    earliest = pc.min(numbers).as_py() or 0
    latest = pc.max(numbers).as_py() or 0
    if earliest < 0 or latest > TIME_MAX_MS:
        raise ValueError("the time of a record must be from 1970 to 9999")
    return list(numbers.to_pylist())


def _partitions(array: pa.Array) -> list[Any]:
    return list(array.cast(pa.uint16()).to_pylist())


def _grouped(lists: pa.Array, items: list[Any]) -> list[Any]:
    """Regroup the items of `lists.flatten()`: a list for each row, or None for a null row."""
    counts = pc.list_value_length(lists).to_pylist()
    bounds = pairwise(np.cumsum([0, *(count or 0 for count in counts)]).tolist())
    return [
        None if count is None else items[start:end]
        for count, (start, end) in zip(counts, bounds, strict=True)
    ]


# --- JSON ---


def json_encoding(fields: pa.RecordBatch) -> tuple[list[bytes], list[tuple[str, bytes]]]:
    """Return rows as JSON objects, for an `Encoding`."""
    return list(map(msgspec.json.encode, objects_of(fields, json_scalars))), types_header(fields)


def types_header(fields: pa.RecordBatch) -> list[tuple[str, bytes]]:
    """Return the header with the types that a scan cannot infer, if there are any."""
    stated = {}
    for name, array in zip(fields.schema.names, fields.columns, strict=True):
        with naming(name):
            found = portable(array.type)
            # NaN and the infinities are texts in JSON.
            has_texts = found == pa.float64() and pc.is_finite(array.cast(found)).false_count
            if found not in OBVIOUS_TYPES or array.null_count or has_texts:
                stated[name] = name_of(found)
    return [(TYPES_HEADER, msgspec.json.encode(stated))] if stated else []


def objects_of(
    fields: pa.RecordBatch, scalars: Callable[[pa.Array], list[Any]]
) -> Iterator[dict[str, Any]]:
    """Return a dict for each row, lazily, so that the garbage collector need not visit them.

    Args:
        scalars: Converts an array that is not nested to Python objects.
    """
    names = fields.schema.names
    columns = []
    for name, array in zip(names, fields.columns, strict=True):
        with naming(name):
            columns.append(_objects(array, scalars))
    return map(dict, map(zip, repeat(names), zip(*columns, strict=True)))


def _objects(array: pa.Array, scalars: Callable[[pa.Array], list[Any]]) -> list[Any]:
    wanted = portable(array.type)
    if types.is_dictionary(array.type) and types.is_nested(wanted):
        return _objects(array.dictionary.take(array.indices), scalars)
    if types.is_struct(wanted):
        rows = zip(*(_objects(each, scalars) for each in array.flatten()), strict=True)
        names = wanted.names
        are_valid = array.is_valid().to_pylist()
        return [
            dict(zip(names, row, strict=True)) if is_valid else None
            for row, is_valid in zip(rows, are_valid, strict=True)
        ]
    if types.is_map(wanted):
        lists = array.cast(pa.list_(pa.struct([array.type.key_field, array.type.item_field])))
        keys, items = lists.flatten().flatten()
        names = map(key_text, _objects(keys, json_scalars))
        groups = _grouped(lists, list(zip(names, _objects(items, scalars), strict=True)))
        if any(len(dict(pairs)) < len(pairs) for pairs in groups if pairs):
            raise ValueError("a map has a key twice")
        return [None if pairs is None else dict(pairs) for pairs in groups]
    if types.is_list(wanted):
        return _grouped(array, _objects(array.flatten(), scalars))
    return scalars(_portable_scalars(array))


def _portable_scalars(array: pa.Array) -> pa.Array:
    """Cast an array that is not nested to its portable type."""
    if types.is_dictionary(array.type):
        return _portable_scalars(array.dictionary).take(array.indices)
    if array.type == pa.uuid():
        values = array.storage.to_pylist()
        return pa.array([each and str(UUID(bytes=each)) for each in values], pa.string())
    if array.type == pa.month_day_nano_interval():
        return pa.array(map(_interval_ns, array.to_pylist()), pa.duration("ns"))
    if isinstance(array.type, pa.JsonType):
        return pa.ExtensionArray.from_storage(JSON_TEXT, array.storage.cast(pa.string()))
    return array.cast(portable(array.type))


def _interval_ns(interval: Any) -> int | None:
    if interval is None:
        return None
    if interval.months:
        raise ValueError("an interval of months has no fixed length: convert it to a text")
    return int(interval.days * 86_400 * 10**9 + interval.nanoseconds)


def json_scalars(array: pa.Array) -> list[Any]:
    """Return the values of an array in their JSON form."""
    given = array.type
    if types.is_timestamp(given) or types.is_date(given):
        array = _time_texts(array)
    elif types.is_decimal(given):
        return [None if each is None else format(each, "f") for each in array.to_pylist()]
    elif types.is_time(given):
        array.validate(full=True)
        array = array.cast(pa.string())
    elif types.is_duration(given):
        array = array.cast(pa.int64())
    values: list[Any] = array.to_pylist()
    if types.is_floating(given):
        is_missing = pc.invert(pc.is_finite(array)).fill_null(False)
        for row in pc.indices_nonzero(is_missing).to_pylist():
            values[row] = json.dumps(values[row])
    elif types.is_binary(given):
        return [None if each is None else base64.b64encode(each).decode() for each in values]
    elif given == JSON_TEXT:
        return [
            None if each is None else msgspec.json.decode(each, type=msgspec.Raw) for each in values
        ]
    return values


def _time_texts(array: pa.Array) -> pa.Array:
    """Return times or dates as ISO 8601 texts.  Times with a zone are written in UTC."""
    is_zoned = types.is_timestamp(array.type) and array.type.tz is not None
    plain = array.cast(pa.timestamp(array.type.unit)) if is_zoned else array
    texts = pc.replace_substring(plain.cast(pa.string()), " ", "T")
    if is_zoned:
        texts = pc.binary_join_element_wise(texts, "Z", "")
    try:
        texts.cast(array.type)
    except pa.ArrowInvalid:
        raise ValueError(
            "it has a time outside the years 0 to 9999, or at the limit of its type"
        ) from None
    return texts

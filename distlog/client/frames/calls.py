"""The work of `Client.scan` and `Client.write_frame`."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import aclosing
from functools import partial
from itertools import chain
from typing import Any

import pyarrow as pa

from distlog.client.frames.column_types import (
    OWN_COLUMNS,
    Fields,
    given_fields,
    is_inferred,
    mapped,
    noted_field,
    readable,
)
from distlog.client.frames.columns import RAW
from distlog.client.frames.decoding import FieldDecoder
from distlog.client.frames.inference import inferred_fields
from distlog.client.frames.libraries import batches_of, reader_of
from distlog.client.frames.reading import Source
from distlog.client.frames.registered import RegisteredValues
from distlog.client.frames.scan import Scan, Steps
from distlog.client.frames.writing import Encoding, Roles, Run, runs_of
from distlog.client.producing.producer import Producer
from distlog.errors import InvalidRequest

# A write converts this many bytes of a frame before it sends the first record.  So if a frame of
# the usual size has a bad column, nothing is written.
CHECKED_SIZE = 256 << 20
# The memory of a row's Python objects besides its value, in bytes.
ROW_SIZE = 200


def load_arrow() -> None:
    """Let pyarrow import pandas now, as it does for its first array.

    pyarrow holds a lock meanwhile, for which a forked child would wait for ever.
    """
    pa.array([])


class JsonValues:
    """The format "json"."""

    async def fields(self, sample: pa.Table) -> Fields:
        """Return the fields of these raw records."""
        return inferred_fields(sample)

    async def step(self, decoder: FieldDecoder, raw: pa.Table) -> Callable[[], pa.Table]:
        """Return a function that decodes these raw records, in any thread."""
        return partial(decoder.json_table, raw)


def values_of(format: str, source: Source) -> JsonValues | RegisteredValues | None:
    """Return the reader of a format; None for raw values."""
    if format == "registry":
        return RegisteredValues(source.routing, source.settings.topic, source.settings.timeout_s)
    return None if format == "raw" else JsonValues()


async def open_scan(
    source: Source, format: str, schema: object, latest_by_key: bool, sample_count: int
) -> Scan:
    """Determine the rows and the columns of a scan.  Call this in the source's event loop."""
    # The schema may come from an earlier scan, and then includes the scan's own columns.
    fields = None if schema is None else given_fields(schema, ignored=OWN_COLUMNS)
    chosen = list(fields or ())
    if fields is not None and isinstance(schema, pa.Schema):
        given = [schema.field(name) for name in fields]
        fields = dict(map(noted_field, given))
        chosen = [noted_field(column)[0] for column in given if not is_inferred(column)]
    if latest_by_key:
        source = await source.latest_by_key()
    values = values_of(format, source)
    decoder = None
    if values is not None:
        if fields is None:
            found = readable(await values.fields(await source.sample(sample_count)))
            fields = {name: mapped(each, _text_for_null) for name, each in found.items()}
        decoder = FieldDecoder(
            fields, chosen=chosen, has_chosen_fields=schema is not None, is_for_scan=True
        )

    async def steps() -> Steps:
        async with aclosing(source.tables()) as tables:
            async for raw in tables:
                if values is None or decoder is None:
                    yield partial(raw.slice, 0)
                    continue
                while len(raw):
                    count = decoder.fitting_count(raw, is_json=format == "json")
                    step = await values.step(decoder, raw.slice(0, count))
                    yield step if schema is not None else partial(_complete, step, decoder)
                    raw = raw.slice(count)

    ends = {each.partition: each.end for each in source.extents}
    columns = RAW if decoder is None else decoder.schema
    next_starts = None if source.bounds.may_skip_rows else ends
    return Scan(columns, next_starts, steps, has_all_fields=schema is None)


def _complete(step: Callable[[], pa.Table], decoder: FieldDecoder) -> pa.Table:
    """Decode a table.  Raises InvalidRequest if the columns of the sample lose any value."""
    table = step()
    if table["_error"].null_count == len(table):
        return table
    failed = table.select(["_partition", "_offset", "_error"]).drop_null()
    partition, offset, error = (column[0].as_py() for column in failed.columns)
    problem = (
        f"offset {offset} of partition {partition} does not fit the columns of the sample "
        f"({error}): raise sample_count, or name the fields and their types in schema"
    )
    # A schema would drop an unknown field without an error.
    if not decoder.has_unknown_field:
        problem += ".  With schema=scan.schema, such rows have their reason in `_error`"
    raise InvalidRequest("scan", problem)


def _text_for_null(given: pa.DataType) -> pa.DataType:
    """Replace the type null by text.

    A field that is always null in the sample may have values elsewhere, and text is the best guess.
    """
    return pa.string() if pa.types.is_null(given) else given


async def write_frame(producer: Producer, frame: Any, roles: Roles, encoding: Encoding) -> int:
    """Write the rows of a frame, and return their number.

    After a failure, the error says how many rows are in the log.
    """

    def all_runs() -> Iterator[Run]:
        # Always close the reader: DuckDB's connection takes no other query while a result is open.
        with reader_of(frame) as reader:
            names = reader.schema.names
            own = Roles(
                roles.key or ("_key" if "_key" in names else None),
                roles.timestamp or ("_timestamp" if "_timestamp" in names else None),
                roles.partition,
            )
            batches = batches_of(frame, reader)
            is_original = isinstance(frame, Scan) and frame._has_all_fields
            yield from runs_of(reader.schema, batches, own, encoding, is_original=is_original)

    def checked_runs() -> Iterator[Run]:
        runs = all_runs()
        first = []
        size = 0
        while size < CHECKED_SIZE and (run := next(runs, None)):
            first.append(run)
            size += ROW_SIZE * len(run.values) + sum(map(len, filter(None, run.values)))
        return chain(first, runs)

    # Convert in a thread: the frame may be a long query, or a scan that needs this event loop.
    runs = await asyncio.to_thread(checked_runs)
    try:
        while run := await asyncio.to_thread(next, runs, None):
            await producer.admission.take_rows(zip(*run, strict=True))
        await producer.flush()
    except Exception as error:
        if producer.failure is None:
            await producer.flush()
        count = producer.complete_count
        failure = producer.failure or error
        doubtful = producer.in_doubt_count + producer.acknowledged_count - count
        text = f"the first {count:,} rows are in the log"
        if doubtful:
            text += f", and {doubtful:,} later ones may be"
        if isinstance(failure, InvalidRequest):
            raise InvalidRequest(
                failure.field, f"{failure.problem} ({text})", cause=failure.cause
            ) from None
        failure.add_note(text)
        raise failure from None
    return producer.acknowledged_count

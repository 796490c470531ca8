"""Append each line of a file, or of standard input, as one record.

Each line is written exactly once and in order, even if nodes fail.

The newline at the end of a line is removed; an empty line is an empty record. Text files of Windows
are converted: UTF-16 becomes UTF-8, a byte-order mark is removed, and so is the \\r of each line if
the first line has one. If the command fails or is interrupted, it reports the first line that is
not acknowledged; all lines before it are in the log.

The command unpacks gzip. It refuses other binary files that it recognises, such as zstd or Avro.
It also refuses a JSON document over several lines, and a text whose lines end only in \\r.

If a topic has several partitions, the lines are spread over them, and each partition keeps their
order. Lines with the same key go to the same partition.

With --schema, each value is JSON, and is written in the format of a subject of the schema registry.
Empty lines are skipped.

The format json reads the output of distlog consume --json, and refuses other fields; a null value
is a tombstone. If the input has times or partitions, choose with --keep which of them stay.

The format csv converts each row to a JSON object, with the headings as names. Quoted values may
contain newlines. The command finds the separator and the headings in the first 100 lines. If they
are ambiguous, it writes nothing, and asks for --separator or --header-line.
If the headings might be data, it says which line it takes.

The format parquet converts each row of a file, or of the files in a directory, to a JSON object, or
to a value of --schema. The files of distlog export become the same records again. The command
recognises a Parquet file automatically.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import errno
import json
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from distlog.base.display import os_problem
from distlog.cli.common.arguments import (
    add_partition_argument,
    add_server_argument,
    add_timeout_or_inf_argument,
    count,
)
from distlog.cli.common.connecting import connected
from distlog.cli.common.signals import EXIT_INTERRUPTED
from distlog.cli.common.terminal import print_error, print_note, print_remark, progress
from distlog.cli.records.csv_layout import SEPARATOR_NAMES
from distlog.cli.records.csv_records import CsvReader
from distlog.cli.records.file_kinds import checked_lines
from distlog.cli.records.input_errors import InvalidInput
from distlog.cli.records.input_records import (
    KEPT_FIELDS,
    InputRecord,
    JsonReader,
    LineReader,
    RecordReader,
)
from distlog.cli.records.lines import LINE_SIZE_MAX, TextConversion, read_lines
from distlog.cli.records.parquet_records import is_parquet, parquet_records
from distlog.cli.records.schema_records import (
    SchemaReader,
    add_schema_arguments,
    check_schema_arguments,
    encoders_of,
)
from distlog.errors import (
    ConfigurationInvalid,
    DistlogError,
    InvalidRequest,
    OutcomeUnknown,
    ProducerStopped,
    RecordTooLarge,
)

if TYPE_CHECKING:
    from distlog.client import Client, Producer

EXAMPLES = (
    "distlog produce access.log --topic logs",
    "tail -F access.log | distlog produce -t logs",
    "echo 'alice:hello' | distlog produce -t chat --key-separator :",
    "echo 'alice:' | distlog produce -t users --key-separator : --null-marker ''",
    "distlog produce people.csv -t people --format csv",
    "distlog consume -t a --json | distlog produce -t b --format json --keep times,partitions",
)
TIMEOUT_S = 60.0
# After Ctrl-C, the command waits this long for the acknowledgement of the lines that it has read.
INTERRUPTED_FLUSH_S = 2.0
# How long the command asks the cluster whether the name of a missing file is a topic.
LOOKUP_TIMEOUT_S = 2.0
STANDARD_INPUT = 0
# The unit that becomes a record in each format.  Only in the format "lines" is it every line.
UNITS = {"lines": "line", "json": "object", "csv": "data row", "parquet": "row"}
# The flags that only some formats accept, with these formats.
FORMAT_FLAGS = {
    "--key-separator": "lines",
    "--null-marker": "lines",
    "--keep": "json or parquet",
    "--key-column": "parquet",
    "--separator": "csv",
    "--header-line": "csv",
}


@dataclass(slots=True)
class ProduceSummary:
    """The summary for `--json`."""

    # The number of acknowledged records.
    records: int = 0
    # The size of all records that were read.
    bytes: int = 0
    # The offsets of the first and the last acknowledged record; None if there are none, or if they
    # are in several partitions.  Records of other producers may lie between them.
    first_offset: int | None = None
    last_offset: int | None = None
    # Number of records that were sent again although the log had them.
    repeats: int = 0
    duration_s: float = 0.0
    # Counted from 1; None if all lines are acknowledged.
    first_line_not_acknowledged: int | None = None
    error: str | None = None


class Interrupted(DistlogError):
    """Ctrl-C or SIGTERM ended the command."""

    text = "the command was interrupted"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "file",
        nargs="?",
        default="-",
        metavar="FILE",
        help=(
            "the file to read; with --format parquet, also a directory (default -, standard input)"
        ),
    )
    add_server_argument(parser)
    parser.add_argument(
        "-t", "--topic", default="", help="the topic to write to (default: default)"
    )
    add_partition_argument(parser, "the partition to write to (default: all, in turn)")
    parser.add_argument(
        "--expected-offset",
        type=count,
        metavar="N",
        help=(
            "write the first line only if it gets this offset, and each other line only directly "
            "after the last; stop if somebody else writes"
        ),
    )
    parser.add_argument(
        "--if-offset",
        type=key_offset,
        metavar="N",
        help=(
            "with --key: write the first line only if the key's last record has this offset (-1: "
            "it has none), and stop if somebody else writes the key; the topic needs a key index"
        ),
    )
    add_format_arguments(parser)
    add_schema_arguments(parser)
    add_timeout_or_inf_argument(parser, TIMEOUT_S, "how long to wait for an acknowledgement")
    parser.add_argument("--json", action="store_true", help="print a summary as JSON at the end")


def add_format_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--format",
        choices=tuple(UNITS),
        default="lines",
        help="format of the input (default lines)",
    )
    parser.add_argument("--key", metavar="TEXT", help="key for all records")
    parser.add_argument(
        "--key-separator",
        metavar="TEXT",
        help="text between the key and the value in each line",
    )
    parser.add_argument(
        "--key-column", metavar="NAME", help="with --format parquet: the column of the keys"
    )
    parser.add_argument(
        "--header",
        action="append",
        type=header,
        default=[],
        metavar="NAME=VALUE",
        help="header for all records; can be given several times",
    )
    parser.add_argument(
        "--exact",
        action="store_true",
        help="change no bytes: do not convert Windows text, unpack gzip or refuse any kind of file",
    )
    parser.add_argument(
        "--null-marker",
        metavar="TEXT",
        help=(
            "write a tombstone for each line whose value is this text, which may be empty; needs "
            "a key"
        ),
    )
    parser.add_argument(
        "--keep",
        type=keep_choices,
        metavar="times,partitions",
        help=(
            "with --format json or parquet: what the records keep of the input: 'times', "
            "'partitions', 'times,partitions' or 'none'"
        ),
    )
    parser.add_argument(
        "--separator",
        type=csv_separator,
        metavar="CHARACTER",
        help=(
            "with --format csv: the character between values, or tab, space, or none for one "
            "column (default: find it)"
        ),
    )
    parser.add_argument(
        "--header-line",
        type=count,
        metavar="N",
        help=(
            "with --format csv: the line of the headings, from 1; 0 if there are none (default: "
            "find it)"
        ),
    )


def key_offset(text: str) -> int:
    """Parse the value of --if-offset."""
    return -1 if text == "-1" else count(text)


def keep_choices(text: str) -> list[str]:
    """Parse the value of --keep."""
    choices = [] if text == "none" else text.split(",")
    if set(choices) <= KEPT_FIELDS.keys():
        return choices
    problem = f"must be 'times', 'partitions', 'times,partitions' or 'none', not {text!r}"
    raise argparse.ArgumentTypeError(problem)


def csv_separator(text: str) -> str:
    """Parse the value of --separator."""
    separator = "\t" if text == "\\t" else SEPARATOR_NAMES.get(text, text)
    if len(separator) == 1 and separator not in '"\r\n':
        return separator
    raise argparse.ArgumentTypeError(f"must be one character, tab, space or none, not {text!r}")


def header(text: str) -> tuple[str, bytes]:
    """Parse the name and the value of a header."""
    name, equals, value = text.partition("=")
    if name and equals:
        # The bytes that the user typed, even if they are not UTF-8.
        return name, os.fsencode(value)
    raise argparse.ArgumentTypeError(f"must be NAME=VALUE, not {text!r}")


def reader_of(namespace: argparse.Namespace) -> RecordReader | None:
    """Return the reader of `format_reader_of`, wrapped to encode records if there is a schema."""
    check_schema_arguments(namespace)
    reader = format_reader_of(namespace)
    if not namespace.encoders:
        return reader
    return SchemaReader(reader or LineReader(None, b"", ()), namespace.encoders)


def counted_as(namespace: argparse.Namespace) -> str:
    """Return the format whose unit counts the records.  With a schema, empty lines do not count."""
    has_schema = namespace.schema or namespace.key_schema
    return "json" if has_schema and namespace.format == "lines" else str(namespace.format)


def format_reader_of(namespace: argparse.Namespace) -> RecordReader | None:
    """Return the reader for the format of the input; None: each line is a value.

    Raises ConfigurationInvalid for flags that do not go together.
    """
    key = namespace.key
    separator = namespace.key_separator
    headers = namespace.header
    if key is not None and separator is not None:
        raise ConfigurationInvalid("--key", "does not go with --key-separator")
    if key is not None and namespace.key_column is not None:
        raise ConfigurationInvalid("--key", "does not go with --key-column")
    for flag, needed in FORMAT_FLAGS.items():
        is_given = getattr(namespace, flag[2:].replace("-", "_")) is not None
        if is_given and namespace.format not in needed.split():
            raise ConfigurationInvalid(flag, f"needs --format {needed}")
    if namespace.null_marker is not None and key is None and separator is None:
        raise ConfigurationInvalid("--null-marker", "needs --key or --key-separator")
    keep = namespace.keep or ()
    if "partitions" in keep and (namespace.partition, namespace.expected_offset) != (None, None):
        problem = "partitions does not go with --partition or --expected-offset"
        raise ConfigurationInvalid("--keep", problem)
    if separator == "":
        raise ConfigurationInvalid("--key-separator", "must have at least one character")
    if namespace.format == "json":
        if key is not None:
            raise ConfigurationInvalid("--key", "does not go with --format json, which has keys")
        return JsonReader(headers, namespace.keep, namespace.encoders)
    given = None if key is None else os.fsencode(key)
    if namespace.format == "csv":
        return CsvReader(given, headers, print_remark, namespace.separator, namespace.header_line)
    if given is None and separator is None and not headers:
        return None
    null = None if namespace.null_marker is None else os.fsencode(namespace.null_marker)
    return LineReader(given, os.fsencode(separator or ""), headers, null)


async def lines_of(file: int, namespace: argparse.Namespace) -> AsyncGenerator[list[bytes]]:
    """Yield the lines of the input."""
    # In a CSV file, a line end within quotes belongs to the value.
    conversion = TextConversion(print_remark, keeps_returns=namespace.format == "csv")
    async with (
        aclosing(read_lines(file, None if namespace.exact else conversion)) as read,
        aclosing(read if namespace.exact else checked_lines(read)) as checked,
    ):
        async for lines in checked:
            yield lines


def run(namespace: argparse.Namespace) -> int:
    if namespace.format == "lines" and not namespace.exact and is_parquet(namespace.file):
        namespace.format = "parquet"
    # Check the arguments before calling the cluster.
    if namespace.if_offset is not None and namespace.key is None:
        raise ConfigurationInvalid("--if-offset", "needs --key")
    reader_of(namespace)
    # The summary reports an interruption until the producer's result replaces it.
    summary = ProduceSummary(
        first_line_not_acknowledged=1, error=advice(Interrupted(), counted_as(namespace), 0, 0)
    )
    is_interrupted = False
    try:
        asyncio.run(produce(namespace, summary))
    except KeyboardInterrupt:
        is_interrupted = True
    if namespace.json:
        print(json.dumps(asdict(summary)))
    if summary.error is not None:
        print_error(summary.error)
        return EXIT_INTERRUPTED if is_interrupted else 1
    print_note(success_note(summary, namespace.topic or "default"))
    return 0


def success_note(summary: ProduceSummary, topic: str) -> str:
    """Return the line that tells a person at a terminal what the command has written."""
    records = "1 record" if summary.records == 1 else f"{summary.records:,} records"
    note = f"wrote {records} to the topic {topic} in {summary.duration_s:.1f} s"
    if summary.last_offset is not None:
        note += f", up to offset {summary.last_offset:,}"
    return note


async def produce(namespace: argparse.Namespace, summary: ProduceSummary) -> None:
    """Produce the whole input.

    Records the progress in `summary`, even if cancelled.
    Raises errors that happen before the first record.
    """
    loop = asyncio.get_running_loop()
    async with (
        opened(namespace) as file,
        connected(namespace, timeout_s=namespace.timeout) as client,
    ):
        namespace.encoders = await encoders_of(client, namespace)
        if namespace.expected_offset is not None or namespace.if_offset is not None:
            summary.error = advice_without_count(counted_as(namespace))
            await produce_conditionally(client, file, namespace, summary)
            return
        producer = await client.producer(
            namespace.topic, partition=namespace.partition, delivery_timeout_s=namespace.timeout
        )
        producer.pipeline.stops_at_large_record = True
        summary.error = advice_without_count(counted_as(namespace))
        started = loop.time()

        def so_far() -> str:
            count = producer.acknowledged_count
            return f"{count:,} records acknowledged, {count / (loop.time() - started):,.0f}/s"

        problem: DistlogError | None = Interrupted()
        try:
            async with progress(so_far):
                problem = await feed(producer, file, namespace, summary)
            if isinstance(problem, RecordTooLarge) and problem.size_max == LINE_SIZE_MAX:
                # The line is larger than any cluster accepts, so it was not sent.
                # Name this cluster's limit, which may be lower.
                problem.size_max = client.record_size_max
        except asyncio.CancelledError:
            with contextlib.suppress(DistlogError, TimeoutError):
                async with asyncio.timeout(INTERRUPTED_FLUSH_S):
                    await producer.flush()
            raise
        finally:
            await producer.abort()
            complete(summary, producer, problem, counted_as(namespace))
            summary.duration_s = round(loop.time() - started, 3)


async def produce_conditionally(
    client: Client, file: int, namespace: argparse.Namespace, summary: ProduceSummary
) -> None:
    """Write each line only if nobody else has written the partition, or the key, since the last.

    Records the progress in `summary`, even if cancelled.
    """
    loop = asyncio.get_running_loop()
    started = loop.time()
    expected_offset = namespace.expected_offset
    if_offset = namespace.if_offset
    problem: DistlogError | None = Interrupted()
    try:
        async with aclosing(each_record(file, namespace)) as records:
            async for value, key, headers, timestamp_ms, _ in records:
                offset = await client.produce(
                    given_value(value),
                    topic=namespace.topic,
                    key=key,
                    headers=headers,
                    partition=namespace.partition,
                    expected_offset=expected_offset,
                    if_offset=if_offset,
                    timestamp_ms=timestamp_ms,
                )
                if expected_offset is not None:
                    expected_offset = offset + 1
                if if_offset is not None:
                    if_offset = offset
                if not summary.records:
                    summary.first_offset = offset
                summary.records += 1
                summary.bytes += len(value or b"")
                summary.last_offset = offset
        problem = None
    except DistlogError as error:
        problem = error
    except OSError as error:
        problem = InvalidInput("the input", f"cannot be read: {os_problem(error)}")
    finally:
        count = summary.records
        summary.duration_s = round(loop.time() - started, 3)
        if problem is None:
            summary.first_line_not_acknowledged = None
            summary.error = None
        else:
            summary.first_line_not_acknowledged = count + 1
            doubtful = 1 if isinstance(problem, OutcomeUnknown | Interrupted) else 0
            summary.error = advice(problem, counted_as(namespace), count, doubtful)


async def each_record(file: int, namespace: argparse.Namespace) -> AsyncGenerator[InputRecord]:
    """Yield the records of the input one at a time."""
    if namespace.format == "parquet":
        for record in parquet_records(file, namespace):
            yield record
        return
    reader = reader_of(namespace) or LineReader(None, b"", ())
    async with aclosing(lines_of(file, namespace)) as read:
        async for lines in read:
            for record in reader.records(lines):
                yield record
    for record in reader.end():
        yield record


def complete(
    summary: ProduceSummary, producer: Producer, problem: DistlogError | None, input_format: str
) -> None:
    """Record the result of a stopped producer.  `problem` is the error that ended it early."""
    summary.records = producer.acknowledged_count
    if not producer.is_spread:
        summary.first_offset = producer.first_offset
        summary.last_offset = producer.last_offset
    summary.repeats = producer.duplicate_count
    if problem is None:
        summary.first_line_not_acknowledged = None
        summary.error = None
        return
    count = producer.complete_count
    summary.first_line_not_acknowledged = count + 1
    # If the topic has several partitions, other partitions may hold lines after a refused line.
    later = producer.acknowledged_count - count
    summary.error = advice(
        problem, input_format, count, producer.in_doubt_count + later, producer.is_spread
    )


async def feed(
    producer: Producer, file: int, namespace: argparse.Namespace, summary: ProduceSummary
) -> DistlogError | None:
    """Give all records to the producer and wait for the last acknowledgement.

    Returns the error that stopped the input or the producer early, if any.
    """
    problem: DistlogError | None = None
    reader = reader_of(namespace)
    try:
        if namespace.format == "parquet":
            await producer.admission.take_rows(counted(parquet_records(file, namespace), summary))
        else:
            async with aclosing(lines_of(file, namespace)) as read:
                async for lines in read:
                    summary.bytes += sum(map(len, lines))
                    if reader is None:
                        await producer.produce_many(lines)
                    else:
                        await producer.admission.take_rows(reader.records(lines))
                if reader is not None:
                    await producer.admission.take_rows(reader.end())
    except ProducerStopped:
        # `flush` raises the error.
        pass
    except DistlogError as error:
        problem = error
    except OSError as error:
        problem = InvalidInput("the input", f"cannot be read: {os_problem(error)}")
    try:
        await producer.flush()
    except DistlogError as error:
        problem = error
    return problem


def counted(records: Iterable[InputRecord], summary: ProduceSummary) -> Iterator[InputRecord]:
    """Yield the records, and add the size of their values to the summary."""
    for record in records:
        summary.bytes += len(record.value or b"")
        yield record


def given_value(value: bytes | None) -> bytes:
    """Return a value for the client, which takes None only with a key."""
    if value is not None:
        return value
    # Imported here, so that a mistake in the flags is reported without loading gRPC.
    from distlog.client import NULL

    return NULL


def advice(
    problem: DistlogError, input_format: str, count: int, doubtful: int, is_spread: bool = False
) -> str:
    """Return why the command stopped, and how to continue.

    Args:
        count: The number of acknowledged records.
        doubtful: The number of later records that may be in the log.
        is_spread: Whether these later records may be in several partitions.
    """
    unit = UNITS[input_format]
    following = f"{unit} {count + 1}"
    if isinstance(problem, InvalidInput):
        parts = [f"{problem.field} {problem.problem}"]
    elif isinstance(problem, Interrupted):
        parts = [str(problem)]
    else:
        parts = [f"{following} was not acknowledged: {problem}"]
    if count:
        first = f"{count:,} {unit}s are" if count > 1 else f"{unit} is"
        parts.append(f"The first {first} in the log")
    if doubtful and is_spread:
        parts.append(
            f"From {following} on, {doubtful:,} may be in the log: read the end of each partition "
            "to see which"
        )
    elif doubtful:
        which = following if doubtful == 1 else f"{unit}s {count + 1} to {count + doubtful}"
        parts.append(
            f"{which.capitalize()} may be in the log: read the end of the topic to see where to "
            "continue"
        )
    else:
        parts.append(f"Continue with {following}" if count else "Nothing was written")
    return " ".join(f"{each.removesuffix('.')}." for each in parts)


def advice_without_count(input_format: str) -> str:
    """Return the advice for a second signal, which may end the command before it has counted."""
    return (
        f"{Interrupted()}. Some {UNITS[input_format]}s may be in the log: read the end of the "
        "topic to see where to continue."
    )


@asynccontextmanager
async def opened(namespace: argparse.Namespace) -> AsyncIterator[int]:
    """Open the input.  Raises OSError, which names it."""
    path = namespace.file
    if path == "-":
        if sys.stdin is None:
            raise InvalidRequest("-", "standard input is closed: name a file")
        yield STANDARD_INPUT
        return
    try:
        file = os.open(path, os.O_RDONLY) if namespace.format == "parquet" else open_file(path)
    except (FileNotFoundError, IsADirectoryError) as error:
        if not namespace.topic and os.sep not in path and await is_topic(namespace, path):
            error.strerror = (
                f"{error.strerror}. To write to the topic {path}, run: distlog produce --topic "
                f"{path} [FILE]"
            )
        raise
    try:
        yield file
    finally:
        os.close(file)


def open_file(path: str) -> int:
    if os.path.isdir(path):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
    return os.open(path, os.O_RDONLY)


async def is_topic(namespace: argparse.Namespace, name: str) -> bool:
    """Tell whether the cluster has such a topic; False if it does not answer at once."""
    try:
        async with connected(
            namespace, timeout_s=LOOKUP_TIMEOUT_S, first_contact_timeout_s=0.0
        ) as client:
            await client.describe_topic(name)
    except DistlogError:
        return False
    return bool(name)

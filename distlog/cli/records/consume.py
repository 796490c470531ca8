"""Print the records of a topic to standard output.

Without --follow, the command ends at the last record that was acknowledged when it started. The
format raw prints each value and a newline. The format json prints one object per line: topic,
partition, offset, timestamp_ms, key, headers and value. Bytes that are not UTF-8 are printed in
base64, as value_base64 instead of value, and key_base64 instead of key.

With --decode, a value that refers to a schema of the registry is printed as one line of JSON; in
the format json, so is a key. Others are printed as they are. If a record does not fit its schema,
the command says so, continues, and ends with exit code 1.

If a topic has several partitions, the records of each one are printed in order, and those of
different partitions as they arrive.
"""

from __future__ import annotations

import argparse
import asyncio
import heapq
import logging
import math
import sys
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial
from itertools import islice
from typing import TYPE_CHECKING, BinaryIO, Literal

from distlog.cli.common.arguments import (
    add_partition_argument,
    add_server_argument,
    chosen,
    count,
    require_one,
    seconds_or_inf,
)
from distlog.cli.common.connecting import connected
from distlog.cli.common.streams import until_read, while_somebody_reads
from distlog.cli.common.terminal import print_error, print_remark, print_waiting
from distlog.cli.common.units import TIME_FORMAT_TEXT, is_offset, moment_or_ago
from distlog.cli.records.by_key import check_key_arguments, records_of_key
from distlog.cli.records.json_records import json_bytes, json_line
from distlog.cli.records.schema_records import Decoding
from distlog.errors import ConfigurationInvalid, DistlogError, InvalidRequest, OffsetOutOfRange

if TYPE_CHECKING:
    from distlog.client import Batch, Client, GroupConsumer, PartitionRange, Record
    from distlog.client.transport.placement import TopicPart

EXAMPLES = (
    "distlog consume --topic logs",
    "distlog consume -t logs --last 10 --follow",
    "distlog consume -t logs --from 2026-01-31T12:00:00Z -n 100 --json",
    "distlog consume -t logs --from 2h --until 1h",
    "distlog consume accounts --key account-7 --last 1 --json",
)
TIME_OR_AGE_TEXT = f"{TIME_FORMAT_TEXT}, or an age like 15m"
TIMEOUT_S = 60.0
# --from also takes the names that Kafka and `Client.consume` use.
START_ALIASES = {"earliest": "start", "latest": "end"}
# Returns the lines of a batch.  It is async only because it may have to fetch a schema.
LinesOf = Callable[["Batch"], Awaitable[list[bytes]]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_server_argument(parser)
    parser.add_argument(
        "named", nargs="?", default="", metavar="TOPIC", help="the topic to read (default: default)"
    )
    parser.add_argument("-t", "--topic", default="", help="the same")
    parser.add_argument(
        "--group",
        metavar="NAME",
        help=(
            "read as a member of this consumer group: continue where the group stopped, and share "
            "the partitions with its other members. --from applies only to a group that has read "
            "nothing"
        ),
    )
    parser.add_argument(
        "--handler-timeout",
        type=seconds_or_inf,
        metavar="SECONDS|inf",
        help=(
            "with --group: give the partitions to other members while the output is unread for "
            "longer than this (default inf: never)"
        ),
    )
    add_partition_argument(parser, "the partition to read (default: all)")
    parser.add_argument(
        "--key",
        metavar="TEXT",
        help=(
            "print only the records of this key; the topic needs a key index. If the topic was "
            "trimmed, this needs --from or --last"
        ),
    )
    parser.add_argument(
        "--from",
        dest="start",
        type=lambda text: START_ALIASES.get(text, text),
        metavar="OFFSET|start|end|TIME",
        help=(
            "where to start (default start, the first record; earliest and latest mean start and "
            "end). A time such as 2026-01-31T12:00:00Z selects the first record of that time or "
            "later; 90s, 15m, 2h or 7d mean that long ago. An offset needs --partition if the "
            "topic has several"
        ),
    )
    parser.add_argument(
        "--until",
        type=until_time,
        metavar="TIME",
        help=(
            "print only the records before this time, and none before a time in --from; the forms "
            "are those of --from. With --follow, wait for new records until then"
        ),
    )
    parser.add_argument("--last", type=count, metavar="N", help="start with the last N records")
    parser.add_argument("-n", "--count", type=count, metavar="N", help="stop after N records")
    parser.add_argument("--follow", action="store_true", help="wait for new records until Ctrl-C")
    parser.add_argument(
        "--format",
        choices=("raw", "json"),
        default="raw",
        help="output format (default raw)",
    )
    parser.add_argument(
        "--json",
        dest="format",
        action="store_const",
        const="json",
        help="print JSON, like --format json",
    )
    parser.add_argument(
        "--decode", action="store_true", help="print Avro, Protobuf and JSON with a schema as JSON"
    )
    parser.add_argument(
        "--timeout",
        type=seconds_or_inf,
        metavar="SECONDS|inf",
        help=(
            f"give up if no node can be read for this long (default {TIMEOUT_S:g}; with --follow "
            "inf: never)"
        ),
    )


def time_of(text: str) -> datetime | None:
    """Parse a time or an age; None for any other text."""
    return moment_or_ago(text, datetime.now(UTC))


def until_time(text: str) -> datetime:
    """Parse the value of --until."""
    moment = time_of(text)
    if moment is None:
        raise argparse.ArgumentTypeError(f"must be {TIME_OR_AGE_TEXT}, not {text!r}")
    return moment


def run(namespace: argparse.Namespace) -> int:
    if namespace.named and namespace.topic:
        raise ConfigurationInvalid("--topic", "the topic was already given: leave this one out")
    if namespace.key is not None:
        check_key_arguments(namespace)
    start = "start" if namespace.start is None else namespace.start
    if namespace.last is not None and start != "start":
        raise ConfigurationInvalid("--last", "does not go with --from")
    if start not in ("start", "end") and not is_offset(start) and time_of(start) is None:
        problem = f"must be an offset, start, end or {TIME_OR_AGE_TEXT}, not {start!r}"
        raise ConfigurationInvalid("--from", problem)
    if namespace.group is not None:
        check_group_arguments(namespace)
    elif namespace.handler_timeout is not None:
        raise ConfigurationInvalid("--handler-timeout", "needs --group")
    failed_count = asyncio.run(consume(namespace, sys.stdout.buffer))
    if failed_count:
        print_error(f"keys and values that do not fit their schemas: {failed_count:,}")
        return 1
    return 0


async def consume(namespace: argparse.Namespace, output: BinaryIO) -> int:
    """Print until the end; return how often decoding failed.

    Raises BrokenPipeError if nobody reads the output any more.
    """
    namespace.topic = namespace.topic or namespace.named
    if namespace.start is None and namespace.key is None:
        namespace.start = "start"
    async with (
        while_somebody_reads(output),
        connected(namespace, timeout_s=namespace.timeout or TIMEOUT_S) as client,
    ):
        decoding = Decoding(client) if namespace.decode else None
        await print_records(client, namespace, output, Printer(namespace, decoding))
    return decoding.failed_count if decoding else 0


class Printer:
    """Turns records into lines, without their newlines."""

    def __init__(self, namespace: argparse.Namespace, decoding: Decoding | None) -> None:
        # Imported here, so that a mistake in the flags is reported without loading gRPC.
        from distlog.client.values import DEFAULT_TOPIC

        self._topic = namespace.topic or DEFAULT_TOPIC
        self._is_raw = namespace.format == "raw"
        self._decoding = decoding

    async def lines_of(self, batch: Batch, count: int | None = None) -> list[bytes]:
        """Return the first `count` lines, or all.

        Later records are not decoded, so they cannot fail the command.
        """
        if self._is_raw and not self._decoding:
            return raw_values(batch.values())[:count]
        records = islice(batch.records(), count)
        if self._decoding:
            return [await self.line_of(record) for record in records]
        return [json_line(self._topic, record) for record in records]

    async def line_of(self, record: Record) -> bytes:
        decoding = self._decoding
        value = await decoding.fields(record, "value") if decoding else None
        if self._is_raw:
            return json_bytes(value["value"]) if value else raw_values([record.value])[0]
        key = await decoding.fields(record, "key") if decoding else None
        return json_line(self._topic, record, key, value)


async def print_records(
    client: Client, namespace: argparse.Namespace, output: BinaryIO, printer: Printer
) -> None:
    remaining = namespace.count
    if remaining == 0:
        return
    if namespace.key is not None:
        for record in await records_of_key(client, namespace):
            output.write(await printer.line_of(record) + b"\n")
        output.flush()
        return
    if namespace.group is not None:
        with group_warnings_printed():
            await consume_in_group(client, namespace, output, printer)
        return
    since = time_of(namespace.start)
    if namespace.last is None:
        start, end = await range_of(client, namespace, since)
    else:
        lines, start, end = await last_of(client, namespace, printer.lines_of)
        lines = lines[:remaining]
        output.write(b"".join(line + b"\n" for line in lines))
        output.flush()
        if remaining is not None:
            remaining -= len(lines)
        if remaining == 0 or end == start:
            return
    select = selector(since, namespace.until)
    outage_timeout_s = namespace.timeout or (math.inf if namespace.follow else TIMEOUT_S)
    consumer = client.consume(
        namespace.topic,
        partition=namespace.partition,
        start=start,
        end=end,
        outage_timeout_s=outage_timeout_s,
    )
    async with consumer, aclosing(consumer.batches()) as batches:
        try:
            async for batch in batches:
                lines = await printer.lines_of(select(batch), remaining)
                if not lines:
                    continue
                output.write(b"\n".join(lines) + b"\n")
                if namespace.follow:
                    output.flush()
                if remaining is not None:
                    remaining -= len(lines)
                    if remaining == 0:
                        break
        except InvalidRequest:
            # With --follow, nothing has checked yet whether a plain offset fits the topic.
            # If the topic has several partitions, raise an error that names the flag.
            topic = await chosen(client, namespace.topic, namespace.partition)
            require_one(topic, "--from")
            raise
        finally:
            output.flush()


# The first record to read and the record to stop before.  Offsets are by partition.
Start = Mapping[int, int] | int | datetime | Literal["earliest"]
End = Mapping[int, int] | datetime | None


def selector(since: datetime | None, until: datetime | None) -> Callable[[Batch], Batch]:
    """Return a function that leaves out the records whose times are not to be printed."""
    from distlog.client.consuming.consumer import checked_ends, time_range

    times_ms = time_range(*checked_ends(since, until))
    return lambda batch: batch if times_ms is None else batch.within(times_ms)


async def range_of(
    client: Client, namespace: argparse.Namespace, since: datetime | None
) -> tuple[Start, End]:
    """Return the start and the end of the records to read.  `since` is a time in --from."""
    if namespace.follow and namespace.start.isdecimal():
        return int(namespace.start), namespace.until
    if namespace.follow and namespace.start == "start" and namespace.partition is None:
        # Without a description, a shard that is down holds up only its own partitions.
        return "earliest", namespace.until
    topic = await chosen(client, namespace.topic, namespace.partition)
    partitions = topic.partitions
    ends = await ends_of(client, topic, namespace.until)
    if namespace.start == "start":
        # Not the offsets themselves, because retention may move them meanwhile.
        starts: Start = "earliest"
    elif namespace.start == "end":
        starts = ends
    elif since is not None:
        starts = since
    else:
        require_one(topic, "--from")
        (only,) = partitions
        start = int(namespace.start)
        if not only.start_offset <= start <= only.high_watermark:
            raise OffsetOutOfRange(start, only.start_offset, only.high_watermark)
        starts = {only.partition: start}
    return starts, namespace.until if namespace.follow else ends


async def last_of(
    client: Client, namespace: argparse.Namespace, lines_of: LinesOf
) -> tuple[list[bytes], Mapping[int, int], End]:
    """Return the lines of the last records, and the start and the end of the records after them.

    With several partitions, the lines are in the order of their times.
    """
    topic = await chosen(client, namespace.topic, namespace.partition)
    partitions = topic.partitions
    ends = await ends_of(client, topic, namespace.until)
    found = await asyncio.gather(
        *(last_in(client, namespace, each, ends[each.partition], lines_of) for each in partitions)
    )
    # Producers choose the times, so they may be out of order.
    # Unlike a sort, a merge keeps the order of each partition.
    newest_first = [reversed(each) for each in reversed(found)]
    merged = heapq.merge(*newest_first, key=lambda timed: timed[0], reverse=True)
    lines = [line for _, line in merged][: namespace.last]
    lines.reverse()
    return lines, ends, namespace.until if namespace.follow else ends


async def last_in(
    client: Client,
    namespace: argparse.Namespace,
    partition: PartitionRange,
    end: int,
    lines_of: LinesOf,
) -> list[tuple[int, bytes]]:
    """Return the time and the line of each of the last records of a partition before `end`.

    Offsets may have gaps, so this reads further and further back until it has enough records.
    """
    found: list[tuple[int, bytes]] = []
    select = selector(None, namespace.until)
    step = namespace.last
    while len(found) < namespace.last and end > partition.start_offset:
        start = max(partition.start_offset, end - step)
        earlier = deque[tuple[int, bytes]](maxlen=min(namespace.last - len(found), end - start))
        consumer = client.consume(
            namespace.topic, partition=partition.partition, start=start, end=end
        )
        async with consumer, aclosing(consumer.batches()) as batches:
            async for whole in batches:
                batch = select(whole)
                # Use each record's time, not the batch's, because compaction joins batches.
                times = [record.timestamp_ms for record in batch.records()]
                earlier += zip(times, await lines_of(batch), strict=True)
        found[:0] = earlier
        end = start
        step = 4 * step
    return found


async def ends_of(client: Client, topic: TopicPart, until: datetime | None) -> dict[int, int]:
    """Return the present ends, or the offsets of --until if no late record can lie behind them."""
    ends = {each.partition: each.stable_offset for each in topic.partitions}
    if until is not None and topic.is_in_time_order:
        for partition, end in ends.items():
            position = await client.offset_for_time(topic.name, until, partition=partition)
            ends[partition] = min(position.offset, end)
    return ends


def raw_values(values: list[bytes]) -> list[bytes]:
    """Return the values unchanged, and print a remark if one of them is null."""
    # A null value is the client's NULL, an empty instance of a subclass of bytes.
    if b"" in values and any(type(value) is not bytes for value in values):
        remark_on_tombstones()
    return values


@cache
def remark_on_tombstones() -> None:
    """Print the remark, once."""
    print_remark("printing tombstones as empty lines; --json tells them from empty values")


# --- Consumer groups ------------------------------------------------------------------------------


# The client's names for the position at which a new group starts.
STARTS = {"start": "earliest", "end": "latest"}
# The command prints this many records at a time.  It can then commit, and release partitions, even
# while a slow program reads its output.
PART_RECORD_COUNT = 200
# After a signal, the reader of the output has this long to take the last lines, and so has their
# commit.
LAST_READ_S = 1.0
# The command says that it waits for the reader when a wait has taken this long.
SLOW_READ_S = 10.0


def check_group_arguments(namespace: argparse.Namespace) -> None:
    """Raise ConfigurationInvalid for flags that do not go with --group."""
    if namespace.start not in (None, *STARTS):
        problem = (
            f"must be start or end with --group, not {namespace.start!r}: use "
            "`distlog group reset` to move a group"
        )
        raise ConfigurationInvalid("--from", problem)
    if namespace.last is not None:
        raise ConfigurationInvalid("--last", "does not go with --group, which knows its offset")
    if namespace.until is not None:
        raise ConfigurationInvalid("--until", "does not go with --group")
    if namespace.partition is not None:
        raise ConfigurationInvalid("--partition", "leave it out: the group assigns the partitions")


async def consume_in_group(
    client: Client, namespace: argparse.Namespace, output: BinaryIO, printer: Printer
) -> None:
    """Print to the present end, or until Ctrl-C, and commit the records that the reader has."""
    records = client.consume(
        namespace.topic,
        group=namespace.group,
        start="latest" if namespace.start == "end" else "earliest",
        end=None if namespace.follow else "latest",
        outage_timeout_s=namespace.timeout or (math.inf if namespace.follow else TIMEOUT_S),
        handler_timeout_s=namespace.handler_timeout,
    )
    # Whether an in-flight record is not in the output yet.
    is_printing = False
    async with records:
        try:
            # This replaces the caller's watch, which could cancel the last commit.
            async with (
                while_somebody_reads(output),
                aclosing(parts_of(records, namespace.count, printer)) as parts,
            ):
                async for format_part in parts:
                    is_printing = True
                    output.write(await format_part() + b"\n")
                    output.flush()
                    is_printing = False
                    # The records count as processed when the next part is requested.
                    await wait_for_reader(output)
        except asyncio.CancelledError, BrokenPipeError:
            if not is_printing:
                with suppress(TimeoutError, BrokenPipeError, DistlogError):
                    await asyncio.wait_for(until_read(output), LAST_READ_S)
                    await asyncio.wait_for(records.commit(), LAST_READ_S)
            raise
        # Commit explicitly: the commit at the end of the block would only log a failure.
        await records.commit()


async def parts_of(
    records: GroupConsumer, count: int | None, printer: Printer
) -> AsyncGenerator[Callable[[], Awaitable[bytes]]]:
    """Yield a function for each part of the records, which returns its lines as one text."""
    part_lines = PartLines(printer.lines_of)

    async def text_of(part: Batch) -> bytes:
        return b"\n".join(await part_lines.lines_of(part))

    if count is None:
        async with aclosing(records.batches(PART_RECORD_COUNT)) as batches:
            async for part in batches:
                yield partial(text_of, part)
        return
    async for record in records:
        yield partial(printer.line_of, record)
        count -= 1
        if count == 0:
            return


async def wait_for_reader(output: BinaryIO) -> None:
    remark = asyncio.get_running_loop().call_later(SLOW_READ_S, remark_on_slow_reader)
    try:
        await until_read(output)
    finally:
        remark.cancel()


@cache
def remark_on_slow_reader() -> None:
    """Print the remark, once."""
    print_waiting("until the output is read, because --group commits no line that is in a pipe")


class PartLines:
    """Formats each batch only once, although the consumer returns it in parts."""

    def __init__(self, lines_of: LinesOf) -> None:
        self._lines_of = lines_of
        # The frames of the current batch, and the lines and offsets of its records.
        self._frames: memoryview | None = None
        self._lines: list[bytes] = []
        self._offsets: Sequence[int] = ()

    async def lines_of(self, part: Batch) -> list[bytes]:
        start = part.wanted.start
        stop = part.wanted.stop
        if part.frames is not self._frames:
            rest = replace(part, wanted=range(start, part.next_offset))
            self._offsets = rest.offsets()
            self._lines = await self._lines_of(rest)
            self._frames = part.frames
        return self._lines[bisect_left(self._offsets, start) : bisect_left(self._offsets, stop)]


class GroupWarnings(logging.Handler):
    """Prints the client's warnings about groups, which report skipped or repeated records."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.name.startswith("distlog.client.group"):
            print_remark(f"warning: {record.getMessage()}")


@contextmanager
def group_warnings_printed() -> Iterator[None]:
    logger = logging.getLogger("distlog.client")
    handler = GroupWarnings(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)

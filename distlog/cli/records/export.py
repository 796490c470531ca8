"""Write a topic's committed records as Parquet files, to a directory or a bucket. Needs pyarrow.

The files are URL/TOPIC-ID/partition=P/FIRST-END.parquet, and the command prints each one. Run it
again to add the newer records. Each record is in exactly one file, even if the command was killed.
A second export to the same place stops the first.

The formats json and registry give a column for each field. If a field changes its type, its column
becomes text. Only with --column can a field be null because it does not fit: the column _error then
reports it, and _value has the whole value.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import asdict
from typing import TYPE_CHECKING

from distlog.base.disk import RealDisk
from distlog.base.display import count_text, size_text
from distlog.base.object_store.interface import ObjectStore
from distlog.base.shard_roles import data_shards_in
from distlog.cli.common.arguments import add_server_argument, seconds_or_inf
from distlog.cli.common.connecting import connected
from distlog.cli.common.signals import EXIT_INTERRUPTED
from distlog.cli.common.stores import (
    URL_HELP,
    create_directory,
    open_for_command,
)
from distlog.cli.common.terminal import clear_progress, print_remark, progress
from distlog.cli.common.units import kept_age_ms, size
from distlog.cli.records.export_files import SETTINGS_VERSION, ExportFiles, Settings
from distlog.errors import ConfigurationInvalid, DistlogError, InvalidRequest, ObjectStoreFailed

if TYPE_CHECKING:
    from distlog.cli.records.exporter import Exporter, ExportSummary, OpenFile
    from distlog.client import Client, TopicRange
    from distlog.client.frames.column_types import Fields
    from distlog.client.transport.routing import Routing

EXAMPLES = (
    "distlog export orders lake --format json",
    "distlog export orders s3://bucket/lake --format registry --follow",
)
TIMEOUT_S = 60.0
# With --follow, the pause between two rounds.
ROUND_PAUSE_S = 1.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_server_argument(parser)
    parser.add_argument("topic", metavar="TOPIC", help="the topic to export")
    parser.add_argument("url", metavar="URL", help=URL_HELP)
    parser.add_argument(
        "--format",
        choices=("raw", "json", "registry"),
        help="raw keeps each value as bytes; json and registry give a column for each field "
        "(default: the format of the topic's existing export at URL, otherwise raw)",
    )
    parser.add_argument(
        "--column",
        action="append",
        default=[],
        metavar="NAME=TYPE",
        help="the type of a field, such as 'price=decimal(10, 2)', also a new one for later files; "
        "can be given several times (default: infer it)",
    )
    parser.add_argument("--follow", action="store_true", help="wait for new records until Ctrl-C")
    parser.add_argument(
        "--file-size",
        type=size,
        default="128MiB",
        metavar="SIZE",
        help="end a file at this size (default %(default)s)",
    )
    parser.add_argument(
        "--file-age",
        type=kept_age_ms,
        default="15m",
        metavar="AGE",
        help="end a file after this time (default %(default)s)",
    )
    parser.add_argument(
        "--skip-missing",
        action="store_true",
        help="continue if retention has deleted records before their export",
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
    parser.add_argument("--json", action="store_true", help="print only a summary, as JSON")


def run(namespace: argparse.Namespace) -> int:
    # Imported here, so that a mistake in the flags is reported without loading gRPC and Arrow.
    from distlog.client.frames import require_arrow
    from distlog.node.allocator import return_buffers

    # Otherwise both allocators keep freed buffers: 130 MB, and more in a longer run.
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    return_buffers()
    require_arrow("distlog export")
    from distlog.cli.records.exporter import ExportSummary

    store = open_for_command(namespace.url, RealDisk())
    summary = ExportSummary()
    code = 0
    try:
        asyncio.run(export(namespace, store, summary))
    except KeyboardInterrupt:
        code = EXIT_INTERRUPTED
    text = f"exported {count_text(summary.records, 'record')} to {summary.url or store.url}"
    text += f": {count_text(summary.files, 'file')}, {size_text(summary.bytes)}"
    print(json.dumps(asdict(summary)) if namespace.json else text)
    if summary.errors:
        print_remark(
            f"an _error is in {count_text(summary.errors, 'row')}, with the value in _value"
        )
    return code


async def export(namespace: argparse.Namespace, store: ObjectStore, summary: ExportSummary) -> None:
    """Export to the present end, or until cancelled."""
    from distlog.cli.records.export_columns import choose_types
    from distlog.cli.records.exporter import Exporter, ExportOptions
    from distlog.client.admin import routing_of
    from distlog.client.consuming.partition_reader import ReadSettings
    from distlog.client.frames.reading import Source

    def written(url: str, file: OpenFile) -> None:
        if not namespace.json:
            clear_progress()
            print(
                f"{url}: {count_text(file.row_count, 'record')}, {size_text(file.size)}", flush=True
            )

    columns = columns_of(namespace.column)
    outage_s = namespace.timeout or (math.inf if namespace.follow else TIMEOUT_S)
    async with connected(namespace, timeout_s=namespace.timeout or TIMEOUT_S) as client:
        topic = await client.describe_topic(namespace.topic)
        routing = routing_of(client)
        create_directory(namespace.url, "export")
        files = ExportFiles(store, topic.name, topic.topic_id)
        summary.url = files.url
        # Check the settings before taking over, because wrong flags must not stop a running export.
        earlier = files.read_settings()
        starts = [each.start_offset for each in topic.partitions]
        settings = earlier or Settings(
            routing.cluster_id, namespace.format or "raw", starts, {}, SETTINGS_VERSION
        )
        check_settings(settings, routing.cluster_id, namespace.format, columns, files.url)
        await note_shards(settings, routing, topic, files.url)
        remarks = choose_types(settings, columns)
        files.take_over()
        files.write_settings(settings)
        for remark in remarks:
            print_remark(remark)

        async def describe() -> TopicRange:
            found = await same_topic(client, topic)
            if await note_shards(settings, routing, found, files.url):
                files.write_settings(settings)
            return found

        # Describe the topic again: the earlier export may have written newer records meanwhile.
        topic = await describe()
        reading = ReadSettings(topic.name, False, "", TIMEOUT_S, outage_s, topic_id=topic.topic_id)
        options = ExportOptions(
            namespace.file_size,
            namespace.file_age / 1000 or math.inf,
            namespace.follow,
            namespace.skip_missing,
        )
        with closing(
            Exporter(Source(routing, reading), files, settings, options, summary, written)
        ) as exporter:
            try:
                async with progress(exporter.progress_text):
                    await exporter.round(topic, is_new=earlier is None and not files.ends)
                    if namespace.follow:
                        await follow(describe, exporter, topic, outage_s)
            except (asyncio.CancelledError, DistlogError) as error:
                # Save the rows that were read, because the cluster may no longer have them.
                if not isinstance(error, ObjectStoreFailed):
                    exporter.write_all()
                raise


async def follow(
    describe: Callable[[], Awaitable[TopicRange]],
    exporter: Exporter,
    topic: TopicRange,
    outage_s: float,
) -> None:
    from distlog.client.consuming.partition_reader import CLUSTER_AWAY

    now = asyncio.get_running_loop().time
    answered_at = now()
    while True:
        await asyncio.sleep(ROUND_PAUSE_S)
        try:
            topic = await describe()
        except CLUSTER_AWAY:
            if now() - answered_at >= outage_s:
                raise
            # With the old ends, the round only writes the files that are due.
            await exporter.round(topic)
        else:
            await exporter.round(topic)
            answered_at = now()


async def same_topic(client: Client, topic: TopicRange) -> TopicRange:
    found = await client.describe_topic(topic.name)
    if found.topic_id != topic.topic_id:
        problem = (
            "was deleted and created again: run the export again, which begins a new directory"
        )
        raise InvalidRequest(topic.name, problem)
    return found


async def note_shards(settings: Settings, routing: Routing, topic: TopicRange, url: str) -> bool:
    """Add the topic's data shards to the settings, and return whether one is new.

    Raises InvalidRequest if a shard was replaced since the export began.
    """
    known = settings.shard_ids or {}
    count = len(known)
    for number in data_shards_in(topic.shards):
        shard = routing.of_shard(number)
        if not shard.cluster_id:
            await shard.leader()
        if known.setdefault(number, shard.cluster_id) != shard.cluster_id:
            problem = (
                f"shard {number} was replaced, so its offsets may mean other records: export to "
                "another place"
            )
            raise InvalidRequest(url, problem)
        settings.shard_ids = known
    return len(known) > count


def columns_of(texts: list[str]) -> Fields:
    """Return the types of --column.  Raises ConfigurationInvalid."""
    from distlog.client.frames.column_types import given_fields

    given = {}
    try:
        for name, _, text in (each.partition("=") for each in texts):
            given[name] = json.loads(text) if text.startswith(("[", "{")) else text
        return given_fields(given)
    except (ValueError, TypeError, RecursionError, InvalidRequest) as error:
        raise ConfigurationInvalid("--column", f"must be NAME=TYPE: {error}") from None


def check_settings(
    settings: Settings, cluster_id: str, format: str | None, columns: Fields, url: str
) -> None:
    """Raise an error unless this command can continue an export with these settings."""
    if columns and settings.format == "raw":
        raise ConfigurationInvalid("--column", "needs --format json or registry")
    problem = ""
    if settings.cluster_id != cluster_id:
        problem = (
            f"is an export from the cluster {settings.cluster_id}, whose offsets may mean other "
            "records"
        )
    elif format not in (None, settings.format):
        problem = f"has the format {settings.format}"
    if problem:
        raise InvalidRequest(url, f"{problem}: export to another place")

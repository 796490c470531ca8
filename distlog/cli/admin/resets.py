"""The action `reset`, which consumer groups and queues share."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from distlog.base.display import printable
from distlog.cli.admin.topic import topic_name
from distlog.cli.common.arguments import add_partition_argument
from distlog.cli.common.connecting import SILENCE_MAX_S, ActionResult
from distlog.cli.common.terminal import cell, print_waiting, table
from distlog.cli.common.units import TIME_FORMAT_TEXT, is_offset, moment_ms, searched_ms
from distlog.errors import ConfigurationInvalid

if TYPE_CHECKING:
    from distlog.client import OffsetReset

# `distlog consume --from` accepts these names, too.
ENDS = {"earliest": "earliest", "start": "earliest", "latest": "latest", "end": "latest"}
RESET_COLUMNS = ("TOPIC", "PARTITION", "FROM", "TO")
SEARCHING = "for the search by time, which may read the object store in each partition"


def add_reset_arguments(reset: argparse.ArgumentParser, kind: str) -> None:
    reset.add_argument(
        "--to",
        required=True,
        metavar="earliest|latest|OFFSET|TIME",
        help=(
            f"where the {kind} continues: earliest, latest, an offset, or a time "
            "(2026-01-31T12:00:00Z), which means the first record of that time or later"
        ),
    )
    reset.add_argument(
        "--topic",
        type=topic_name,
        help=f"the topic (default: all topics that the {kind} has read)",
    )
    add_partition_argument(reset, "the partition (default: all; an offset needs one)")
    reset.add_argument(
        "--dry-run", action="store_true", help="show the changes without making them"
    )


def check_reset(namespace: argparse.Namespace) -> None:
    """Check the arguments before calling the cluster."""
    reset_target(namespace.to)
    if namespace.partition is not None and not namespace.topic:
        raise ConfigurationInvalid("--partition", "needs --topic")


async def run_reset(
    reset_offsets: Callable[..., Awaitable[Sequence[OffsetReset]]], namespace: argparse.Namespace
) -> ActionResult:
    target = reset_target(namespace.to)
    with ExitStack() as stack:
        if "timestamp_ms" in target:
            loop = asyncio.get_running_loop()
            stack.callback(loop.call_later(SILENCE_MAX_S, print_waiting, SEARCHING).cancel)
        resets = await reset_offsets(
            namespace.name,
            **target,
            topic=namespace.topic or "",
            partitions=[] if namespace.partition is None else [namespace.partition],
            dry_run=namespace.dry_run,
        )
    fields = {
        "group": namespace.name,
        "dry_run": namespace.dry_run,
        "partitions": [asdict(reset) for reset in resets],
    }
    rows = [
        (each.topic, str(each.partition), cell(each.old_offset), str(each.new_offset))
        for each in resets
    ]
    name = printable(namespace.name)
    if not rows:
        return fields, f"{name} has read nothing: name the --topic"
    heading = f"{name} would continue here:" if namespace.dry_run else f"{name} continues here:"
    return fields, f"{heading}\n\n{table(RESET_COLUMNS, rows)}"


def reset_target(text: str) -> dict[str, Any]:
    """Convert `--to` for `Client.reset_group`.  Raises ConfigurationInvalid."""
    if text in ENDS:
        return {"to": ENDS[text]}
    if is_offset(text):
        return {"to": int(text)}
    timestamp_ms = moment_ms(text)
    if timestamp_ms is None:
        problem = f"must be earliest, latest, an offset or {TIME_FORMAT_TEXT}, not {text!r}"
        raise ConfigurationInvalid("--to", problem)
    return {"timestamp_ms": searched_ms(timestamp_ms)}

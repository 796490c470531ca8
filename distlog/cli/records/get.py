"""Print the latest value of a key, and a newline.

The command sees every write that was acknowledged before it started. It reads the whole topic,
which is quick if the topic is compacted.
The exit code is 0 if the key has a value, 3 if it has none or was deleted, 1 after an error, and 2
for wrong arguments.
"""

import argparse
import asyncio
import logging
import os
import sys
from typing import BinaryIO

from distlog.cli.common.arguments import add_server_argument, seconds_or_inf
from distlog.cli.common.connecting import connected
from distlog.cli.common.terminal import print_remark
from distlog.cli.records.json_records import json_line

EXAMPLES = (
    "distlog get users alice",
    "distlog get users alice --json",
    "distlog get config log-level --timeout 5",
)
TIMEOUT_S = 60.0
EXIT_NO_VALUE = 3


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_server_argument(parser)
    parser.add_argument("topic", metavar="TOPIC", help="the topic to read")
    parser.add_argument("key", metavar="KEY", help="the key to look up")
    parser.add_argument(
        "--json", action="store_true", help="print the whole record, like distlog consume --json"
    )
    parser.add_argument(
        "--timeout",
        type=seconds_or_inf,
        default=TIMEOUT_S,
        metavar="SECONDS|inf",
        help=f"give up if no node can be read for this long (default {TIMEOUT_S:g})",
    )


def run(namespace: argparse.Namespace) -> int:
    logger = logging.getLogger("distlog.client.table")
    notice = TableWarnings(logging.WARNING)
    logger.addHandler(notice)
    try:
        return asyncio.run(get(namespace, sys.stdout.buffer))
    finally:
        logger.removeHandler(notice)


class TableWarnings(logging.Handler):
    """Prints the table's warnings, such as the transaction that it waits for."""

    def emit(self, record: logging.LogRecord) -> None:
        print_remark(f"warning: {record.getMessage()}")


async def get(namespace: argparse.Namespace, output: BinaryIO) -> int:
    """Print the value, and return the exit code."""
    key = os.fsencode(namespace.key)
    async with (
        connected(namespace, timeout_s=namespace.timeout) as client,
        client.table(namespace.topic, prefix=key) as table,
    ):
        record = await table.latest(key)
    if record is None:
        print_remark(f"the key {namespace.key!r} has no value in topic {table.topic!r}")
        return EXIT_NO_VALUE
    output.write((json_line(table.topic, record) if namespace.json else record.value) + b"\n")
    return 0

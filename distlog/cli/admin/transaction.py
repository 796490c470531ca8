"""Show the open transactions of Kafka producers, which hold readers back, and abort them.

A Python transaction is never open, so these commands do not show it.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import asdict, astuple
from typing import TYPE_CHECKING, Any

from distlog.base.display import printable
from distlog.cli.admin.cluster import uptime_text
from distlog.cli.admin.topic import topic_name
from distlog.cli.common.arguments import add_action
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import table
from distlog.node.config import age_text

if TYPE_CHECKING:
    from distlog.client import Client, TransactionSummary

EXAMPLES = (
    "distlog transaction list --topic orders",
    "distlog transaction describe billing-1",
    "distlog transaction abort billing-1",
)
LIST_COLUMNS = ("ID", "AGE", "TIMEOUT", "PARTITIONS", "HELD BACK")
PARTITION_COLUMNS = ("TOPIC", "PARTITION", "READERS STOP AT", "END")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    listing = add_action(actions, "list", "show the open transactions, oldest first", EXAMPLES[0])
    listing.add_argument(
        "--topic", type=topic_name, help="only those that have written to this topic"
    )
    describe = add_action(
        actions, "describe", "show the partitions and groups that wait for one", EXAMPLES[1]
    )
    abort = add_action(
        actions, "abort", "discard an open transaction, and fence its producer", EXAMPLES[2]
    )
    for each in (describe, abort):
        each.add_argument("id", metavar="ID", help="the producer's transactional.id")


def run(namespace: argparse.Namespace) -> int:
    asyncio.run(print_action(namespace, ACTIONS[namespace.action]))
    return 0


async def list_transactions(client: Client, namespace: argparse.Namespace) -> ActionResult:
    found = await client.list_transactions(namespace.topic or "")
    fields = {"transactions": [_fields(each) for each in found]}
    rows = [
        (
            printable(each.transactional_id),
            uptime_text(each.age_ms // 1000),
            age_text(each.timeout_ms),
            str(each.partition_count),
            str(each.held_count),
        )
        for each in found
    ]
    if not rows:
        return fields, "there are no open transactions"
    notes = [_waiting(each) for each in found if each.awaited_shards]
    return fields, "\n\n".join([table(LIST_COLUMNS, rows), *notes])


async def describe_transaction(client: Client, namespace: argparse.Namespace) -> ActionResult:
    found = await client.describe_transaction(namespace.id)
    state = (
        f"open for {uptime_text(found.age_ms // 1000)}" if found.state == "open" else found.state
    )
    parts = [
        f"{printable(found.transactional_id)}: {state}, timeout {age_text(found.timeout_ms)}, "
        f"producer {found.producer_id} epoch {found.epoch}"
    ]
    if found.partitions:
        rows = [tuple(map(str, astuple(each))) for each in found.partitions]
        parts.append(table(PARTITION_COLUMNS, rows))
    if found.groups:
        parts.append(f"commits offsets of: {', '.join(map(printable, found.groups))}")
    if found.awaited_shards:
        parts.append(_waiting(found))
    return _fields(found), "\n\n".join(parts)


def _waiting(found: TransactionSummary) -> str:
    shards = " and ".join(f"shard {each}" for each in found.awaited_shards)
    return (
        f"{printable(found.transactional_id)} is {found.state}, and waits for {shards}, whose "
        "partitions are not shown: see `distlog shard list`"
    )


def _fields(found: TransactionSummary) -> dict[str, Any]:
    fields = asdict(found)
    if not found.awaited_shards:
        del fields["awaited_shards"]
    return fields


async def abort_transaction(client: Client, namespace: argparse.Namespace) -> ActionResult:
    await client.abort_transaction(namespace.id)
    text = f"aborted the transaction of {printable(namespace.id)}: its producer must start again"
    return {"transactional_id": namespace.id, "aborted": True}, text


ACTIONS: dict[str, Callable[[Client, argparse.Namespace], Awaitable[ActionResult]]] = {
    "list": list_transactions,
    "describe": describe_transaction,
    "abort": abort_transaction,
}

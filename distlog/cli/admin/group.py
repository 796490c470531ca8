"""Manage consumer groups: show their members and lag, reset their offsets, delete them."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from distlog.base.display import count_text, printable
from distlog.cli.admin.queue import queue_table
from distlog.cli.admin.resets import add_reset_arguments, check_reset, run_reset
from distlog.cli.common.arguments import add_action
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import UNKNOWN, cell, table
from distlog.cli.common.units import kept_age_ms
from distlog.errors import DistlogError, GroupNotFound, InvalidRequest
from distlog.node.config import FOREVER, age_text

if TYPE_CHECKING:
    from distlog.client import Client, GroupDescription, GroupSummary, QueueSummary

EXAMPLES = (
    "distlog group list",
    "distlog group describe workers",
    "distlog group reset workers --to earliest --dry-run",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    add_action(actions, "list", "show all groups, their members and their lag", EXAMPLES[0])
    describe = add_action(
        actions, "describe", "show the members, the offsets and the lag of a group", EXAMPLES[1]
    )
    _add_name(describe)
    reset = add_action(
        actions,
        "reset",
        "change the offsets of a group that has no members",
        EXAMPLES[2],
        "distlog group reset workers --topic jobs --to 2026-01-31T12:00:00Z",
    )
    _add_name(reset)
    add_reset_arguments(reset, "group")
    delete = add_action(
        actions,
        "delete",
        "delete a group that has no members, and its offsets",
        "distlog group delete workers",
    )
    _add_name(delete)
    lifetime = add_action(
        actions,
        "lifetime",
        "show or change how long a group without members keeps its offsets",
        "distlog group lifetime",
        "distlog group lifetime 400d",
    )
    lifetime.add_argument(
        "lifetime_ms",
        nargs="?",
        type=kept_age_ms,
        metavar=f"AGE|{FOREVER}",
        help="the new lifetime, for existing groups too: 400d, 12h (default: show the present one)",
    )


def _add_name(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="the group")


def run(namespace: argparse.Namespace) -> int:
    if namespace.action == "reset":
        check_reset(namespace)
    asyncio.run(act(namespace))
    return 0


async def act(namespace: argparse.Namespace) -> None:
    """Run the action, and print its result."""
    await print_action(namespace, _run_action)


async def _run_action(client: Client, namespace: argparse.Namespace) -> ActionResult:
    try:
        return await ACTIONS[namespace.action](client, namespace)
    except GroupNotFound as error:
        if any(each.name == error.group for each in await _queues(client)):
            problem = f"{printable(error.group)} is a queue: use `distlog queue {namespace.action}`"
            raise InvalidRequest("group", problem) from None
        raise


async def _queues(client: Client) -> Sequence[QueueSummary]:
    try:
        return await client.list_queues()
    except DistlogError:
        # Queues only add a hint, so their failure must not fail the command.
        return ()


async def list_groups(client: Client, namespace: argparse.Namespace) -> ActionResult:
    groups = await client.list_groups()
    fields = {"groups": [asdict(group) for group in groups]}
    if groups:
        text = table(LIST_COLUMNS, [list_cells(group) for group in groups])
    else:
        text = "there are no consumer groups"
    queues = () if namespace.json else await _queues(client)
    if queues:
        text += f"\n\n`distlog queue` manages these queues:\n\n{queue_table(queues)}"
    return fields, text


async def describe_group(client: Client, namespace: argparse.Namespace) -> ActionResult:
    group = await client.describe_group(namespace.name)
    return group_fields(group), description(group)


async def reset_group(client: Client, namespace: argparse.Namespace) -> ActionResult:
    return await run_reset(client.reset_group, namespace)


async def delete_group(client: Client, namespace: argparse.Namespace) -> ActionResult:
    await client.delete_group(namespace.name)
    return {"name": namespace.name, "deleted": True}, f"deleted {printable(namespace.name)}"


async def offset_lifetime(client: Client, namespace: argparse.Namespace) -> ActionResult:
    lifetime_ms = namespace.lifetime_ms
    if lifetime_ms is None:
        lifetime_ms = await client.offset_lifetime_ms()
    else:
        await client.set_offset_lifetime(lifetime_ms)
    kept = f"for {age_text(lifetime_ms)}" if lifetime_ms else FOREVER
    fields = {"lifetime_ms": lifetime_ms or None}
    return fields, f"groups without members keep their offsets {kept}"


ACTIONS: dict[str, Callable[[Client, argparse.Namespace], Awaitable[ActionResult]]] = {
    "list": list_groups,
    "describe": describe_group,
    "reset": reset_group,
    "delete": delete_group,
    "lifetime": offset_lifetime,
}


# --- The output ---

LIST_COLUMNS = ("GROUP", "STATE", "MEMBERS", "LAG", "TOPICS")
MEMBER_COLUMNS = ("MEMBER", "HOST", "PARTITIONS")
PARTITION_COLUMNS = ("TOPIC", "PARTITION", "OFFSET", "END", "LAG", "MEMBER")


def list_cells(group: GroupSummary) -> Sequence[str]:
    topics = ", ".join(group.topics)
    members = str(group.member_count)
    return printable(group.name), group.state, members, str(group.lag), topics or UNKNOWN


def description(group: GroupDescription) -> str:
    """Return the members, the offsets and the lag of a group as text."""
    members = count_text(len(group.members), "member")
    lag = sum(each.lag for each in group.partitions)
    parts = [f"{printable(group.name)}: {group.state}, {members}, lag {lag}"]
    if group.members:
        rows = [
            (printable(each.member_id), printable(each.host), str(len(each.partitions)))
            for each in group.members
        ]
        parts.append(table(MEMBER_COLUMNS, rows))
    if group.partitions:
        owners: dict[tuple[str, int], str] = {
            partition: member.member_id
            for member in group.members
            for partition in member.partitions
        }
        progress = [
            (
                each.topic,
                str(each.partition),
                cell(each.offset),
                str(each.high_watermark),
                str(each.lag),
                printable(owners.get((each.topic, each.partition), UNKNOWN)),
            )
            for each in group.partitions
        ]
        parts.append(table(PARTITION_COLUMNS, progress))
    return "\n\n".join(parts)


def group_fields(group: GroupDescription) -> dict[str, Any]:
    """Return the JSON fields of a group."""
    fields = asdict(group)
    for member, found in zip(fields["members"], group.members, strict=True):
        member["partitions"] = [each._asdict() for each in found.partitions]
    return fields

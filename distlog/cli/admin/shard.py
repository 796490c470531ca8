"""List, drain and remove shards, watch moves, or accept a new group of nodes for a shard.

A shard is added by starting its nodes with `distlog serve --shard N --first-shard HOST:PORT`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from dataclasses import asdict
from typing import TYPE_CHECKING

from distlog.base.display import count_text, printable, size_text
from distlog.cli.admin.moves import add_drain, add_moves, run_moves, show_moves, undo_drain
from distlog.cli.common.arguments import add_action, shard_number
from distlog.cli.common.connecting import ActionResult, connected, print_action
from distlog.cli.common.terminal import (
    UNKNOWN,
    add_yes_argument,
    is_confirmed,
    print_warning,
    table,
)
from distlog.errors import ConfigurationInvalid

if TYPE_CHECKING:
    from distlog.api.log.v1.log_pb2 import ReplaceShardResponse
    from distlog.client import Client, ShardSummary

EXAMPLES = ("distlog shard list", "distlog shard remove 2", "distlog shard replace 1")
COLUMNS = (
    "SHARD",
    "STATE",
    "LEADER",
    "MEMBERS",
    "PARTITIONS",
    "SIZE",
    "METADATA LAG",
    "FREE",
    "WRITES",
    "RECORDS",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    add_action(actions, "list", "show each shard's state, nodes, space and writes", EXAMPLES[0])
    add_moves(actions)
    add_drain(actions)
    removing = add_action(actions, "remove", "remove a shard that has no partitions", EXAMPLES[1])
    replacing = add_action(
        actions, "replace", "accept a recovered, restored or empty group as a shard", EXAMPLES[2]
    )
    discarding = add_action(
        actions,
        "discard",
        "delete a shard's stale copies of moved partitions",
        "distlog shard discard 1",
    )
    for each in (removing, replacing, discarding):
        each.add_argument("number", type=shard_number, metavar="N", help="the shard's number")
    replacing.add_argument("--dry-run", action="store_true", help="only show what would change")
    replacing.add_argument(
        "--allow-empty-partitions",
        action="store_true",
        help="let moved partitions start empty if no shard has their records",
    )
    add_yes_argument(replacing)


def run(namespace: argparse.Namespace) -> int:
    if namespace.action == "replace":
        return replace(namespace)
    if namespace.action == "drain" and not namespace.undo:
        return asyncio.run(run_moves(namespace))
    actions = {
        "list": list_shards,
        "moves": show_moves,
        "drain": undo_drain,
        "remove": remove,
        "discard": discard,
    }
    asyncio.run(print_action(namespace, actions[namespace.action]))
    return 0


async def list_shards(client: Client, namespace: argparse.Namespace) -> ActionResult:
    shards = await client.list_shards()
    parts = [table(COLUMNS, [_row(each) for each in shards])]
    if problems := [f"shard {each.number}: {each.problem}" for each in shards if each.problem]:
        parts.append("\n".join(map(printable, problems)))
    if stale := [_stale_text(each) for each in shards if each.stale_partitions]:
        parts.append("\n".join(map(printable, stale)))
    return {"shards": [asdict(each) for each in shards]}, "\n\n".join(parts)


def _stale_text(shard: ShardSummary) -> str:
    return (
        f"shard {shard.number} hides {size_text(shard.stale_size)} in stale copies of "
        f"{', '.join(shard.stale_partitions)}: delete them with `distlog shard discard "
        f"{shard.number}`, unless their owner is missing records, as after a restore"
    )


def _row(shard: ShardSummary) -> list[str]:
    return [
        str(shard.number),
        f"{shard.state},draining" if shard.is_draining else shard.state,
        shard.leader_id or UNKNOWN,
        ",".join(each.node_id for each in shard.members) or UNKNOWN,
        str(shard.partition_count),
        UNKNOWN if shard.size is None else size_text(shard.size),
        str(shard.orders_behind),
        _free_text(shard),
        UNKNOWN if shard.byte_rate is None else f"{size_text(shard.byte_rate)}/s",
        UNKNOWN if shard.record_rate is None else _rate_text(shard.record_rate),
    ]


def _free_text(shard: ShardSummary) -> str:
    if shard.is_full:
        return "full"
    return UNKNOWN if shard.free_size is None else size_text(shard.free_size)


def _rate_text(rate: float) -> str:
    """Show a fraction only for a low rate."""
    return f"{rate:g}/s" if rate < 10 else f"{rate:.0f}/s"


async def remove(client: Client, namespace: argparse.Namespace) -> ActionResult:
    # Imported here, because they load gRPC.
    from distlog.client.admin import routing_of
    from distlog.client.shard_admin import remove_shard
    from distlog.client.transport.attempts import Deadline

    if not await remove_shard(routing_of(client), namespace.number, Deadline(namespace.timeout)):
        return {
            "shard": namespace.number,
            "removed": False,
        }, f"there is no shard {namespace.number}"
    print_warning(
        f"the producer ids that shard {namespace.number} gave out are now unknown: restart the "
        "producers that fail with an unknown id"
    )
    text = (
        f"shard {namespace.number} is removed. Next: stop its nodes, and remove their data "
        "directories"
    )
    return {"shard": namespace.number, "removed": True}, text


async def discard(client: Client, namespace: argparse.Namespace) -> ActionResult:
    # Imported here, because they load gRPC.
    from distlog.client.admin import routing_of
    from distlog.client.shard_admin import discard_stale_copies
    from distlog.client.transport.attempts import Deadline

    number = namespace.number
    count = await discard_stale_copies(routing_of(client), number, Deadline(namespace.timeout))
    text = f"shard {number} has discarded {count_text(count, 'stale copy', 'stale copies')}"
    return {"shard": number, "discarded_count": count}, text


def replace(namespace: argparse.Namespace) -> int:
    if namespace.json and not (namespace.yes or namespace.dry_run):
        raise ConfigurationInvalid("--json", "needs --yes or --dry-run")
    # The question is asked between two runs of the loop, so that Ctrl-C can interrupt it.
    with asyncio.Runner() as runner:
        connection = connected(namespace, timeout_s=namespace.timeout)
        client = runner.run(connection.__aenter__())
        try:
            return _replace(runner, client, namespace)
        finally:
            runner.run(connection.__aexit__(None, None, None))


def _replace(runner: asyncio.Runner, client: Client, namespace: argparse.Namespace) -> int:
    """Show the plan, ask, and execute the plan."""
    # Imported here, because they load gRPC.
    from distlog.client.admin import routing_of
    from distlog.client.shard_admin import replace_shard
    from distlog.client.transport.attempts import Deadline

    number = namespace.number

    async def call(plan_id: str) -> ReplaceShardResponse:
        return await replace_shard(
            routing_of(client),
            number,
            plan_id,
            Deadline(namespace.timeout),
            allows_empty=namespace.allow_empty_partitions,
            on_unreached=None if plan_id else _note_unreached,
        )

    plan = runner.run(call(""))
    result = plan
    if not plan.is_done:
        text = "\n- ".join(map(printable, [f"This replaces shard {number}:", *plan.effects]))
        asks = not (namespace.yes or namespace.dry_run)
        if not namespace.json and not is_confirmed(text, str(number), yes=not asks):
            return 1
        if not namespace.dry_run:
            result = runner.run(call(plan.plan_id))
    if namespace.json:
        fields = {
            "shard": number,
            "cluster_id": result.cluster_id,
            "effects": list(result.effects or plan.effects),
            "accepted": result.is_done,
        }
        print(json.dumps(fields, indent=2))
    elif plan.is_done:
        print(f"shard {number} is cluster {plan.cluster_id}, and no other group waits")
    elif result.is_done:
        # Clients have gone on since the plan was shown.
        for effect in result.effects:
            if effect not in plan.effects:
                print(f"- {printable(effect)}")
        print(f"shard {number} is now cluster {result.cluster_id}. Next: restart its clients")
    return 0


def _note_unreached(addresses: list[str]) -> None:
    if addresses:
        print_warning(
            f"no answer from {', '.join(addresses)}: if a tunnel or a firewall hides these "
            "addresses, check yourself that the old nodes have stopped"
        )

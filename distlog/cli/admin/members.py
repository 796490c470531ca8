"""Show the members of the cluster, and the nodes that discovery sees.

ROLE comes from the configuration of the cluster; it is - for a node that is not a member. SEEN is
the state that discovery reports. Both come from the first node of --server that answers.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import json
from typing import TYPE_CHECKING, Any

from distlog.cli.common.arguments import add_server_argument, server_addresses
from distlog.cli.common.connecting import connected_to_shard
from distlog.cli.common.terminal import UNKNOWN, table
from distlog.errors import DistlogError, ShardUnavailable, Unreachable

if TYPE_CHECKING:
    from distlog.client import Member, Membership, SeenNode

TIMEOUT_S = 5.0

COLUMNS = ("NODE", "ROLE", "SEEN", "FOR", "CLIENTS", "PEERS", "VERSION")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_server_argument(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(namespace: argparse.Namespace) -> int:
    found = asyncio.run(fetch_status(namespace))
    if namespace.json:
        print(json.dumps(as_json(found), indent=2))
    else:
        print(table(COLUMNS, rows(found)))
    return 0


async def fetch_status(namespace: argparse.Namespace) -> Membership:
    """Return the membership from the first node of --server that answers.  Raises Unreachable."""
    addresses = server_addresses(namespace)
    async with connected_to_shard(namespace, timeout_s=TIMEOUT_S) as client:
        # Imported here, because they load gRPC.
        from distlog.cli.admin.addresses import nodes_in
        from distlog.client.admin import routing_of
        from distlog.client.node_admin import membership_of_node

        routing = routing_of(client)
        nodes = [routing.pool.at(each) for each in addresses]
        if routing.shards.by_number:
            nodes = await nodes_in(routing.shard, routing, addresses)
            if not nodes:
                raise ShardUnavailable("no node at --server knows its nodes", 0.0, routing.shard)
        # Try an isolated node last: it may have started a cluster of its own.
        in_cluster = {each.address for each in await client.servers() if each.is_connected}
        nodes.sort(key=lambda node: node.address not in in_cluster)
        problem: DistlogError = Unreachable(addresses=", ".join(addresses), problem="no answer")
        for node in nodes:
            try:
                return await membership_of_node(node)
            except DistlogError as error:
                problem = error
        raise problem


def _nodes(found: Membership) -> list[tuple[str, Member | None, SeenNode | None]]:
    """Return the members and the nodes that discovery sees, by node id."""
    members = {each.node_id: each for each in found.members}
    seen = {each.node_id: each for each in found.seen}
    names = sorted(members.keys() | seen.keys())
    return [(name, members.get(name), seen.get(name)) for name in names]


def rows(found: Membership) -> list[list[str]]:
    return [_row(node_id, member, seen) for node_id, member, seen in _nodes(found)]


def _row(node_id: str, member: Member | None, seen: SeenNode | None) -> list[str]:
    address = member.address if member else ""
    peer_address = member.peer_address if member else ""
    status = UNKNOWN
    duration = UNKNOWN
    version = ""
    if seen is not None:
        address = address or seen.address
        peer_address = peer_address or seen.peer_address
        status = seen.status
        duration = f"{seen.for_s:.0f} s"
        version = seen.version
    role = role_of(member) or UNKNOWN
    details = [each or UNKNOWN for each in (address, peer_address, version)]
    return [node_id, role, status, duration, *details]


def role_of(member: Member | None) -> str:
    if member is None:
        return ""
    if member.is_leader:
        return "leader"
    return "voter" if member.is_voter else "learner"


def as_json(found: Membership) -> dict[str, Any]:
    return {
        "cluster_id": found.cluster_id,
        "leader": found.leader_id or None,
        "seen_age_s": found.seen_age_s,
        "nodes": [
            {
                "node_id": node_id,
                "role": role_of(member) or None,
                "address": member.address if member else None,
                "peer_address": member.peer_address if member else None,
                "seen": dataclasses.asdict(seen) if seen else None,
            }
            for node_id, member, seen in _nodes(found)
        ],
    }

"""Permanently remove a running node from its cluster, and stop it.

A leader transfers leadership first.

The node's data directory cannot be used again; the node can come back with an empty one.
"""

from __future__ import annotations

import argparse
import asyncio
from typing import TYPE_CHECKING

from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.arguments import (
    add_login_arguments,
    add_shard_argument,
    add_timeout_argument,
    add_tls_arguments,
    server_addresses,
)
from distlog.cli.common.connecting import connected
from distlog.errors import ConfigurationInvalid, MemberNotFound

if TYPE_CHECKING:
    from distlog.client.transport.nodes import RemoteNode
    from distlog.client.transport.routing import Routing

EXAMPLES = (
    "distlog leave --server 10.0.0.4:8400",
    "distlog leave --server balancer:8400 --node n4",
)
TIMEOUT_S = 30.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--server",
        metavar="HOST:PORT",
        required=True,
        help="client address of the node to remove; with --node, of any node or a balancer",
    )
    parser.add_argument(
        "--node",
        metavar="NODE_ID",
        help="the node to remove (default: the node that answers at --server)",
    )
    add_shard_argument(parser, "fail unless the node belongs to this shard")
    add_tls_arguments(parser)
    add_login_arguments(parser)
    add_timeout_argument(
        parser, TIMEOUT_S, "how long to wait; after that, check `distlog cluster members`"
    )


def run(namespace: argparse.Namespace) -> int:
    node_id = asyncio.run(leave(namespace))
    print(
        f"{node_id} is no longer a member, and stops. Next: remove its data directory, which "
        "cannot be used again"
    )
    return 0


async def leave(namespace: argparse.Namespace) -> str:
    """Return the id of the node that has left.

    Raises ConfigurationInvalid, and the errors of Client.leave.
    """
    address, *others = server_addresses(namespace)
    if others and namespace.node is None:
        raise ConfigurationInvalid("--server", "must be one address, that of the node to remove")
    async with connected(
        namespace, timeout_s=namespace.timeout, first_contact_timeout_s=0
    ) as client:
        # Imported here, because they load gRPC.
        from distlog.client.admin import routing_of
        from distlog.client.node_admin import leave_cluster

        routing = routing_of(client)
        if namespace.node is not None:
            node = _member(routing, namespace.node, namespace.shard)
            return await leave_cluster(routing, node, namespace.timeout)
        shard = routing.shard_at(address) or CONTROLLER
        if namespace.shard not in (None, shard):
            raise ConfigurationInvalid("--shard", f"{address} belongs to shard {shard}")
        return await client.leave(address)


def _member(routing: Routing, node_id: str, shard: int | None) -> RemoteNode:
    """Return the member with this id.  Raises MemberNotFound and ConfigurationInvalid."""
    named = [each for each in routing.book.members if each.node_id == node_id]
    if not named:
        raise MemberNotFound(node_id)
    chosen = [each for each in named if shard in (None, each.shard)]
    if not chosen:
        raise ConfigurationInvalid("--shard", f"{node_id} belongs to shard {named[0].shard}")
    if len(chosen) > 1:
        raise ConfigurationInvalid("--shard", f"is required, because several shards have {node_id}")
    return routing.node(routing.book.name(*chosen[0]))

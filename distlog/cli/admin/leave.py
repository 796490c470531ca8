"""Remove a running node from its cluster for good, and stop it.

A leader transfers leadership first.

The node's data directory cannot be used again; the node can come back with an empty one.
"""

from __future__ import annotations

import argparse
import asyncio

from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.arguments import (
    add_login_arguments,
    add_shard_argument,
    add_timeout_argument,
    add_tls_arguments,
    server_addresses,
)
from distlog.cli.common.connecting import connected
from distlog.errors import ConfigurationInvalid

EXAMPLES = ("distlog leave --server 10.0.0.4:8400",)
TIMEOUT_S = 30.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--server",
        metavar="HOST:PORT",
        required=True,
        help="client address of the node to remove",
    )
    add_shard_argument(parser, "fail unless the node belongs to this shard")
    add_tls_arguments(parser)
    add_login_arguments(parser)
    add_timeout_argument(
        parser, TIMEOUT_S, "how long to wait; after that, the node is still a member"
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
    if others:
        raise ConfigurationInvalid("--server", "must be one address, that of the node to remove")
    async with connected(
        namespace, timeout_s=namespace.timeout, first_contact_timeout_s=0
    ) as client:
        # Imported here, because it loads gRPC.
        from distlog.client.admin import routing_of

        shard = routing_of(client).shards.at.get(address, CONTROLLER)
        if namespace.shard not in (None, shard):
            raise ConfigurationInvalid("--shard", f"{address} belongs to shard {shard}")
        return await client.leave(address)

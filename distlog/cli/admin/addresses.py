"""Sorts the addresses of `--server` by their clusters and shards.

Addresses belong to different clusters when old nodes come back after a restore.
"""

import argparse
import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable

from grpc.aio import AioRpcError

from distlog.api.log.v1 import log_pb2
from distlog.base.addresses import address_text, host_and_port
from distlog.base.runtime import resolve
from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.arguments import server_addresses
from distlog.cli.common.connecting import tls_credentials_of
from distlog.client import Client
from distlog.client.admin import routing_of
from distlog.client.node_admin import servers_at
from distlog.client.transport.address_book import Advertiser
from distlog.client.transport.connections import IDENTIFY_TIMEOUT_S
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.responses import servers_of
from distlog.client.transport.routing import ADDRESS_COUNT_MAX, ASK_TIMEOUT_S, Routing
from distlog.client.transport.shards import view_of
from distlog.errors import InvalidRequest, Unreachable
from distlog.server.common.findings import Finding


async def with_mixed_clusters[Row](
    namespace: argparse.Namespace, examine: Callable[[argparse.Namespace], Awaitable[list[Row]]]
) -> tuple[list[Row], Finding | None]:
    """Run `examine` on the cluster at `--server`, and meanwhile look for other clusters there.

    Returns the result of `examine`, and a finding if several clusters answer.
    """
    addresses = server_addresses(namespace)
    # This client has no login.
    # GetServers needs none, and a secret in a pipe can be read only once.
    async with Client(addresses, credentials=tls_credentials_of(namespace)) as client:
        asking = asyncio.create_task(_mixed_clusters(routing_of(client), addresses))
        try:
            return await examine(namespace), await asking
        except InvalidRequest, Unreachable:
            # `examine` fails if two clusters have equally many addresses.
            # The finding explains that.
            if mixed := await asking:
                return [], mixed
            raise
        finally:
            asking.cancel()
            await asyncio.wait([asking])


async def _mixed_clusters(routing: Routing, addresses: list[str]) -> Finding | None:
    """Ask every address, and every host behind a name; return a finding if clusters differ."""
    clusters: dict[str, list[str]] = {}
    for answers in await asyncio.gather(*(_ask_hosts(routing, each) for each in addresses)):
        for address, cluster_id in answers:
            if cluster_id:
                clusters.setdefault(cluster_id, []).append(address)
    if len(clusters) < 2:
        return None
    listed = "; ".join(f"cluster {key} at {', '.join(each)}" for key, each in clusters.items())
    problem = (
        f"The addresses belong to {len(clusters)} clusters, and clients may write to the wrong "
        f"one: {listed}."
    )
    remedy = (
        "Stop the nodes of the wrong cluster, move their data directories away, and start them "
        "with `--join`. `distlog restore` has printed the id of a restored cluster."
    )
    return Finding("cluster", "error", "", problem, remedy)


async def _ask_hosts(routing: Routing, address: str) -> list[tuple[str, str]]:
    """Return the address and the cluster id of each host.

    The id is empty if the host does not answer.
    """
    name, port = host_and_port(address) or ("", 0)
    host_addresses = [address]
    with contextlib.suppress(OSError):
        async with asyncio.timeout(ASK_TIMEOUT_S):
            if len(hosts := await resolve(name)) > 1:
                host_addresses = [address_text(each, port) for each in hosts[:ADDRESS_COUNT_MAX]]

    async def ask(host_address: str) -> tuple[str, str]:
        node = routing.pool.separate_node(
            host_address, known_as="" if host_address == address else name
        )
        try:
            request = log_pb2.GetServersRequest()
            answer = await node.log.GetServers(request, timeout=IDENTIFY_TIMEOUT_S)
        except AioRpcError:
            return host_address, ""
        finally:
            await node.close()
        # A data shard names the old shard 0 until `distlog shard replace 0`.
        return host_address, "" if answer.shard != CONTROLLER else answer.cluster_id

    return await asyncio.gather(*map(ask, host_addresses))


async def nodes_in(shard: int, routing: Routing, given: Iterable[str]) -> list[RemoteNode]:
    """Return the nodes at the given addresses, with the members of `shard` for other shards' nodes.

    An address stays if no node answers there.
    """

    async def translate(address: str) -> list[RemoteNode]:
        try:
            answer = await servers_at(routing, address)
        except Unreachable:
            return [routing.pool.at(address)]
        if answer.shard == shard:
            return [routing.pool.at(address)]
        view = view_of(answer, shard)
        return [
            routing.pool.member(view.cluster_id, Advertiser(shard, each.node_id, each.address))
            for each in servers_of(view)
            if each.address
        ]

    found = await asyncio.gather(*map(translate, given))
    return list(dict.fromkeys(node for each in found for node in each))

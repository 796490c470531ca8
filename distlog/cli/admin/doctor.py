"""Find what is wrong with a running cluster, and print the remedies.

Checks the nodes, their addresses, clocks, disks, certificates and versions, the number of voters,
stuck groups and transactions, and moves of partitions, in all shards.
Exit code: 0 no findings, 3 only warnings, 4 errors, 1 no node answered or the login was refused.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
from collections.abc import Iterable
from typing import TYPE_CHECKING

from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.arguments import add_server_argument, server_addresses
from distlog.cli.common.connecting import connected
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    NoLeader,
    NotAuthenticated,
    NotAuthorized,
    TokenKeyMissing,
    Unreachable,
)

if TYPE_CHECKING:
    from distlog.api.log.v1.log_pb2 import ListGroupsResponse, ListQueuesResponse
    from distlog.client.transport.routing import Routing
    from distlog.server.common.findings import Finding, NodeAnswer

EXAMPLES = ("distlog doctor", "distlog doctor --server 10.0.0.1:8400 --json")
TIMEOUT_S = 3.0
# 1 and 2 mean a failure of the command and a mistake in its flags, as for every command.
EXIT_CODES = {"warning": 3, "error": 4}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_server_argument(parser)
    parser.add_argument("--json", action="store_true", help="print JSON instead of text")


def run(namespace: argparse.Namespace) -> int:
    """Print the findings; return the exit code of the worst.

    Raises Unreachable, NotAuthenticated and NotAuthorized.
    """
    findings = asyncio.run(diagnose(namespace))
    if namespace.json:
        rows = [{name: getattr(each, name) for name in each.__struct_fields__} for each in findings]
        print(json.dumps({"findings": rows}, indent=2))
    else:
        lines = (f"{each.severity}: {each.problem}\n  {each.remedy}" for each in findings)
        print("\n".join(lines) or "no problems found")
    return max((EXIT_CODES[each.severity] for each in findings), default=0)


async def diagnose(namespace: argparse.Namespace) -> list[Finding]:
    # Imported here, so that a mistake in the flags is reported without loading gRPC.
    from distlog.cli.admin.addresses import with_mixed_clusters

    findings, mixed = await with_mixed_clusters(namespace, examine_cluster)
    return [mixed, *findings] if mixed else findings


async def examine_cluster(namespace: argparse.Namespace) -> list[Finding]:
    """Examine all shards at once."""
    from distlog.client.admin import routing_of

    addresses = server_addresses(namespace)
    async with connected(namespace, timeout_s=TIMEOUT_S, first_contact_timeout_s=0) as client:
        routing = routing_of(client)
        if not routing.shards.by_number:
            return await examine_nodes(routing, addresses)
        results = await asyncio.gather(
            *(
                examine_unless_down(routing.of_shard(number), addresses)
                for number in sorted(routing.shards.by_number)
            )
        )
    return sorted((each for found in results for each in found), key=lambda each: each.severity)


async def examine_unless_down(routing: Routing, given: list[str]) -> list[Finding]:
    """As `examine_nodes`, for one of several shards.  If no node answers, that is the finding."""
    from distlog.server.common.findings import unanswering_shard

    known = routing.shards
    own = [each for each in given if known.at.get(each) == routing.shard]
    addresses = [*own, *known.addresses(routing.shard)]
    if not addresses:
        return [unanswering_shard(routing.shard, "no other node knows their addresses")]
    try:
        return await examine_nodes(routing, list(dict.fromkeys(addresses)))
    except (Unreachable, NoLeader, InvalidRequest) as error:
        return [unanswering_shard(routing.shard, error.problem)]


async def examine_nodes(routing: Routing, first: list[str]) -> list[Finding]:
    """Ask the nodes at `first`, then each member at its advertised address, as clients do."""
    from distlog.base.runtime import TcpNetwork
    from distlog.client.responses import merged
    from distlog.server.common.findings import (
        Survey,
        examine,
        examine_shard,
        missing_key,
        unreachable_addresses,
    )

    given = await ask_all(routing, first)
    if all(isinstance(each, NoLeader) for each in given.values()):
        # A stale node refuses to show its status, but still names the others.
        others = {each.address for each in merged(await routing.ask_all())} - {""}
        given |= await ask_all(routing, others)
    answers = [each for each in given.values() if not isinstance(each, DistlogError)]
    if not answers:
        raise next(each for each in given.values() if isinstance(each, DistlogError))

    # The first answer decides which cluster is examined.  `own` has its answers by node id.
    cluster_id = answers[0].status.cluster_id
    own = {each.status.node_id: each for each in answers if each.status.cluster_id == cluster_id}
    # The node id of each advertised address.
    members = {
        each.client_address: each.node_id for each in Survey(own).members if each.client_address
    }
    results = given | await ask_all(routing, members.keys() - given.keys())

    # What is wrong at each address, and the address at which each node has answered.
    problems = {}
    addresses = {}
    for address, result in results.items():
        if isinstance(result, Unreachable):
            problems[address] = result.problem
        elif not isinstance(result, DistlogError):
            node_id = result.status.node_id
            is_own = result.status.cluster_id in ("", cluster_id)
            if is_own:
                own[node_id] = result
                addresses[node_id] = address
            if not is_own or members.get(address, node_id) != node_id:
                problems[address] = f"another node answers there, {node_id}"
    survey = Survey(own)
    problems |= await unreachable_addresses(survey, TcpNetwork())
    keyless = (
        missing_key(members.get(address, address))
        for address, result in results.items()
        if isinstance(result, TokenKeyMissing)
    )
    if routing.shard != CONTROLLER:
        return [*keyless, *examine_shard(routing.shard, survey, problems)]
    leader_address = addresses.get(survey.status.leader_id)
    groups, queues = await groups_and_queues(routing, leader_address)
    of_shards = await examine_metadata(routing, leader_address)
    return [*keyless, *of_shards, *examine(survey, problems, groups.groups, queues.queues)]


async def examine_metadata(routing: Routing, leader_address: str | None) -> list[Finding]:
    """Ask the leader of shard 0 whether the shards apply its metadata, and about moves."""
    from grpc.aio import AioRpcError

    from distlog.api.log.v1 import log_pb2
    from distlog.server.common.findings import examine_move, examine_shards

    found = []
    if leader_address:
        # A released node lacks the calls, and other findings report a leader that fails.
        with contextlib.suppress(AioRpcError):
            cluster = routing.node(leader_address).cluster
            response = await cluster.ListShards(log_pb2.ListShardsRequest(), timeout=TIMEOUT_S)
            found += examine_shards(response.shards)
            if len(response.shards) > 1:
                move = await cluster.DescribeMove(log_pb2.DescribeMoveRequest(), timeout=TIMEOUT_S)
                found += examine_move(move)
    return found


async def groups_and_queues(
    routing: Routing, leader_address: str | None
) -> tuple[ListGroupsResponse, ListQueuesResponse]:
    """Ask the leader for its groups and queues.  A response is empty if there is no answer."""
    from grpc.aio import AioRpcError

    from distlog.api.log.v1 import log_pb2

    groups = log_pb2.ListGroupsResponse()
    queues = log_pb2.ListQueuesResponse()
    if leader_address:
        leader = routing.node(leader_address)
        with contextlib.suppress(AioRpcError):
            request = log_pb2.ListGroupsRequest(finds_stalls=True, partial=True)
            groups = await leader.groups.ListGroups(request, timeout=10 * TIMEOUT_S)
            queues = await leader.queues.ListQueues(
                log_pb2.ListQueuesRequest(partial=True), timeout=10 * TIMEOUT_S
            )
    return groups, queues


async def ask_all(
    routing: Routing, addresses: Iterable[str]
) -> dict[str, NodeAnswer | DistlogError]:
    """Return the answer or the error of each address.

    Raises NotAuthenticated and NotAuthorized.
    """
    from grpc.aio import AioRpcError

    from distlog.api.log.v1 import log_pb2
    from distlog.base.runtime import SystemClock
    from distlog.client.transport.attempts import read_error
    from distlog.server.common.findings import NodeAnswer

    async def ask(address: str) -> tuple[str, NodeAnswer | DistlogError]:
        request = log_pb2.StatusRequest(without_topics=True)
        clock = SystemClock()
        asked_ms = clock.wall_ms()
        try:
            status = await routing.node(address).cluster.Status(request, timeout=TIMEOUT_S)
        except AioRpcError as raised:
            error = read_error(raised, address)
            if isinstance(error, NotAuthenticated | NotAuthorized):
                raise error from None
            return address, error
        return address, NodeAnswer(status, asked_ms, clock.wall_ms())

    return dict(await asyncio.gather(*map(ask, addresses)))

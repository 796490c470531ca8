"""Find what is wrong with a running cluster, and print the remedies.

Checks the nodes, their addresses, clocks, disks, certificates and versions, the number of voters,
limits, stuck groups and transactions, lost records, mirror topics, and moves, in all shards.
Exit code: 0 no findings, 3 only warnings, 4 errors, 1 no node answered or authentication failed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.arguments import add_server_argument, server_addresses
from distlog.cli.common.connecting import connected
from distlog.cli.common.terminal import print_remark
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    NoLeader,
    NotAuthenticated,
    NotAuthorized,
    TokenKeyMissing,
    Unreachable,
)
from distlog.errors.causes import POLICY_FILE_MISSING

if TYPE_CHECKING:
    from distlog.api.log.v1.log_pb2 import ListGroupsResponse, ListQueuesResponse
    from distlog.client.transport.nodes import RemoteNode
    from distlog.client.transport.routing import Routing
    from distlog.server.common.findings import Finding, NodeAnswer, Survey

EXAMPLES = ("distlog doctor", "distlog doctor --server 10.0.0.1:8400 --json")
TIMEOUT_S = 3.0
# 1 and 2 mean a failure of the command and a mistake in its flags, as for every command.
EXIT_CODES = {"warning": 3, "error": 4}
# A tunnel begins at one of these hosts, and a node on another machine may advertise the same.
TUNNEL_HOSTS = {"127.0.0.1", "localhost", "[::1]"}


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
            return await examine_nodes(routing, [routing.pool.at(each) for each in addresses])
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

    own = [routing.pool.at(each) for each in given if routing.shard_at(each) == routing.shard]
    nodes = [*own, *map(routing.node, routing.shards.names(routing.shard))]
    if not nodes:
        return [unanswering_shard(routing.shard, "no other node knows their addresses")]
    try:
        return await examine_nodes(routing, nodes)
    except (Unreachable, NoLeader, InvalidRequest) as error:
        return [unanswering_shard(routing.shard, error.problem)]


async def examine_nodes(routing: Routing, first: list[RemoteNode]) -> list[Finding]:
    """Ask the nodes in `first`, then each member by its id, and check the advertised addresses."""
    from distlog.base.runtime import TcpNetwork
    from distlog.client.transport.address_book import Advertiser
    from distlog.client.transport.responses import merged, normalized_address
    from distlog.server.common.findings import (
        Survey,
        earlier_losses,
        examine,
        examine_shard,
        missing_key,
        missing_policy_file,
        unreachable_addresses,
        with_second_look,
    )

    given = await ask_all(first)
    if all(isinstance(each, NoLeader) for each in given.values()):
        # A stale node refuses to show its status, but still names the others.
        servers = merged(await routing.ask_all())
        names = [routing.name_of(each.node_id, each.address) for each in servers if each.address]
        given |= await ask_all(map(routing.node, names))
    answers = [each for each in given.values() if not isinstance(each, DistlogError)]
    if not answers:
        raise next(each for each in given.values() if isinstance(each, DistlogError))

    # The first answer decides which cluster is examined.  `own` has its answers by node id.
    cluster_id = answers[0].status.cluster_id
    own = {each.status.node_id: each for each in answers if each.status.cluster_id == cluster_id}
    # The id of each member.
    members = {}
    for each in Survey(own).members:
        if address := normalized_address(each.client_address):
            member = Advertiser(routing.shard, each.node_id, address)
            members[routing.pool.member(cluster_id, member)] = each.node_id
    results, problems = await asyncio.gather(
        ask_all(members.keys() - given.keys()), address_problems(routing, Survey(own))
    )
    results = given | results

    # The nodes that have answered, by id.
    nodes = {}
    for node, result in results.items():
        if not isinstance(result, DistlogError) and result.status.cluster_id in ("", cluster_id):
            own[result.status.node_id] = result
            nodes[result.status.node_id] = node
    survey = await with_second_look(Survey(own), lambda: survey_of(nodes.values()))
    problems |= await unreachable_addresses(survey, TcpNetwork())
    if is_behind_one_address(survey, problems, routing.book.given):
        print_remark(
            f"skipping the advertised addresses of {', '.join(sorted(own))}, because none leads to "
            "its node from here, as through a tunnel: to check them, run `distlog doctor` in the "
            "cluster's network"
        )
        skipped = {address for name, _, address in survey.addresses() if name in own}
        problems = {address: each for address, each in problems.items() if address not in skipped}
    ids = {node.address: node_id for node, node_id in members.items()}
    refusals = {}
    for node, result in results.items():
        node_id = members.get(node) or ids.get(node.address, node.address)
        if isinstance(result, TokenKeyMissing):
            refusals[node_id] = missing_key(node_id)
        elif isinstance(result, NotAuthorized):
            refusals[node_id] = missing_policy_file(node_id)
    refusing = [refusals[node_id] for node_id in sorted(refusals)]
    if routing.shard != CONTROLLER:
        return [*refusing, *examine_shard(routing.shard, survey, problems)]
    leader = nodes.get(survey.status.leader_id)
    groups, queues = await groups_and_queues(leader)
    if remark := earlier_losses(groups.groups):
        print_remark(remark)
    of_shards = await examine_metadata(leader)
    return [*refusing, *of_shards, *examine(survey, problems, groups.groups, queues.queues)]


async def survey_of(nodes: Iterable[RemoteNode]) -> Survey | None:
    """Return the answers of the nodes; None if none answers."""
    from distlog.server.common.findings import Survey

    results = await ask_all(nodes)
    answers = [each for each in results.values() if not isinstance(each, DistlogError)]
    return Survey({each.status.node_id: each for each in answers}) if answers else None


async def address_problems(routing: Routing, survey: Survey) -> dict[str, str]:
    """Ask each advertised address itself, without a login; return what is wrong at which."""
    from distlog.client.node_admin import servers_at
    from distlog.client.transport.address_book import Responder
    from distlog.client.transport.responses import normalized_address

    problems = {}

    async def check(address: str) -> None:
        try:
            found = Responder.of(await servers_at(routing, normalized_address(address), TIMEOUT_S))
        except Unreachable as error:
            problems[address] = error.problem
            return
        expected = [each.node_id for each in survey.members if each.client_address == address]
        is_in_shard = found.cluster_id in ("", survey.status.cluster_id)
        if not is_in_shard or found.node_id not in expected:
            problems[address] = found.mismatch_text()

    addresses = {each.client_address for each in survey.members}
    await asyncio.gather(*map(check, filter(normalized_address, addresses)))
    return problems


def is_behind_one_address(survey: Survey, problems: dict[str, str], given: Sequence[str]) -> bool:
    """Tell whether the nodes have answered only through a tunnel, a mapped port or a balancer."""
    addresses = [each.client_address for each in survey.members if each.client_address]
    # If a node's own host has answered, only the advertised port can be wrong.
    reaches_a_host = (hosts_of(given) & hosts_of(addresses)) - TUNNEL_HOSTS
    return bool(addresses) and not reaches_a_host and all(each in problems for each in addresses)


def hosts_of(addresses: Iterable[str]) -> set[str]:
    return {each.rpartition(":")[0] for each in addresses}


async def examine_metadata(leader: RemoteNode | None) -> list[Finding]:
    """Ask the leader of shard 0 whether the shards apply its metadata, and about moves."""
    from grpc.aio import AioRpcError

    from distlog.api.log.v1 import log_pb2
    from distlog.server.common.findings import examine_moves, examine_shards

    found = []
    if leader:
        # Other findings report a leader that fails.
        with contextlib.suppress(AioRpcError):
            cluster = leader.cluster
            response = await cluster.ListShards(log_pb2.ListShardsRequest(), timeout=TIMEOUT_S)
            found += examine_shards(response.shards)
            if len(response.shards) > 1:
                move = await cluster.DescribeMove(log_pb2.DescribeMoveRequest(), timeout=TIMEOUT_S)
                found += examine_moves(response.shards, move)
    return found


async def groups_and_queues(
    leader: RemoteNode | None,
) -> tuple[ListGroupsResponse, ListQueuesResponse]:
    """Ask the leader for its groups and queues.  A response is empty if there is no answer."""
    from grpc.aio import AioRpcError

    from distlog.api.log.v1 import log_pb2

    groups = log_pb2.ListGroupsResponse()
    queues = log_pb2.ListQueuesResponse()
    if leader:
        with contextlib.suppress(AioRpcError):
            request = log_pb2.ListGroupsRequest(finds_stalls=True, partial=True)
            groups = await leader.groups.ListGroups(request, timeout=10 * TIMEOUT_S)
            queues = await leader.queues.ListQueues(
                log_pb2.ListQueuesRequest(partial=True), timeout=10 * TIMEOUT_S
            )
    return groups, queues


async def ask_all(nodes: Iterable[RemoteNode]) -> dict[RemoteNode, NodeAnswer | DistlogError]:
    """Return the answer or the error of each node.

    Raises NotAuthenticated, and NotAuthorized unless the node lacks its policy file.
    """
    from grpc.aio import AioRpcError

    from distlog.api.log.v1 import log_pb2
    from distlog.base.runtime import SystemClock
    from distlog.client.transport.attempts import read_error
    from distlog.server.common.findings import NodeAnswer

    async def ask(node: RemoteNode) -> tuple[RemoteNode, NodeAnswer | DistlogError]:
        request = log_pb2.StatusRequest(without_topics=True)
        clock = SystemClock()
        asked_ms = clock.wall_ms()
        try:
            status = await node.cluster.Status(request, timeout=TIMEOUT_S)
        except AioRpcError as raised:
            error = read_error(raised, str(node.name))
            is_denied = isinstance(error, NotAuthorized) and error.cause != POLICY_FILE_MISSING
            if is_denied or isinstance(error, NotAuthenticated):
                raise error from None
            return node, error
        return node, NodeAnswer(status, asked_ms, clock.wall_ms())

    return dict(await asyncio.gather(*map(ask, nodes)))

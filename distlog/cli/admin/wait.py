"""`distlog cluster wait`: return when enough nodes agree on the leader, and print the next command.

Scripts that start a cluster use this command, and so does the last process of the Procfile.  Each
node reports its own knowledge, so the command also waits for nodes that do not know the leader yet.
`cluster.py` registers the subcommand.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from distlog.base.addresses import DEFAULT_SERVERS, SERVER_VARIABLE, tls_variable
from distlog.base.display import count_text
from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.arguments import TLS_FILES, add_timeout_argument, count, server_addresses
from distlog.cli.common.connecting import WaitNotice, identity_of
from distlog.cli.common.terminal import print_error
from distlog.errors import DistlogError, NoLeader, ShardUnavailable

if TYPE_CHECKING:
    from distlog.client import NodeStatus
    from distlog.client.transport.nodes import RemoteNode
    from distlog.client.transport.routing import Routing

PAUSE_S = 0.1
TIMEOUT_S = 60.0


class Waited(NamedTuple):
    """A leader, and how many voters agree on it."""

    leader: NodeStatus
    voter_count: int
    # The answers of the nodes, if too few of them agree; otherwise "".
    shortfall: str = ""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags other than `--server`."""
    parser.add_argument(
        "--expect",
        type=count,
        metavar="N",
        help=(
            "number of nodes that must agree on the leader (default: all voters and future voters)"
        ),
    )
    add_timeout_argument(parser, TIMEOUT_S)


def run(namespace: argparse.Namespace) -> int:
    """Wait and print one line; return 0, or 1 if too few nodes follow the leader.

    Without a leader at the deadline, raise NoLeader with the last answer of each node.
    """
    addresses = server_addresses(namespace)
    identity = identity_of(namespace)
    waited = asyncio.run(
        wait_for_leader(
            addresses, namespace.expect, namespace.timeout, identity, namespace.shard or CONTROLLER
        )
    )
    if waited.shortfall:
        print_error(f"{summary(waited)}, which is too few ({waited.shortfall})")
        return 1
    print(
        f"{summary(waited)}.  Next, in another shell: "
        f"{own_command()} produce {server_flag(namespace)}{tls_flags(namespace)}FILE",
        flush=True,
    )
    return 0


def summary(waited: Waited) -> str:
    """Name the leader, the number of voters that follow it, and its learners."""
    text = f"{waited.leader.node_id} leads {count_text(waited.voter_count, 'node')}"
    learners = [each.node_id for each in waited.leader.members if not each.is_voter]
    if not learners:
        return text
    noun = "learner" if len(learners) == 1 else "learners"
    return f"{text}, and the {noun} {', '.join(learners)}"


async def wait_for_leader(
    addresses: Sequence[str],
    expected: int | None,
    timeout_s: float,
    identity: dict[str, Any] | None = None,
    shard: int = CONTROLLER,
) -> Waited:
    """Wait until enough nodes agree on a leader, or until the deadline if only too few do.

    `expected` is the number of nodes to wait for; None means all voters and future voters.
    The nodes of a data shard count only once they take clients.
    """
    # Imported here, so that a mistake in the flags is reported without loading gRPC.
    from distlog.client import Client
    from distlog.client.admin import routing_of

    deadline = time.monotonic() + timeout_s
    waiting = WaitNotice(time.monotonic)
    # The members that the nodes have reported, by cluster id and node id.
    members: dict[tuple[str, str], RemoteNode] = {}
    settled: NodeStatus | None = None
    async with Client(addresses, **(identity or {})) as client:
        while True:
            responses = await ask(routing_of(client), shard, members)
            statuses = [
                response
                for response in responses.values()
                if not isinstance(response, DistlogError)
            ]
            agreeing = voting(
                agreement([each for each in statuses if each.is_ready or shard == CONTROLLER])
            )
            if agreeing and len(agreeing) >= (expected or voter_count(agreeing[0])):
                leader = agreeing[0]
                # Wait for the same result twice, so that it is final.
                if settled and (settled.leader_id, settled.term) == (leader.leader_id, leader.term):
                    return Waited(leader, len(agreeing))
                settled = leader
            else:
                opinions = (f"{node.name}: {opinion(each)}" for node, each in responses.items())
                answers = "; ".join(dict.fromkeys(opinions))
                answers = answers or f"no node at --server knows the nodes of shard {shard}"
                if time.monotonic() < deadline:
                    waiting.waits(f"for {'more nodes' if agreeing else 'a leader'}: {answers}")
                elif agreeing:
                    return Waited(agreeing[0], len(agreeing), answers)
                elif shard != CONTROLLER:
                    raise ShardUnavailable(answers, 1.0, shard)
                else:
                    raise NoLeader(problem=answers, retry_delay_s=1.0)
            await asyncio.sleep(PAUSE_S)


async def ask(
    routing: Routing, shard: int, members: dict[tuple[str, str], RemoteNode]
) -> dict[RemoteNode, NodeStatus | DistlogError]:
    """Return the answer of each given node and each member, or why there is none.

    Adds the members in these answers to `members`.
    """
    from distlog.cli.admin.addresses import nodes_in
    from distlog.client.node_admin import status_of_node
    from distlog.client.transport.address_book import Advertiser

    async def one(node: RemoteNode) -> NodeStatus | DistlogError:
        try:
            status = await status_of_node(node)
        except DistlogError as error:
            return error
        for each in status.members:
            if each.address and status.cluster_id:
                member = Advertiser(shard, each.node_id, each.address)
                key = status.cluster_id, each.node_id
                members[key] = routing.pool.member(status.cluster_id, member)
        return status

    if not routing.cluster_id or shard not in routing.book.cluster_ids:
        # Only the nodes of a known cluster relay calls.
        with contextlib.suppress(DistlogError):
            await routing.ask_all()
    given = await nodes_in(shard, routing, routing.book.given)
    nodes = dict.fromkeys((*given, *members.values()))
    return dict(zip(nodes, await asyncio.gather(*map(one, nodes)), strict=True))


def agreement(statuses: Sequence[NodeStatus]) -> list[NodeStatus]:
    """Return the statuses that name the leader of the newest term, one for each node.

    Returns [] until that leader names itself.
    """
    named = [status for status in statuses if status.leader_id]
    newest = max(named, key=lambda status: status.term, default=None)
    if newest is None:
        return []
    wanted = (newest.cluster_id, newest.term, newest.leader_id)
    # By node id: a node with two addresses counts once.
    agreeing = {
        status.node_id: status
        for status in named
        if (status.cluster_id, status.term, status.leader_id) == wanted
    }
    # Followers may name a leader that has just died.
    return list(agreeing.values()) if newest.leader_id in agreeing else []


def voting(agreeing: list[NodeStatus]) -> list[NodeStatus]:
    """Return the statuses of the voters, the leader first.

    A node that has just joined may not vote yet.
    """
    if not agreeing:
        return []
    leader = next(status for status in agreeing if status.node_id == status.leader_id)
    voters = {member.node_id for member in leader.members if member.is_voter}
    return [leader, *(each for each in agreeing if each is not leader and each.node_id in voters)]


def voter_count(leader: NodeStatus) -> int:
    """Return the number of voters and future voters that the leader reports.

    Members beyond the target stay learners.
    """
    voters = [member for member in leader.members if member.is_voter]
    member_count = len(leader.members)
    if not leader.target:
        return member_count
    return max(len(voters), min(member_count, leader.target))


def opinion(response: NodeStatus | DistlogError) -> str:
    """Describe the answer of a node."""
    if isinstance(response, DistlogError):
        return str(getattr(response, "problem", response))
    if response.problem and (response.leader_id or not response.cluster_id):
        return response.problem
    return f"{response.role} in term {response.term}, leader {response.leader_id or 'unknown'}"


def own_command() -> str:
    """Return this program's name, or its relative path if it lies below the working directory."""
    try:
        return str(Path(sys.argv[0]).absolute().relative_to(Path.cwd()))
    except ValueError:
        return Path(sys.argv[0]).name


def server_flag(namespace: argparse.Namespace) -> str:
    """Return this command's `--server` and a blank; "" if other commands do not need the flag."""
    default = os.environ.get(SERVER_VARIABLE) or DEFAULT_SERVERS
    return "" if namespace.server == default else f"--server {namespace.server} "


def tls_flags(namespace: argparse.Namespace) -> str:
    """Return this command's TLS flags, each with a blank after it, unless variables set them."""
    given = {name: getattr(namespace, f"tls_{name}") for name in TLS_FILES}
    return "".join(
        f"--tls-{name} {path} "
        for name, path in given.items()
        if path and path != os.environ.get(tls_variable(name))
    )

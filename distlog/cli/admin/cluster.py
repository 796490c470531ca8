"""Show the nodes of a cluster, wait for a leader, add or remove members, or transfer leadership."""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import json
from collections.abc import Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

from distlog.base.display import printable, size_text, time_text
from distlog.base.shard_roles import CONTROLLER
from distlog.cli.admin import leave, members, wait
from distlog.cli.common import watching
from distlog.cli.common.arguments import (
    add_server_argument,
    add_shard_argument,
    add_timeout_argument,
    count,
    server_addresses,
)
from distlog.cli.common.connecting import connected, connected_to_shard
from distlog.cli.common.terminal import UNKNOWN, cell, table
from distlog.cli.offline import rejoin
from distlog.errors import DistlogError, MemberNotAdded, NoLeader, NotAuthenticated, NotAuthorized

if TYPE_CHECKING:
    from distlog.client import Client, Member, NodeStatus, Server

EXAMPLES = (
    "distlog cluster status",
    "distlog cluster status --watch",
)
TIMEOUT_S = 5.0
CHANGE_TIMEOUT_S = 60.0
PAUSE_S = 0.2
MIB = 1 << 20


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    status = actions.add_parser(
        "status",
        examples=(
            "distlog cluster status",
            "distlog cluster status --watch",
        ),
        help="show the role and the progress of every node",
        description=(
            "Show the role and the progress of every node. Fails if there is no leader, or if the "
            "addresses belong to several clusters."
        ),
    )
    add_server_argument(status)
    status.add_argument("--json", action="store_true", help="print JSON")
    watching.add_arguments(status)
    shown = actions.add_parser(
        "members",
        examples=("distlog cluster members",),
        help="show the members, and the nodes that discovery sees",
        description=members.__doc__,
    )
    members.add_arguments(shown)
    waiting = actions.add_parser(
        "wait",
        examples=("distlog cluster wait --timeout 30",),
        help="wait until the nodes agree on a leader",
        description="Wait until the nodes agree on a leader, then print the next commands.",
    )
    add_server_argument(waiting)
    wait.add_arguments(waiting)
    for each in (status, shown, waiting):
        add_shard_argument(each)
    _add_changes(actions)
    rejoining = actions.add_parser(
        "rejoin",
        examples=("distlog cluster rejoin --data-dir data/n2",),
        help="turn the data directory of a stopped node into that of a new member",
        description=rejoin.__doc__,
    )
    rejoin.add_arguments(rejoining)


def _add_changes(actions: Any) -> None:
    """Add the actions that change the members or the leader."""
    adding = actions.add_parser(
        "add",
        examples=("distlog cluster add n4 --peer 10.0.0.4:8401",),
        help="add a node that waits to join",
        description=(
            "Add a node that waits to join (distlog serve --join), and wait until it votes. A "
            "node whose --join lists a member that it can reach needs no command."
        ),
    )
    add_server_argument(adding)
    adding.add_argument("node_id", metavar="NODE_ID", help="the node's id")
    adding.add_argument(
        "--peer", metavar="HOST:PORT", required=True, help="the address of the node for other nodes"
    )
    add_timeout_argument(adding, CHANGE_TIMEOUT_S)
    removing = actions.add_parser(
        "remove",
        examples=("distlog cluster remove n2",),
        help="remove a running or stopped node",
        description=(
            "Remove a running or stopped node from the cluster. Its data directory cannot be used "
            "again; the node can come back with an empty one. A leader transfers leadership first."
        ),
    )
    add_server_argument(removing)
    removing.add_argument("node_id", metavar="NODE_ID", help="the node's id")
    removing.add_argument(
        "--force",
        action="store_true",
        help="remove it even if the running voters are then no majority, so that no write succeeds",
    )
    add_timeout_argument(removing, CHANGE_TIMEOUT_S)
    leaving = actions.add_parser(
        "leave",
        examples=("distlog cluster leave --server 10.0.0.4:8400",),
        help="remove a running node from the cluster, and stop it",
        description=leave.__doc__,
    )
    leave.add_arguments(leaving)
    target = actions.add_parser(
        "target",
        examples=("distlog cluster target 3",),
        help="set the target number of voters",
        description=(
            "Set the target number of voters. Further members are learners, and one of them "
            "replaces a voter that has failed for --dead-after-s. With 0, every new member votes. "
            "This command removes nobody."
        ),
    )
    add_server_argument(target)
    target.add_argument("voter_count", type=count, metavar="N", help="0 to 32")
    transfer = actions.add_parser(
        "transfer-leadership",
        examples=("distlog cluster transfer-leadership --to n2",),
        help="make another node the leader",
        description=(
            "Make another node the leader. This takes a moment, and no write fails meanwhile."
        ),
    )
    add_server_argument(transfer)
    transfer.add_argument(
        "--to",
        metavar="NODE_ID",
        default="",
        help="the new leader (default: the follower that is least behind)",
    )
    for each in (adding, removing, target, transfer):
        add_shard_argument(each)


def run(namespace: argparse.Namespace) -> int:
    if namespace.action == "rejoin":
        return rejoin.run(namespace)
    if namespace.action == "wait":
        return wait.run(namespace)
    if namespace.action == "members":
        return members.run(namespace)
    if namespace.action == "leave":
        return leave.run(namespace)
    if namespace.action == "target":
        asyncio.run(set_target(namespace))
        if namespace.voter_count:
            print(f"the target is {namespace.voter_count} voters")
        else:
            print("every new member votes")
        return 0
    if namespace.action == "transfer-leadership":
        print(f"{asyncio.run(transfer_leadership(namespace))} leads now")
        return 0
    if namespace.action == "add":
        asyncio.run(add_member(namespace))
        print(f"{namespace.node_id} is a voter now")
        return 0
    if namespace.action == "remove":
        asyncio.run(remove_member(namespace))
        print(
            f"{namespace.node_id} is no longer a member. Next: if it runs on its old data "
            "directory, stop it, and remove that directory, unless the cluster may be missing its "
            "records, as after a recovery or a restore. A node of this name with an empty "
            "directory, or one that `rejoin` has prepared, can join now"
        )
        return 0
    if namespace.watch is not None:
        return watching.run(namespace, lambda: view(namespace))
    nodes, problems = asyncio.run(survey(namespace))
    leader = next((node["node_id"] for node in nodes if node["role"] == "leader"), None)
    if namespace.json:
        print(json.dumps({"leader": leader, "nodes": nodes, "problems": problems}, indent=2))
    else:
        print(asyncio.run(shown(namespace, nodes, problems)))
    return 0 if leader and not problems else 1


async def view(namespace: argparse.Namespace) -> str:
    """Return the nodes of the cluster as text.  Raises Unreachable if no node answers."""
    nodes, problems = await survey(namespace)
    return await shown(namespace, nodes, problems)


async def survey(namespace: argparse.Namespace) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the nodes of the cluster, and the problems of the addresses in `--server`."""
    # Imported here, because it loads gRPC.
    from distlog.cli.admin.addresses import with_mixed_clusters

    nodes, mixed = await with_mixed_clusters(namespace, fetch_status)
    problems = [f"{mixed.problem} {mixed.remedy}"] if mixed else []
    return nodes, problems


async def shown(
    namespace: argparse.Namespace, nodes: list[dict[str, Any]], problems: list[str]
) -> str:
    """Return the problems and the nodes as text.

    If there are neither, the text says what each node at `--server` waits for.
    """
    parts = [f"error: {each}" for each in problems]
    if nodes:
        parts.append(as_text(nodes))
    if parts:
        return "\n\n".join(parts)
    return "\n".join(["there is no cluster yet:", *await why_none(namespace)])


def as_text(nodes: list[dict[str, Any]]) -> str:
    """Return the nodes as text."""
    leading = next((node for node in nodes if node["role"] == "leader"), None)
    tables = [
        table(node_columns(nodes), [node_cells(node, nodes) for node in nodes]),
        table(HEALTH_COLUMNS, [health_cells(node) for node in nodes]),
    ]
    if "shard" in nodes[0]:
        scope = f"shard {nodes[0]['shard']}, with the topics that are wholly on it"
        tables.append(f"this is only {scope} (distlog shard list)")
    if leading and leading["planned"]:
        tables.append(table(PLAN_COLUMNS, plan_rows(leading["planned"])))
    if problems := problem_rows(nodes):
        tables.append(table(PROBLEM_COLUMNS, problems))
    group_count = max((node["groups"] or 0 for node in nodes), default=0)
    if group_count:
        tables.append(f"consumer groups: {group_count} (distlog group list)")
    # The topics come last, because there may be many.
    tables.append(table(topic_columns(nodes), topic_rows(nodes)))
    return "\n\n".join(tables)


async def transfer_leadership(namespace: argparse.Namespace) -> str:
    """Transfer leadership, and return the id of the new leader.

    Raises LeadershipNotTransferred, NoLeader or Unreachable.
    """
    async with connected_to_shard(namespace, timeout_s=TIMEOUT_S, changes_members=True) as client:
        return await client.transfer_leadership(namespace.to)


async def add_member(namespace: argparse.Namespace) -> None:
    """Add a node, and return when it votes.

    Raises MemberExists, or MemberNotAdded at the deadline.
    """
    async with connected_to_shard(namespace, timeout_s=TIMEOUT_S, changes_members=True) as client:
        await client.add_member(namespace.node_id, namespace.peer)
        deadline = asyncio.get_running_loop().time() + namespace.timeout
        while True:
            members = await client.members()
            known = next((each for each in members if each.node_id == namespace.node_id), None)
            if known is not None and known.is_voter:
                return
            if asyncio.get_running_loop().time() >= deadline:
                if known is not None:
                    problem = "it has not caught up yet: see its LAG in `distlog cluster status`"
                else:
                    problem = (
                        f"the leader cannot reach it at {namespace.peer}: check that it runs with "
                        "--join and waits there"
                    )
                raise MemberNotAdded(node_id=namespace.node_id, problem=problem)
            await asyncio.sleep(PAUSE_S)


async def remove_member(namespace: argparse.Namespace) -> None:
    """Remove a node, and return when it is no longer a member.

    Raises MemberNotFound, MembershipChangeRefused, LeadershipNotTransferred.
    """
    async with connected_to_shard(
        namespace, timeout_s=namespace.timeout, changes_members=True
    ) as client:
        await client.remove_member(namespace.node_id, force=namespace.force)


async def set_target(namespace: argparse.Namespace) -> None:
    """Set the target number of voters.  Raises InvalidRequest, NoLeader, Unreachable."""
    async with connected_to_shard(namespace, timeout_s=TIMEOUT_S, changes_members=True) as client:
        await client.set_target(namespace.voter_count)


async def fetch_status(namespace: argparse.Namespace) -> list[dict[str, Any]]:
    """Return the JSON fields of each node, ordered by node id.

    Raises Unreachable if no node answers.  Raises NotAuthorized or NotAuthenticated if that is why
    no node shows its status.
    """
    async with connected_to_shard(namespace, timeout_s=TIMEOUT_S) as client:
        from distlog.client.admin import routing_of

        servers = await client.servers()
        cluster_id = routing_of(client).cluster_id
        is_sharded = bool(routing_of(client).shards.by_number)
        results = await asyncio.gather(*(status_of(client, server) for server in servers))
        others = {server: _other_cluster(client, server) for server in servers}
    answers = [each for each in results if each is not None and not isinstance(each, DistlogError)]
    denials = [each for each in results if isinstance(each, NotAuthorized | NotAuthenticated)]
    if denials and not answers:
        raise denials[0]

    # Only the leader knows the progress of the others.
    leader = next((each for each in answers if each.role == "leader"), None)
    members = {member.node_id: member for member in leader.members} if leader else {}

    nodes = []
    for server, result in zip(servers, results, strict=True):
        node = _unknown_node(server)
        if server.node_id in members:
            node |= _reported_by_leader(members[server.node_id])
        if result is None or isinstance(result, DistlogError):
            node["role"], node["problem"] = why_no_status(result, others[server], cluster_id)
        else:
            node |= _reported_by_node(server.node_id, result)
        if is_sharded:
            node["shard"] = namespace.shard or CONTROLLER
        nodes.append(node)
    return nodes


def _other_cluster(client: Client, server: Server) -> str:
    """Return the id of another cluster that has answered at a member's address; "" if none has.

    A member that lost its disk may have started a cluster of its own.
    """
    from distlog.client.admin import routing_of

    routing = routing_of(client)
    # Behind a tunnel no address is proven, and the node at an address may be another, healthy one.
    if not (server.address and routing.book.proven):
        return ""
    responder = routing.pool.connections_at(server.address).last_responder
    return "" if not responder or routing.book.is_in_cluster(responder) else responder.cluster_id


def _unknown_node(server: Server) -> dict[str, Any]:
    """Return all JSON fields of a node in their order, before anybody has reported their values."""
    return {
        "node_id": server.node_id,
        "address": server.address,
        "role": None,
        "rack": None,
        "votes": None,
        "peer_address": None,
        "connected": server.is_connected,
        "term": None,
        "applied_index": None,
        "lag": None,
        "storage_full": None,
        "stall_max_ms": None,
        "stall_count": None,
        "durability": None,
        "copy": None,
        "damaged": None,
        "version": None,
        "level": None,
        "level_max": None,
        "groups": None,
        "topics": {},
        "ready": None,
        "state": None,
        "problem": None,
        "uptime_s": None,
        "disk_free": None,
        "journal_disk_free": None,
        "last_problems": [],
        "target": None,
        "planned": [],
    }


def _reported_by_leader(member: Member) -> dict[str, Any]:
    """Return the JSON fields that the leader knows of a member, even of one without a status."""
    return {
        "rack": member.rack or None,
        "votes": member.is_voter,
        "peer_address": member.peer_address,
        "connected": member.is_connected,
        "lag": member.lag,
        # The leader's False may only mean that it has not heard of a full disk.
        "storage_full": True if member.is_storage_full else None,
        "level_max": member.level_max or None,
    }


def _reported_by_node(node_id: str, status: NodeStatus) -> dict[str, Any]:
    """Return the JSON fields from a node's own status, which override those of the leader."""
    fields = {
        "role": status.role,
        "term": status.term,
        "applied_index": status.applied_index,
        "storage_full": status.is_storage_full,
        "stall_max_ms": round(status.stall_max_ms, 1),
        "stall_count": status.stall_count,
        "durability": status.durability,
        "copy": None if status.copy is None else dataclasses.asdict(status.copy),
        "damaged": list(status.damaged),
        "version": status.version,
        "level": status.level,
        "level_max": None,
        "ready": status.is_ready,
        "state": status.state,
        "uptime_s": round(status.uptime_s, 1),
        "groups": status.group_count,
        "topics": topics_of(status),
        "problem": status.problem,
        "disk_free": status.disk_free,
        "journal_disk_free": status.journal_disk_free,
        "last_problems": [dataclasses.asdict(each) for each in status.last_problems],
        "target": status.target,
        "planned": [dataclasses.asdict(each) for each in status.planned],
    }
    itself = next((each for each in status.members if each.node_id == node_id), None)
    if itself is not None:
        fields["rack"] = itself.rack or None
        fields["level_max"] = itself.level_max
    return fields


def why_no_status(refusal: DistlogError | None, other_id: str, cluster_id: str) -> tuple[str, str]:
    """Return the role and the problem to show for a node without a status in this cluster."""
    if refusal is not None:
        return "unknown", str(refusal)
    if not other_id:
        return "unreachable", "it does not answer"
    problem = (
        f"it is in cluster {other_id}, the others in {cluster_id}: if it was restored or "
        "recovered, stop the others; if it has lost its disk, start it with a new data directory "
        "and --join"
    )
    return "other cluster", problem


async def why_none(namespace: argparse.Namespace) -> list[str]:
    """Return a line for each node at `--server` that says what the node waits for."""
    lines = []
    async with connected(namespace, timeout_s=TIMEOUT_S, first_contact_timeout_s=0) as client:
        for address in server_addresses(namespace):
            try:
                status = await client.node_status(address)
                lines.append(f"  {address} {status.node_id}: {status.problem or status.state}")
            except DistlogError as error:
                lines.append(f"  {address}: {error}")
    return lines


async def status_of(client: Client, server: Server) -> NodeStatus | DistlogError | None:
    """Return the status of a node, or its refusal to show the status.

    Returns None if the node does not answer, or its address is unknown.
    """
    from distlog.client.admin import routing_of
    from distlog.client.node_admin import status_of_node

    if not server.address:
        return None
    routing = routing_of(client)
    try:
        return await status_of_node(routing.node(routing.name_of(server.node_id, server.address)))
    except (NotAuthorized, NotAuthenticated, NoLeader) as error:
        # NoLeader: the node cannot check the permission yet.
        return error
    except DistlogError:
        return None


def topics_of(status: NodeStatus) -> dict[str, dict[str, Any]]:
    """Return each topic's offsets, added up over its partitions as in the metrics.

    A topic with several partitions also lists the offsets of each partition.
    """
    topics: dict[str, dict[str, Any]] = {}
    for topic in status.topics:
        partitions = [
            {
                "partition": each.partition,
                "start_offset": each.start_offset,
                "high_watermark": each.high_watermark,
            }
            for each in topic.partitions
        ]
        topics[topic.name] = {
            key: sum(each[key] for each in partitions) for key in ("start_offset", "high_watermark")
        }
        if len(partitions) > 1:
            topics[topic.name]["partitions"] = partitions
    return topics


# --- The table ---

NODE_COLUMNS = (
    "NODE",
    "ROLE",
    "ADDRESS",
    "TERM",
    "APPLIED",
    "LAG",
    "CONNECTED",
    "LEVEL",
    "DISK",
    "COPY",
)
DISK_CELLS = {True: "full", False: "ok", None: UNKNOWN}


def unusual_keys(nodes: Sequence[dict[str, Any]]) -> list[str]:
    """Return the keys that get a column only because some node differs from the default."""
    defaults = {"durability": "fsync", "rack": None}
    keys = [
        key for key in defaults if any(node[key] not in (defaults[key], None) for node in nodes)
    ]
    # The highest level that a version knows matters only during an upgrade.
    levels = {node["level_max"] for node in nodes} - {None}
    if len(levels) > 1:
        keys.append("level_max")
    return keys


def node_columns(nodes: Sequence[dict[str, Any]]) -> list[str]:
    return [*NODE_COLUMNS, *(key.upper().replace("_", " ") for key in unusual_keys(nodes))]


def node_cells(node: dict[str, Any], nodes: Sequence[dict[str, Any]]) -> list[str]:
    """Return the cells of one of `nodes`."""
    cells = [
        node["node_id"],
        node["role"],
        node["address"] or UNKNOWN,
        cell(node["term"]),
        cell(node["applied_index"]),
        cell(node["lag"]),
        "yes" if node["connected"] else "no",
        cell(node["level"]),
        "damaged" if node["damaged"] else DISK_CELLS[node["storage_full"]],
        copy_cell(node["copy"]),
    ]
    return [*cells, *(str(node[key] or UNKNOWN) for key in unusual_keys(nodes))]


def copy_cell(copy: dict[str, Any] | None) -> str:
    """Return the progress of a copy: the sizes, the source node, and whether the copy waits."""
    if copy is None:
        return UNKNOWN
    share = f"{copy['done_size'] / MIB:.1f} of {copy['size'] / MIB:.1f} MiB"
    source = f" from {copy['source']}" if copy["source"] else ""
    return f"{share}{source}{', waits' if copy['problem'] else ''}"


PLAN_COLUMNS = ("MEMBER", "PLANNED", "BECAUSE", "WAITS FOR")


def plan_rows(planned: Sequence[dict[str, str]]) -> list[list[str]]:
    """Return a row for each membership change that the leader plans."""
    return [
        [each["node_id"], each["change"], each["why"], each["waits_for"] or "nothing: it is next"]
        for each in planned
    ]


def topic_columns(nodes: Sequence[dict[str, Any]]) -> list[str]:
    partition = ["PARTITION"] if _has_partitions(nodes) else []
    marks = [f"HIGH WATERMARK {node['node_id']}" for node in nodes]
    return ["TOPIC", *partition, "START OFFSET", *marks]


def topic_rows(nodes: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return one row for each partition that any node knows."""
    has_partitions = _has_partitions(nodes)
    rows = []
    for name in sorted({name for node in nodes for name in node["topics"]}):
        topics = [node["topics"].get(name) for node in nodes]
        partitions: list[list[Any]] = [
            topic.get("partitions", [topic]) if topic else [] for topic in topics
        ]
        for number, ranges in enumerate(zip_longest(*partitions)):
            start = max(known["start_offset"] for known in ranges if known)
            marks = [cell(known["high_watermark"] if known else None) for known in ranges]
            partition = [str(number)] if has_partitions else []
            rows.append([name, *partition, cell(start), *marks])
    return rows


def _has_partitions(nodes: Sequence[dict[str, Any]]) -> bool:
    return any("partitions" in topic for node in nodes for topic in node["topics"].values())


# --- The health of nodes --------------------------------------------------------------------------


HEALTH_COLUMNS = ("NODE", "READY", "STATE", "UPTIME", "VERSION", "DISK FREE", "WHY")
PROBLEM_COLUMNS = ("LAST PROBLEMS", "NODE", "LEVEL", "WHAT")
# The most warnings and errors to show, for all nodes together.
PROBLEM_COUNT_MAX = 5
READY_CELLS = {True: "yes", False: "no", None: UNKNOWN}


def health_cells(node: dict[str, Any]) -> list[str]:
    """Return the cells of one node."""
    free = node["disk_free"]
    uptime_s = node["uptime_s"]
    journal_free = node["journal_disk_free"]
    journal = "" if journal_free is None else f" (journal {size_text(journal_free)})"
    return [
        node["node_id"],
        READY_CELLS[node["ready"]],
        node["state"] or UNKNOWN,
        UNKNOWN if uptime_s is None else uptime_text(int(uptime_s)),
        node["version"] or UNKNOWN,
        UNKNOWN if free is None else size_text(free) + journal,
        printable(node["problem"]),
    ]


def uptime_text(seconds: int) -> str:
    """Return the uptime of a node in its two largest units."""
    minutes = seconds // 60
    hours = seconds // 3600
    days = seconds // 86400
    if days:
        return f"{days}d {hours % 24}h"
    if hours:
        return f"{hours}h {minutes % 60}m"
    return f"{minutes}m {seconds % 60}s" if minutes else f"{seconds}s"


def problem_rows(nodes: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return the last warnings and errors of all nodes, the newest last."""
    lines = [(line, node["node_id"]) for node in nodes for line in node["last_problems"]]
    lines.sort(key=lambda each: int(each[0]["time_ms"]))
    return [
        [time_text(line["time_ms"]), node_id, line["level"], printable(line["text"])]
        for line, node_id in lines[-PROBLEM_COUNT_MAX:]
    ]

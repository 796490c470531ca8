"""`Client.list_shards` and its value, and the calls with which commands repair shards."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import AdminCalls
from distlog.client.node_admin import servers_at
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.nodes import attempt_of
from distlog.client.transport.responses import member_of
from distlog.client.transport.routing import Routing
from distlog.client.transport.shards import view_of
from distlog.client.values import Member
from distlog.errors import InvalidRequest, Unreachable

# A node that does not answer within this time counts as gone.
PROBE_TIMEOUT_S = 3.0


@dataclass(frozen=True, slots=True)
class ShardSummary:
    """A shard, as the leader of shard 0 sees it.

    Attributes:
        number: The value of `--shard` on its nodes.
        cluster_id: The id of the group of nodes that is this shard.
        state: "ok"; "silent" if shard 0 does not hear from it; "stuck" if it applies no metadata of
            shard 0, or was rolled back; "unaccepted" if a group waits for `distlog shard replace`.
        problem: Explains any state but "ok".
        leader_id: The node that leads the shard; "" if none is known.
        members: Its nodes, without their progress.
        partition_count: The number of partitions that it stores.
        size: The bytes of these partitions; None if the shard has not reported them.
        orders_behind: The number of shard 0's metadata records that it has not applied.
        differing_flags: The flags of its leader that differ from those on shard 0, but should be
            the same.
        is_full: Whether it refuses records for lack of space.
        free_size: The free bytes on the fullest data disk of its voters. This figure and the rates
            are None if the shard has not reported them lately.
        byte_rate: The bytes that it appends in a second, over the last 10 seconds.
        record_rate: The records that it appends in a second, over the last 10 seconds.
        is_draining: Whether it gets no new partitions, after `drain_shard`.
        stale_partitions: Up to 100 partitions that have moved away, but still have a hidden copy on
            this shard after a recovery.  `distlog shard discard` deletes these copies.
        stale_size: The bytes of all such copies.
    """

    number: int
    cluster_id: str
    state: str
    problem: str
    leader_id: str
    members: tuple[Member, ...]
    partition_count: int
    size: int | None
    orders_behind: int
    differing_flags: tuple[str, ...]
    is_full: bool = False
    free_size: int | None = None
    byte_rate: int | None = None
    record_rate: float | None = None
    is_draining: bool = False
    stale_partitions: tuple[str, ...] = ()
    stale_size: int = 0


class ShardMethods(AdminCalls):
    async def list_shards(self) -> Sequence[ShardSummary]:
        """Return the shards, sorted by number.  A cluster without data shards has only shard 0.

        Raises:
            NoLeader: Shard 0 has no leader.
        """
        request = log_pb2.ListShardsRequest()
        response = await self._ask_controller(lambda node: node.cluster.ListShards, request)
        return list(map(_summary_of, response.shards))


def _summary_of(shard: log_pb2.ShardSummary) -> ShardSummary:
    return ShardSummary(
        number=shard.number,
        cluster_id=shard.cluster_id,
        state=shard.state,
        problem=shard.problem,
        leader_id=shard.leader_id,
        members=tuple(map(member_of, shard.members)),
        partition_count=shard.partition_count,
        size=shard.size if shard.HasField("size") else None,
        orders_behind=shard.orders_behind,
        differing_flags=tuple(shard.differing_flags),
        is_full=shard.is_full,
        free_size=shard.free_size if shard.HasField("free_size") else None,
        byte_rate=shard.byte_rate if shard.HasField("byte_rate") else None,
        record_rate=shard.record_rate if shard.HasField("record_rate") else None,
        is_draining=shard.is_draining,
        stale_partitions=tuple(shard.stale_partitions),
        stale_size=shard.stale_size,
    )


async def remove_shard(routing: Routing, number: int, deadline: Deadline) -> bool:
    """Remove a shard, and tell whether it existed."""
    request = log_pb2.RemoveShardRequest(number=number)
    attempt = attempt_of(lambda node: node.cluster.RemoveShard, request)
    response = await retries.at_leader(routing, attempt, deadline)
    return response.has_existed


async def discard_stale_copies(routing: Routing, number: int, deadline: Deadline) -> int:
    """Delete the stale copies of a shard, and return their number."""
    request = log_pb2.DiscardStaleCopiesRequest(number=number)
    attempt = attempt_of(lambda node: node.cluster.DiscardStaleCopies, request)
    response = await retries.at_leader(routing, attempt, deadline)
    return response.partition_count


async def replace_shard(
    routing: Routing,
    number: int,
    plan_id: str,
    deadline: Deadline,
    *,
    allows_empty: bool = False,
    on_unreached: Callable[[list[str]], object] | None = None,
) -> log_pb2.ReplaceShardResponse:
    """Return the plan to replace a shard, or execute the plan that has this id.

    Raises InvalidRequest while a node of an old group answers.  The controller may be cut off from
    a group that clients still reach, so this client looks for itself.

    Args:
        on_unreached: Gets the advertised addresses at which no node has answered.
    """
    plan = await _call_replace(routing, log_pb2.ReplaceShardRequest(number=number), deadline)
    if plan.is_done:
        return plan
    addresses = dict.fromkeys((*plan.announced_addresses, *routing.addresses))
    answers = await asyncio.gather(*(_group_at(routing, each) for each in addresses))
    for address, group in zip(addresses, answers, strict=True):
        if group.cluster_id in plan.old_cluster_ids:
            raise _still_runs(address, group)
    if on_unreached is not None:
        groups = dict(zip(addresses, answers, strict=True))
        on_unreached([each for each in plan.announced_addresses if not groups[each].cluster_id])
    request = log_pb2.ReplaceShardRequest(
        number=number, plan_id=plan_id, allow_empty_partitions=allows_empty
    )
    return await _call_replace(routing, request, deadline) if plan_id else plan


async def _call_replace(
    routing: Routing, request: log_pb2.ReplaceShardRequest, deadline: Deadline
) -> log_pb2.ReplaceShardResponse:
    attempt = attempt_of(lambda node: node.cluster.ReplaceShard, request)
    return await retries.at_leader(routing, attempt, deadline)


async def _group_at(routing: Routing, address: str) -> log_pb2.GetServersResponse:
    """Return the group of the node at an address, without an id if no node answers."""
    try:
        response = await servers_at(routing, address, PROBE_TIMEOUT_S)
    except Unreachable:
        return log_pb2.GetServersResponse()
    return view_of(response, response.shard)


def _still_runs(address: str, group: log_pb2.GetServersResponse) -> InvalidRequest:
    names = (f"{each.id} at {address}" for each in group.servers if each.rpc_addr == address)
    problem = (
        f"the old group of shard {group.shard} runs on {next(names, address)}, and may still "
        "acknowledge records: stop its nodes first, or repair its network and keep it"
    )
    return InvalidRequest("shard", problem)

"""The calls with which operators see and change the shards."""

from distlog.api.log.v1 import log_pb2
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.shards.recovery import ShardStatus
from distlog.server.common.deadlines import confirm, write_deadline
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.context import Call


class ShardCalls:
    """Serves the calls about shards, on the leader of shard 0."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits

    async def list(
        self, request: log_pb2.ListShardsRequest, call: Call
    ) -> log_pb2.ListShardsResponse:
        """Describe every shard."""
        await confirm(self._log, self._limits.read_timeout_s)
        shards = self._log.shards.recovery.overview()
        return log_pb2.ListShardsResponse(shards=map(_summary, shards))

    async def remove(
        self, request: log_pb2.RemoveShardRequest, call: Call
    ) -> log_pb2.RemoveShardResponse:
        """Remove a shard that has no partitions."""
        await confirm(self._log, self._limits.read_timeout_s)
        async with write_deadline(self._limits.write_timeout_s):
            has_existed = await self._log.shards.recovery.remove(request.number)
        return log_pb2.RemoveShardResponse(has_existed=has_existed)

    async def discard_stale(
        self, request: log_pb2.DiscardStaleCopiesRequest, call: Call
    ) -> log_pb2.DiscardStaleCopiesResponse:
        """Delete the stale copies of a shard."""
        await confirm(self._log, self._limits.read_timeout_s)
        async with write_deadline(self._limits.write_timeout_s):
            count = await self._log.shards.recovery.discard_stale(request.number)
        return log_pb2.DiscardStaleCopiesResponse(partition_count=count)

    async def replace(
        self, request: log_pb2.ReplaceShardRequest, call: Call
    ) -> log_pb2.ReplaceShardResponse:
        """Plan to accept a new group as a shard, or execute that plan."""
        await confirm(self._log, self._limits.read_timeout_s)
        async with write_deadline(self._limits.write_timeout_s):
            result = await self._log.shards.recovery.replace(
                request.number, request.plan_id, allows_empty=request.allow_empty_partitions
            )
        return log_pb2.ReplaceShardResponse(
            cluster_id=result.cluster_id,
            is_done=result.is_done,
            plan_id=result.plan.plan_id if result.plan else "",
            effects=result.plan.effects if result.plan else (),
            old_cluster_ids=result.old_groups.cluster_ids,
            announced_addresses=result.old_groups.client_addresses,
        )


def _summary(shard: ShardStatus) -> log_pb2.ShardSummary:
    members = [
        log_pb2.MemberStatus(
            node_id=each.node_id,
            client_address=each.client_address,
            peer_address=each.peer_address,
            is_leader=each.node_id == shard.view.leader_id,
            connected=each.connected,
            learner=not each.is_voter,
            rack=each.rack,
        )
        for each in shard.view.nodes
    ]
    return log_pb2.ShardSummary(
        number=shard.number,
        cluster_id=shard.cluster_id,
        state=shard.state,
        problem=shard.problem,
        leader_id=shard.view.leader_id,
        members=members,
        partition_count=shard.partition_count,
        size=shard.size,
        orders_behind=shard.orders_behind,
        differing_flags=shard.differing_flags,
        is_full=shard.usage.is_full,
        free_size=shard.usage.free_size,
        byte_rate=shard.usage.byte_rate,
        record_rate=shard.usage.record_rate,
        is_draining=shard.is_draining,
        stale_partitions=shard.usage.stale_partitions,
        stale_size=shard.usage.stale_size,
    )

"""The calls with which operators see and change the shards."""

from __future__ import annotations

from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.server.common.deadlines import confirm
from distlog.server.common.limits import ServerLimits


class ShardCalls:
    """Serves the calls about shards, on the leader of shard 0."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits

    async def list(
        self, request: log_pb2.ListShardsRequest, context: Any
    ) -> log_pb2.ListShardsResponse:
        """Describe every shard."""
        await confirm(self._log, self._limits.read_timeout_s)
        status = self._log.status()
        members = [
            log_pb2.MemberStatus(
                node_id=each.node_id,
                client_address=each.client_address,
                peer_address=each.peer_address,
                is_leader=each.is_leader,
                connected=each.connected,
                learner=not each.is_voter,
                rack=each.rack,
            )
            for each in status.members
        ]
        first = log_pb2.ShardSummary(
            cluster_id=status.cluster_id,
            state="ok",
            leader_id=status.leader_id,
            members=members,
            partition_count=sum(len(each.partitions) for each in status.topics),
            size=sum(each.size for each in status.topics),
        )
        return log_pb2.ListShardsResponse(shards=[first])

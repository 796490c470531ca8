"""The service `log.v1.Log`: producing and consuming, and the calls that prepare for them."""

from collections import Counter

from distlog.api.log.v1 import log_pb2
from distlog.base.levels import HIGHEST_LEVEL
from distlog.base.runtime import Worker
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tracing.spans import NO_TRACER, Tracer
from distlog.cluster.reads.status import Consistency
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.shards.links import ShardView
from distlog.errors import TopicNotFound
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.server.common.deadlines import read_deadline, write_deadline
from distlog.server.common.gate import DEFAULT_TOPIC
from distlog.server.common.limits import ServerLimits
from distlog.server.common.write_budget import WriteBudget
from distlog.server.grpc.handling.calls import OpenStreams
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.requests import partition_of, several_partitions
from distlog.server.grpc.handling.throttling import stream_meter
from distlog.server.grpc.log.consume import ConsumeCalls, consistency_of
from distlog.server.grpc.log.key_calls import KeyCalls
from distlog.server.grpc.log.produce import ProduceCalls
from distlog.server.grpc.log.produce_streams import ProduceStreams
from distlog.server.grpc.log.transact import TransactCall


class LogService:
    """One method for each rpc.

    gRPC cancels a method when the caller's deadline has passed, or the caller has left.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        limits: ServerLimits,
        streams: OpenStreams,
        budget: WriteBudget,
        refused: Counter[str] | None = None,
        tracer: Tracer = NO_TRACER,
        worker: Worker | None = None,
    ) -> None:
        """Create the service.

        Args:
            budget: limits the memory for writes.
            refused: Counts the errors that end no call, by their reason.
            worker: Unpacks large Kafka batches; without it, the event loop does.
        """
        self._log = log
        self._limits = limits
        produce = ProduceCalls(log, limits, tracer, worker)
        self.writes = produce
        self.produce = produce.produce
        produce_streams = ProduceStreams(produce, streams, budget, refused)
        self.produce_stream = produce_streams.produce_stream
        self.produce_batch = produce_streams.produce_batch
        transact = TransactCall(log, produce)
        self.transact = transact.transact
        consume = ConsumeCalls(log, limits, streams, worker)
        self.consume = consume.consume
        self.consume_stream = consume.consume_stream
        self.consume_records = consume.consume_records
        self.consume_batch = consume.consume_batch
        self.read_budget = consume.read_budget
        by_key = KeyCalls(log, limits, transact, self.read_budget)
        self.transact_if = by_key.transact_if
        self.consume_key = by_key.consume_key

    @property
    def unread_size(self) -> int:
        """Bytes that were read for consumers that have not taken them."""
        return self.read_budget.size

    async def get_servers(
        self, request: log_pb2.GetServersRequest, call: Call
    ) -> log_pb2.GetServersResponse:
        """Return the nodes of the cluster, without asking them."""
        status = self._log.status(with_topics=False)
        readiness = self._log.readiness()
        response = log_pb2.GetServersResponse(
            node_id=status.node_id,
            cluster_id=status.cluster_id,
            problem="" if readiness.is_ready else readiness.problem,
            record_size_max=self._limits.record_size_max,
            level_max=HIGHEST_LEVEL,
            servers=[
                log_pb2.Server(
                    id=member.node_id,
                    rpc_addr=member.client_address,
                    is_leader=member.is_leader,
                    connected=member.connected,
                )
                for member in status.members
            ],
        )
        if self._log.shards.is_sharded:
            self._add_shards(response)
        return response

    def _add_shards(self, response: log_pb2.GetServersResponse) -> None:
        """Make a response about this node's shard describe shard 0, and list the data shards."""
        shards = self._log.shards
        listed = {
            number: log_pb2.ShardServers(
                shard=number, cluster_id=cluster_id, servers=_servers_of(shards.links.view(number))
            )
            for number, cluster_id in shards.cluster_ids().items()
        }
        listed[shards.number] = log_pb2.ShardServers(
            shard=shards.number, cluster_id=response.cluster_id, servers=response.servers
        )
        controller = listed.pop(CONTROLLER, log_pb2.ShardServers())
        # A restored or retired group may know an old id, which would outvote shard 0 at a client.
        is_outdated = shards.is_data_shard and not shards.own.serves_clients
        response.cluster_id = "" if is_outdated else controller.cluster_id
        del response.servers[:]
        response.servers.extend(controller.servers)
        response.shard = shards.number
        response.shards.extend(listed[number] for number in sorted(listed))
        response.removed_cluster_ids.extend(shards.removed_cluster_ids())

    async def offset_for_time(
        self, request: log_pb2.OffsetForTimeRequest, call: Call
    ) -> log_pb2.OffsetForTimeResponse:
        """Find the first record at or after a time."""
        partition = partition_of(request)
        consistency = consistency_of(request)
        async with read_deadline(self._limits.read_timeout_s):
            if consistency is Consistency.LOCAL:
                await self._log.reads.await_commit()
            position = await self._log.reads.offset_for_time(
                partition, request.timestamp_ms, consistency=consistency
            )
        return log_pb2.OffsetForTimeResponse(
            offset=position.offset, found=position.found, partition=request.partition
        )

    async def open_producer(
        self, request: log_pb2.OpenProducerRequest, call: Call
    ) -> log_pb2.OpenProducerResponse:
        """Open a producer.

        A caller that does not learn the outcome calls again, which at worst skips an id or an
        epoch.
        """
        is_visible = call.access is None or call.access.allows(request.topic or DEFAULT_TOPIC)
        epoch = request.epoch if request.HasField("epoch") else None
        async with write_deadline(self._limits.write_timeout_s):
            opened = await self._log.writes.open_producer(request.producer_id, epoch=epoch)
        meter = stream_meter()
        return log_pb2.OpenProducerResponse(
            producer_id=opened.producer_id,
            epoch=opened.epoch,
            partition_count=several_partitions(self._log, request.topic) if is_visible else 0,
            attributes_known=ATTRIBUTE_KAFKA,
            producer_byte_rate=0 if meter is None else meter.write_rate_max,
            has_shards=self._log.shards.is_sharded,
            record_size_max=self.writes.checker.record_size_max(request.topic) if is_visible else 0,
            topic_is_missing=is_visible and self._is_missing(request.topic),
        )

    def _is_missing(self, topic: str) -> bool:
        try:
            self._log.reads.partition_count(topic)
        except TopicNotFound:
            # A data shard may not have heard of a new topic yet.
            return self._log.shards.is_controller
        return False


def _servers_of(view: ShardView) -> list[log_pb2.Server]:
    return [
        log_pb2.Server(
            id=node.node_id,
            rpc_addr=node.client_address,
            is_leader=node.node_id == view.leader_id,
            connected=node.connected,
        )
        for node in view.nodes
    ]

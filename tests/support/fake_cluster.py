"""A fake cluster that serves the client API and fails on demand.  All its nodes share one log.

    async with FakeCluster(faults=[Fault.BREAK_AFTER]) as cluster:
        client = Client(cluster.addresses)

The fake keeps the two guarantees that clients rely on.  It recognises a repeated producer sequence
(`remembers=False` disables this, to show that a test would notice), and it writes nothing after a
refused request on a stream.  Each produce request consumes one of `faults`.  When no faults are
left, requests succeed.
"""

import asyncio
import inspect
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Self

import grpc
import grpc.aio

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.api.route import ROUTE, member_route
from distlog.api.wake_ups import all_wake_ups_read
from distlog.base.levels import HIGHEST_LEVEL
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    NoLeader,
    NotLeader,
    NotRelayed,
    OffsetMismatch,
    OffsetOutOfRange,
    OutcomeUnknown,
    OutOfSequence,
    PartitionCountChanged,
    PartitionNotFound,
    ProducerFenced,
    ProducerUnknown,
    RecordTooLarge,
    TopicExists,
    TopicNotFound,
    causes,
)
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from tests.support.client_faults import REFUSALS, UNTOLD, Fault
from tests.support.fake_services import Broken, FakeClusterService, FakeLogService, Muted, fail
from tests.support.process_cluster import random_host

REMEMBERED_COUNT = 16
RECORD_SIZE_MAX = 1 << 20
TIMESTAMP_MS = 1_700_000_000_000


@dataclass
class FakeTopic:
    records: list[log_pb2.ProduceRequest] = field(default_factory=list)
    start_offset: int = 0
    topic_id: int = 1
    # The settings from the topic's creation, with later changes.
    created: log_pb2.CreateTopicRequest = field(default_factory=log_pb2.CreateTopicRequest)
    # End offsets of the batches, ascending.  Each record added by `fill` is a batch of its own.
    batch_ends: list[int] = field(default_factory=list)
    # Partitions 1 and above.
    others: list[FakeTopic] = field(default_factory=list)

    @property
    def partitions(self) -> list[FakeTopic]:
        return [self, *self.others]

    def batch_at(self, offset: int) -> tuple[int, int]:
        """Return the first offset and the end of the batch with `offset`."""
        number = bisect_right(self.batch_ends, offset)
        return (self.batch_ends[number - 1] if number else 0), self.batch_ends[number]

    @property
    def values(self) -> list[bytes]:
        return [request.record for request in self.records]


class FakeCluster:
    """Nodes on loopback.  Each has its own server, and all share one log."""

    def __init__(
        self,
        node_count: int = 3,
        *,
        faults: Iterable[Fault] = (),
        remembers: bool = True,
        message_size_max: int = -1,
        stream_count_max: int = 1_000_000,
        host: str = "",
    ) -> None:
        """Listen on `host`, with at most `stream_count_max` concurrent calls on a connection."""
        # On a shared address, a node of another test could take the port of a stopped node.
        self.host = host or random_host()
        self.nodes = [FakeNode(self, f"n{number}") for number in range(1, node_count + 1)]
        # Node id -> whether it is a learner.
        self.members = {"n1": False, "n2": False, "n3": False}
        # Whether the nodes belong to a cluster.
        self.is_formed = True
        # The cluster id that the nodes report.
        self.cluster_id = "c1"
        # The reason that the nodes give for not being ready.
        self.problem = ""
        # The number of consumer groups that the nodes report.
        self.group_count = 0
        self.target = 0
        self.planned: list[log_pb2.PlannedChange] = []
        # The nodes that were told to leave.
        self.left: list[str] = []
        # How many removals are refused because another change is in progress.
        self.changes_under_way = 0
        # How many removals lose their response.
        self.loses_answers = 0
        self.leader: int | None = 0
        self.election_rounds = 0
        # How many leader lookups an election lasts when a fault starts it.
        self.election_length = 2
        self.term = 1
        self.topics: dict[str, FakeTopic] = {"default": FakeTopic()}
        self.remembers = remembers
        self.record_size_max = RECORD_SIZE_MAX
        # The record count of each written block.
        self.block_sizes: list[int] = []
        # The offsets of retries that differed from the original block.
        self.wrong_repeats: list[int] = []
        self.message_size_max = message_size_max
        self.stream_count_max = stream_count_max
        # Incoming requests wait until this is set.
        self.gate = asyncio.Event()
        self.gate.set()
        # An error added to every acknowledged offset.
        self.offset_error = 0
        # An error added to every acknowledged record count.
        self.record_count_error = 0
        # The number of responses sent by all tails.
        self.sent_count = 0
        # Ends a tail after this many records; 0: never.
        self.tail_count_max = 0
        # The time between two records of a topic.
        self.interval_ms = 0
        # False imitates a faulty node, which always uses partition 0.
        self.knows_partitions = True
        # Called right after the next append.
        self.after_next_append: Callable[[], None] = lambda: None
        # Expire all producers right after the next append.
        self.expire_after_next_append = False
        self._faults: Iterator[Fault] = iter(faults)
        # Epochs by producer id; ids are never used again.
        self._producers: dict[int, int] = {}
        self._producer_count = 0
        # Offsets by sequence, for each producer, epoch and topic id.
        self._sequences: dict[tuple[int, int, int], list[int]] = {}
        self._topic_count = 1
        self._appended = asyncio.Condition()

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes]

    @property
    def log(self) -> list[bytes]:
        """The records of the topic `default`."""
        return self.topics["default"].values

    async def __aenter__(self) -> Self:
        for node in self.nodes:
            await node.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await asyncio.gather(*(node.stop() for node in self.nodes))

    # --- Controls for tests -----------------------------------------------------------------------

    def move_leader(self) -> None:
        self.leader = ((self.leader or 0) + 1) % len(self.nodes)
        self.term += 1

    def fill(self, values: Iterable[bytes], topic: str = "default", partition: int = 0) -> None:
        """Append without a client; a tail that waits is not woken."""
        filled = self.topics.setdefault(topic, FakeTopic()).partitions[partition]
        for value in values:
            filled.records.append(log_pb2.ProduceRequest(record=value))
            filled.batch_ends.append(len(filled.records))

    async def append_value(self, value: bytes) -> None:
        """Append without a client, and wake the tails."""
        await self.append(log_pb2.ProduceRequest(record=value))

    def lose_last(self, count: int) -> None:
        """Lose acknowledged one-record batches and their sequences, as no healthy cluster would."""
        for _ in range(count):
            topic = self.topics["default"]
            topic.batch_ends.pop()
            self._offsets(topic.records.pop()).pop()

    def expire(self, producer_id: int) -> None:
        """Forget a producer, as the cluster does after seven days."""
        del self._producers[producer_id]

    def set_faults(self, faults: Iterable[Fault]) -> None:
        """Apply one of these faults to each of the next write requests."""
        self._faults = iter(faults)

    # --- Called by the nodes ----------------------------------------------------------------------

    def next_fault(self) -> Fault:
        return next(self._faults, Fault.NONE)

    def asked_for_leader(self) -> None:
        if self.leader is None:
            self.election_rounds -= 1
            if self.election_rounds <= 0:
                self.leader = self.term % len(self.nodes)
                self.term += 1

    def require_leader(self, node: FakeNode) -> None:
        if self.leader is None:
            raise NoLeader("election", 0.1)
        if self.nodes[self.leader] is not node:
            leader = self.nodes[self.leader]
            raise NotLeader(leader.node_id, leader.advertised or leader.address)

    def topic(self, name: str, partition: int = 0) -> FakeTopic:
        if (name or "default") not in self.topics:
            raise TopicNotFound(name)
        partitions = self.topics[name or "default"].partitions
        if partition >= len(partitions) and self.knows_partitions:
            raise PartitionNotFound(name or "default", partition)
        return partitions[self.told_partition(partition)]

    def told_partition(self, partition: int) -> int:
        """Return the partition that the response names when a request names this one."""
        return partition if self.knows_partitions else 0

    def several_partitions(self, name: str) -> int:
        """Return a topic's partition count as responses give it: 0 means one partition."""
        topic = self.topics.get(name or "default")
        return len(topic.partitions) if topic is not None and topic.others else 0

    def open_producer(self, producer_id: int) -> tuple[int, int]:
        if producer_id == 0:
            self._producer_count += 1
            producer_id = self._producer_count << 16
            self._producers[producer_id] = 0
        elif producer_id not in self._producers:
            raise ProducerUnknown(producer_id)
        else:
            self._producers[producer_id] += 1
        return producer_id, self._producers[producer_id]

    async def append(self, request: log_pb2.ProduceRequest) -> log_pb2.ProduceResponse:
        """Write, deduplicate or refuse a record."""
        self._check_partition_count(request)
        offset, is_duplicate = await self._append(request, [request])
        partition = self.told_partition(request.partition)
        return log_pb2.ProduceResponse(offset=offset, duplicate=is_duplicate, partition=partition)

    async def append_block(
        self, request: log_pb2.ProduceBatchRequest
    ) -> log_pb2.ProduceBatchResponse:
        """Write, deduplicate or refuse a block."""
        self._check_partition_count(request)
        block = Block.decode(request.block)
        records = [record_request(request, data, block.attributes) for data in block.records()]
        offset, is_duplicate = await self._append(request, records)
        # On a busy machine a client may send a block again.
        if not is_duplicate:
            self.block_sizes.append(len(records))
        return log_pb2.ProduceBatchResponse(
            base_offset=offset,
            record_count=len(records) + self.record_count_error,
            duplicate=is_duplicate,
            partition=self.told_partition(request.partition),
            partition_count=self.several_partitions(request.topic),
        )

    def _check_partition_count(
        self, request: log_pb2.ProduceRequest | log_pb2.ProduceBatchRequest
    ) -> None:
        partition_count = len(self.topic(request.topic).partitions)
        if self.knows_partitions and request.partition_count not in (0, partition_count):
            raise PartitionCountChanged(request.topic or "default", partition_count)

    async def _append(
        self,
        request: log_pb2.ProduceRequest | log_pb2.ProduceBatchRequest,
        records: list[log_pb2.ProduceRequest],
    ) -> tuple[int, bool]:
        """Append by the rules of the replicated state machine.

        Return the first offset, and whether the request is a repeat.
        """
        topic = self.topic(request.topic, request.partition)
        for record in records:
            if len(record.record) > self.record_size_max:
                raise RecordTooLarge(len(record.record), self.record_size_max)
        offset = len(topic.records)
        if request.producer_id:
            offsets = self._offsets(request)
            if request.sequence < len(offsets) and self.remembers:
                if request.sequence < len(offsets) - REMEMBERED_COUNT:
                    raise OutOfSequence(request.producer_id, len(offsets), request.sequence)
                self.check_repeat(topic, offsets[request.sequence], records)
                return offsets[request.sequence] + self.offset_error, True
            if request.sequence > len(offsets):
                raise OutOfSequence(request.producer_id, len(offsets), request.sequence)
            self._check_expected_offset(request, offset)
            offsets.append(offset)
        async with self._appended:
            topic.records.extend(records)
            topic.batch_ends.append(len(topic.records))
            self._appended.notify_all()
        after = self.after_next_append
        self.after_next_append = lambda: None
        after()
        if self.expire_after_next_append:
            self._producers.clear()
        return offset + self.offset_error, False

    def _check_expected_offset(
        self, request: log_pb2.ProduceRequest | log_pb2.ProduceBatchRequest, offset: int
    ) -> None:
        if isinstance(request, log_pb2.ProduceBatchRequest):
            return
        if request.HasField("expected_offset") and request.expected_offset != offset:
            raise OffsetMismatch(request.expected_offset, offset)

    def check_repeat(
        self, topic: FakeTopic, offset: int, records: list[log_pb2.ProduceRequest]
    ) -> None:
        """Compare a retry with the original.  The real cluster assumes that they are equal."""
        written = topic.records[offset : offset + len(records)]
        if topic.batch_at(offset) != (offset, offset + len(records)) or written != records:
            self.wrong_repeats.append(offset)

    def _offsets(self, request: log_pb2.ProduceRequest | log_pb2.ProduceBatchRequest) -> list[int]:
        epoch = self._producers.get(request.producer_id)
        if epoch is None:
            raise ProducerUnknown(request.producer_id)
        if request.producer_epoch < epoch:
            raise ProducerFenced(request.producer_id, epoch)
        topic_id = self.topic(request.topic, request.partition).topic_id
        key = (request.producer_id, request.producer_epoch, topic_id)
        return self._sequences.setdefault(key, [])

    async def create_topic(self, request: log_pb2.CreateTopicRequest) -> Any:
        if request.topic in self.topics:
            raise TopicExists(request.topic)
        topic = self.topics[request.topic] = FakeTopic(topic_id=self._new_id(), created=request)
        self.add_to(topic, request.partition_count)
        partition_count = len(topic.partitions)
        return log_pb2.CreateTopicResponse(
            topic_id=topic.topic_id,
            partition_count=partition_count,
            record_size_max=request.record_size_max,
        )

    async def add_partitions(self, request: log_pb2.AddPartitionsRequest) -> Any:
        topic = self.topic(request.topic)
        if request.partition_count <= len(topic.partitions):
            problem = f"must be more than {len(topic.partitions)}"
            raise InvalidRequest("partition_count", problem, cause=causes.PARTITION_COUNT_REACHED)
        self.add_to(topic, request.partition_count)
        return log_pb2.AddPartitionsResponse(partition_count=request.partition_count)

    def add_to(self, topic: FakeTopic, partition_count: int) -> None:
        """Grow a topic to the given partition count."""
        while len(topic.partitions) < partition_count:
            topic.others.append(FakeTopic(topic_id=self._new_id()))

    def _new_id(self) -> int:
        self._topic_count += 1
        return self._topic_count

    async def configure_topic(self, request: log_pb2.ConfigureTopicRequest) -> Any:
        created = self.topic(request.topic).created
        if request.HasField("retention_size"):
            created.retention_size = request.retention_size
        names = ("retention_age_ms", "segment_size_max", "record_size_max")
        for name in names:
            if request.HasField(name):
                setattr(created, name, getattr(request, name))
        segment_size_max = created.segment_size_max or 64 << 20
        return log_pb2.ConfigureTopicResponse(
            retention_size=created.retention_size,
            retention_age_ms=created.retention_age_ms,
            segment_size_max=segment_size_max,
            record_size_max=created.record_size_max,
        )

    async def trim_topic(self, request: log_pb2.TrimTopicRequest) -> Any:
        topic = self.topic(request.topic, request.partition)
        if request.start_offset > len(topic.records):
            raise OffsetOutOfRange(request.start_offset, topic.start_offset, len(topic.records))
        topic.start_offset = max(topic.start_offset, request.start_offset)
        partition = self.told_partition(request.partition)
        return log_pb2.TrimTopicResponse(start_offset=topic.start_offset, partition=partition)

    async def delete_topic(self, request: log_pb2.DeleteTopicRequest) -> Any:
        if request.topic_id not in (0, self.topic(request.topic).topic_id):
            raise TopicNotFound(request.topic)
        del self.topics[request.topic]
        return log_pb2.DeleteTopicResponse()

    def offset_for_time(self, request: log_pb2.OffsetForTimeRequest) -> Any:
        topic = self.topic(request.topic, request.partition)
        partition = self.told_partition(request.partition)
        for offset in range(topic.start_offset, len(topic.records)):
            if self.timestamp_ms(offset) >= request.timestamp_ms:
                return log_pb2.OffsetForTimeResponse(offset=offset, found=True, partition=partition)
        if self.leader is None:
            raise NoLeader("election", 0.1)
        return log_pb2.OffsetForTimeResponse(offset=len(topic.records), partition=partition)

    def timestamp_ms(self, offset: int) -> int:
        return TIMESTAMP_MS + offset * self.interval_ms

    async def wait_for(self, topic: FakeTopic, offset: int) -> None:
        async with self._appended:
            await self._appended.wait_for(lambda: len(topic.records) > offset)

    async def serve_one(
        self, node: FakeNode, request: Any, act: Callable[[Any], Awaitable[Any]] | None = None
    ) -> Any:
        """Answer one request, or fail as the next fault says.

        Raises DistlogError, Broken, Muted or EOFError.

        `act` is the leader's action; None means append.
        """
        await self.gate.wait()
        fault = self.next_fault() if self.leader is not None else Fault.NONE
        if fault is Fault.BREAK_BEFORE:
            raise Broken
        if fault in (Fault.MOVE, Fault.MOVE_UNHINTED):
            self.move_leader()
        if fault in (Fault.ELECTION, Fault.ELECTION_AFTER):
            self.election_rounds = self.election_length
        if fault is Fault.ELECTION:
            self.leader = None
        if fault is Fault.NOT_CAUGHT_UP:
            raise OutOfSequence(request.producer_id, 0, request.sequence)
        if fault in REFUSALS:
            raise REFUSALS[fault]
        self.require_leader(node)
        answer = await (act or self.append)(request)
        if fault is Fault.ELECTION_AFTER:
            self.leader = None
            raise OutcomeUnknown("leadership lost")
        if fault in UNTOLD:
            raise UNTOLD[fault]
        if fault is Fault.MOVE_AND_BREAK_AFTER:
            self.move_leader()
        if fault in (Fault.BREAK_AFTER, Fault.MOVE_AND_BREAK_AFTER):
            raise Broken
        if fault is Fault.END_AFTER:
            raise EOFError
        if fault is Fault.MUTE:
            raise Muted
        return answer


def record_request(
    request: log_pb2.ProduceBatchRequest, data: bytes, attributes: int
) -> log_pb2.ProduceRequest:
    """Return a record of a block as if it had been produced by itself, with the block's stamp."""
    found = log_pb2.ProduceRequest(
        record=data,
        topic=request.topic,
        producer_id=request.producer_id,
        producer_epoch=request.producer_epoch,
        sequence=request.sequence,
        partition=request.partition,
    )
    if attributes & ATTRIBUTE_STRUCTURED:
        record = log_pb2.Record.FromString(data)
        found.record = record.value
        found.headers.extend(record.headers)
        if record.HasField("key"):
            found.key = record.key
    return found


class FakeNode:
    """One address; the log and the leadership belong to the cluster."""

    def __init__(self, cluster: FakeCluster, node_id: str) -> None:
        self._cluster = cluster
        self.node_id = node_id
        self.address = ""
        # The address that the node advertises; "" for its own.
        self.advertised = ""
        # False for a node with `--relay-calls false`.
        self.relays = True
        # The node's shard and the data shards, only for its response to GetServers.
        self.shard = 0
        self.shards: list[log_pb2.ShardServers] = []
        # The method and the metadata of the latest calls at this node's port.
        self.arrivals: deque[tuple[str, dict[str, str]]] = deque(maxlen=1000)
        # The calls received, by method name, and "block" for each block on a stream.
        self.calls: list[str] = []
        self._has_call = asyncio.Event()
        # While set, every call breaks.
        self.is_down = False
        # The errors with which the node answers calls, by method.
        self.refusals: dict[str, DistlogError] = {}
        # Whether the node is disconnected from all other nodes.
        self.is_cut_off = False
        # The cluster that the node bootstrapped after losing its disk.
        self.other_cluster_id = ""
        # The durability in the node's status.
        self.durability = "fsync"
        self.level_max = HIGHEST_LEVEL
        # Tails on this node stall at this offset, as if the node were partitioned and lagging.
        self.tail_stops_at: int | None = None
        # A wrong leader address for this node to report; None reports the true address.
        self.delusion: str | None = None
        # How many of the next batches arrive damaged.
        self.damage_count = 0
        self.is_stopped = False
        self._server: Any = None

    def next_damage(self) -> int:
        """Return the error to add to the next batch's checksum."""
        if not self.damage_count:
            return 0
        self.damage_count -= 1
        return 1

    async def start(self) -> None:
        # A node that starts again keeps its address.
        port = self.address.rpartition(":")[2] or "0"
        # A real node does this too.  Otherwise a late event of an earlier test's loop is logged as
        # an error of this test.
        with all_wake_ups_read():
            self._server = grpc.aio.server(
                options=[
                    ("grpc.max_receive_message_length", self._cluster.message_size_max),
                    ("grpc.max_concurrent_streams", self._cluster.stream_count_max),
                ]
            )
        log_pb2_grpc.add_LogServicer_to_server(
            FakeEntry(FakeLogService, self._cluster, self), self._server
        )
        log_pb2_grpc.add_ClusterServicer_to_server(
            FakeEntry(FakeClusterService, self._cluster, self), self._server
        )
        host = self._cluster.host
        self.address = f"{host}:{self._server.add_insecure_port(f'{host}:{port}')}"
        await self._server.start()
        self.is_stopped = False

    async def stop(self) -> None:
        """Close all connections and stop listening."""
        self.is_stopped = True
        await self._server.stop(None)

    async def called(self, method: str, count: int = 1) -> None:
        """Wait until this node has received enough calls."""
        while self.calls.count(method) < count:
            self._has_call.clear()
            await self._has_call.wait()

    def note(self, call: str) -> None:
        """Record a call, or a block on a stream."""
        self.calls.append(call)
        self._has_call.set()

    async def enter(self, method: str, context: Any) -> None:
        self.note(method)
        if self.is_down:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the fake is down")
        if method in self.refusals:
            await fail(context, self.refusals[method])


class FakeEntry:
    """A service of a node, which passes each call to the node that its route names."""

    def __init__(self, service: Any, cluster: FakeCluster, node: FakeNode) -> None:
        self._service = service
        self._own = service(cluster, node)
        self._cluster = cluster
        self._node = node

    def __getattr__(self, method: str) -> Any:
        own = getattr(self._own, method)
        if not inspect.iscoroutinefunction(own):
            return own

        async def handle(request: Any, context: Any) -> Any:
            metadata = dict(context.invocation_metadata())
            self._node.arrivals.append((method, metadata))
            target = self._target(metadata.get(ROUTE))
            if target is None:
                await fail(context, NotRelayed("the member is not connected"))
            if target is self._node:
                return await own(request, context)
            return await getattr(self._service(self._cluster, target), method)(request, context)

        return handle

    def _target(self, route: str | None) -> FakeNode | None:
        entry = self._node
        if route is None or entry.is_down:
            return entry
        if not entry.relays:
            return None
        cluster_id = entry.other_cluster_id or self._cluster.cluster_id
        for node in self._cluster.nodes:
            is_lost = node.is_down or node.is_stopped or node.other_cluster_id
            is_connected = node is entry or not (is_lost or entry.is_cut_off)
            if is_connected and route == member_route(cluster_id, node.node_id):
                return node
        return None

"""Sends a transaction exactly once, as one Transact call with a block for each partition.

With conditions on keys, the call is TransactIf.  It becomes one command of one shard.  So all its
topics must be wholly on that shard, unless it writes only one key.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

import grpc
import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.api.record_size import size_metadata
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tracing.spans import NO_TRACER, Span, Tracer
from distlog.client.arguments import header_pairs
from distlog.client.producing.identities import APPEND_COUNT_MAX, Delivery, IdentityPool
from distlog.client.producing.partitioning import KnownPartitions, needs_partition
from distlog.client.producing.traced import attempt
from distlog.client.records import block_of, encoded, form_of
from distlog.client.transport.attempts import (
    Deadline,
    is_unknown_call,
    key_wait_ms,
    naming_transactions,
    write_error,
)
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.placement import forget_placement, pause_after_redirect, placement_of
from distlog.client.transport.routing import Routing
from distlog.client.values import NewRecord, offset_in
from distlog.errors import (
    InvalidRequest,
    PartitionCountChanged,
    PartitionNotFound,
    ShardUnavailable,
    UpgradeNeeded,
    WrongShard,
)
from distlog.records.kafka.packing import NO_TIME
from distlog.records.partitions import partition_of_key

# Makes one attempt at the transaction, together with the given commit of offsets.
Attempt = Callable[[log_pb2.CommitOffsetsRequest | None], Awaitable[log_pb2.TransactResponse]]
# Calls an Attempt with a group's commit, and calls it again if the group's generation has changed.
WithCommit = Callable[[Attempt], Awaitable[log_pb2.TransactResponse]]
# Makes one attempt with the appends and conditions at a node, within a timeout: see `transact`.
Send = Callable[
    [Sequence[log_pb2.ProduceBatchRequest], Sequence[log_pb2.KeyCondition], RemoteNode, float],
    Awaitable[log_pb2.TransactResponse],
]


class Write(NamedTuple):
    """One checked record of a transaction."""

    topic: str
    record: NewRecord
    # None: the key decides.
    partition: int | None
    expected_offset: int | None
    timestamp_ms: int
    if_offset: int | None = None

    @property
    def size(self) -> int:
        """The bytes of the record's value, key and headers."""
        value, key, headers = self.record
        size = len(value or b"") + len(key or b"")
        return size + sum(len(name) + len(content) for name, content in header_pairs(headers))


def without_commit(attempt: Attempt) -> Awaitable[log_pb2.TransactResponse]:
    return attempt(None)


class AtomicWrites:
    """Sends the transactions of one event loop."""

    def __init__(self, routing: Routing, timeout_s: float, tracer: Tracer = NO_TRACER) -> None:
        self.tracer = tracer
        self._routing = routing
        self._timeout_s = timeout_s
        self._partitions = KnownPartitions()
        # By shard.
        self._identities: dict[int, IdentityPool] = {}

    def deadline(self) -> Deadline:
        """Return the deadline of a write that begins now."""
        return Deadline(self._timeout_s)

    async def send(
        self,
        writes: Sequence[Write],
        with_commit: WithCommit = without_commit,
        *,
        has_offsets: bool = False,
        span: Span | None = None,
        deadline: Deadline | None = None,
    ) -> list[int]:
        """Write all records and the commit, or nothing; return the offsets of the records.

        Raises OutcomeUnknown if the cluster may have the whole transaction at the deadline.  After
        any other error the cluster has none of it.

        Args:
            has_offsets: Whether `with_commit` may add offsets, which only shard 0 stores.
            span: The parent of the attempts; None if the transaction is not traced.
        """
        deadline = deadline or self.deadline()
        send = partial(transact, with_commit=with_commit, span=span)
        has_missed_partition = False
        pauses = None
        while True:
            # A retry must keep its partitions, so the first attempt needs the right placement.
            shard = await self.find_shard(writes, has_offsets, deadline)
            try:
                return await self.send_to(shard, writes, send, deadline)
            except WrongShard as error:
                pauses = pauses or self._routing.retry_pauses()
                await pause_after_redirect(error, pauses, deadline)
            except PartitionCountChanged:
                if not deadline.allows():
                    raise
            except PartitionNotFound:
                # The topic may have been created again, with fewer partitions.
                if has_missed_partition or not deadline.allows():
                    raise
                has_missed_partition = True

    async def send_to(
        self, shard: int, writes: Sequence[Write], send: Send, deadline: Deadline
    ) -> list[int]:
        """Like `send`, for a shard that `find_shard` has returned.

        After PartitionCountChanged, PartitionNotFound and WrongShard, `find_shard` asks again.
        """
        if shard not in self._identities:
            self._identities[shard] = IdentityPool(self._routing.of_shard(shard))
        identities = self._identities[shard]
        indexes = self._indexes_by_partition(writes, identities.first_producer_id)
        appends = [
            self._append(*partition, [writes[index] for index in each])
            for partition, each in indexes.items()
        ]
        conditions = [
            log_pb2.KeyCondition(append=number, key=write.record.key, if_offset=write.if_offset)
            for number, each in enumerate(indexes.values())
            for write in map(writes.__getitem__, each)
            if write.if_offset is not None
        ]
        delivery = Delivery(appends, partial(send, appends, conditions), deadline)
        try:
            with naming_transactions(self._routing.names_text):
                response = await identities.deliver(delivery)
        except (PartitionCountChanged, PartitionNotFound, WrongShard, ShardUnavailable) as error:
            for topic in dict.fromkeys(write.topic for write in writes):
                forget_placement(self._routing, topic, error)
            raise
        offsets = [0] * len(writes)
        for (topic, partition), base in zip(indexes, response.base_offsets, strict=True):
            offset_type = offset_in(partition, of_several=self._partitions.count(topic) > 1)
            for offset, index in enumerate(indexes[topic, partition], base):
                offsets[index] = offset_type(offset)
        return offsets

    async def find_shard(
        self, writes: Sequence[Write], has_offsets: bool, deadline: Deadline
    ) -> int:
        """Return the result of `_shard_of`, but believe only its third refusal."""
        # The remembered placements may be old, and a move may switch topics between two lookups.
        for age_max_s in (math.inf, 0):
            try:
                return await self._shard_of(writes, has_offsets, deadline, age_max_s)
            except InvalidRequest:
                continue
        return await self._shard_of(writes, has_offsets, deadline, 0)

    async def _shard_of(
        self, writes: Sequence[Write], has_offsets: bool, deadline: Deadline, age_max_s: float
    ) -> int:
        """Return the shard of a transaction, and learn the partitions of its topics.

        Raises InvalidRequest if it could need several shards, even if its keys happen to need only
        one.  A program then fails in its first test, and not with some later key.  A transaction
        with a single key never needs several.
        """
        topics = list(dict.fromkeys(write.topic for write in writes))
        # For each shard, what the transaction has there.
        needs = {CONTROLLER: "its offsets"} if has_offsets else {}
        for topic in topics:
            found = await placement_of(self._routing, topic, deadline, age_max_s=age_max_s)
            self._partitions.learn(topic, len(found.shards))
            if not has_offsets and (key := _only_key(writes)) is not None:
                return found.shards[partition_of_key(key, len(found.shards))]
            for shard in set(found.shards):
                needs.setdefault(shard, topic)
        if len(needs) > 1:
            parts = " and ".join(f"{needs[shard]} on shard {shard}" for shard in sorted(needs))
            target = "0" if has_offsets else "N"
            problem = (
                f"it can write to only one shard, but has {parts}: if its topics have moved, move "
                f"them back with `distlog topic move {' '.join(topics)} --to {target}`. "
                f"Otherwise create its topics with `--shards {target}`, or use the transactions of "
                "a Kafka client"
            )
            raise InvalidRequest("transaction", problem)
        return min(needs, default=0)

    def _indexes_by_partition(
        self, writes: Sequence[Write], producer_id: int
    ) -> dict[tuple[str, int], list[int]]:
        """Return the indexes of the writes of each partition.

        The records of a topic that have no key stay together.
        """
        indexes: dict[tuple[str, int], list[int]] = {}
        keyless: dict[str, int] = {}
        for index, (topic, record, partition, expected_offset, *_) in enumerate(writes):
            if partition is None and record.key is None:
                if expected_offset is not None and (count := self._partitions.count(topic)) > 1:
                    raise needs_partition(topic, count)
                if topic not in keyless:
                    keyless[topic] = self._partitions.choose(topic, None, producer_id, 0)
                partition = keyless[topic]
            elif partition is None:
                partition = self._partitions.choose(topic, record.key, producer_id, 0)
            indexes.setdefault((topic, partition), []).append(index)
        if len(indexes) > APPEND_COUNT_MAX:
            problem = (
                f"it writes to {len(indexes)} partitions, but the limit is {APPEND_COUNT_MAX}: "
                "split it"
            )
            raise InvalidRequest("transaction", problem)
        return indexes

    def _append(
        self, topic: str, partition: int, writes: Sequence[Write]
    ) -> log_pb2.ProduceBatchRequest:
        if len({each.timestamp_ms == NO_TIME for each in writes}) > 1:
            problem = f"give one to all records of {topic} in a transaction, or to none"
            raise InvalidRequest("timestamp_ms", problem)
        form = max(form_of(each.record, each.timestamp_ms) for each in writes)
        block = block_of([encoded(each.record, form, each.timestamp_ms) for each in writes], form)
        is_chosen = any(each.partition is None for each in writes)
        return log_pb2.ProduceBatchRequest(
            topic=topic,
            partition=partition,
            partition_count=self._partitions.count(topic) if is_chosen else 0,
            block=block.encode(),
            expected_offset=_expected_end(writes, f"partition {partition} of {topic}"),
        )


def _only_key(writes: Sequence[Write]) -> bytes | None:
    """Return the key if all records have the same topic and key, which chooses their partition."""
    targets = {(each.topic, each.record.key, each.partition) for each in writes}
    if len(targets) != 1:
        return None
    ((_, key, partition),) = targets
    return key if partition is None else None


def _expected_end(writes: Sequence[Write], location: str) -> int | None:
    """Return the offset at which a partition must end before it gets these records.

    An `expected_offset` is the record's own offset.  Equal ones cannot be, so they name that end.
    """
    given = {
        index: each.expected_offset
        for index, each in enumerate(writes)
        if each.expected_offset is not None
    }
    ends = set(given.values())
    if len(given) == 1 or len(ends) > 1:
        ends = {offset - index for index, offset in given.items()}
    if len(ends) > 1 or min(ends, default=0) < 0:
        problem = (
            f"cannot hold: the records for {location} get consecutive offsets. Give each its own, "
            "or give all of them the partition's end"
        )
        raise InvalidRequest("expected_offset", problem)
    return min(ends, default=None)


async def transact(
    appends: Sequence[log_pb2.ProduceBatchRequest],
    conditions: Sequence[log_pb2.KeyCondition],
    node: RemoteNode,
    timeout_s: float,
    *,
    with_commit: WithCommit = without_commit,
    span: Span | None = None,
    wait_max_ms: int = 0,
) -> log_pb2.TransactResponse:
    """Make one attempt at a node.  `wait_max_ms` replaces the usual wait of TransactIf."""

    async def call(commit: log_pb2.CommitOffsetsRequest | None) -> log_pb2.TransactResponse:
        try:
            if not conditions:
                plain = log_pb2.TransactRequest(appends=appends, commit=commit)
                metadata = size_metadata(plain.ByteSize())
                return await attempt(span, node, node.log.Transact, plain, timeout_s, metadata)
            request = log_pb2.TransactIfRequest(
                appends=appends,
                commit=commit,
                conditions=conditions,
                wait_max_ms=wait_max_ms or key_wait_ms(timeout_s),
            )
            metadata = size_metadata(request.ByteSize())
            return await attempt(span, node, node.log.TransactIf, request, timeout_s, metadata)
        except grpc.aio.AioRpcError as error:
            if conditions and is_unknown_call(error):
                older = f"{node.title} (an older version)"
                raise UpgradeNeeded("Conditions on keys", older) from None
            # `GroupMembership.commit_in` catches distlog's errors, not those of gRPC.
            raise write_error(error, node.title) from None

    return await with_commit(call)

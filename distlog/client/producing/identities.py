"""Producer identities: they make a retried request take effect exactly once.

The cluster recognises a retry by producer id, epoch and sequence.  Concurrent requests use
different identities, because one failed request would block the sequences behind it.  Each request
takes an identity from a small pool, and is sent with the identity's next sequence until its outcome
is known.  Then the identity returns to the pool.  If the outcome stays unknown, the identity is
discarded, because its next sequence is unknown too.

A partition takes its sequences along when it moves.  So a request that is in doubt follows it, with
the same identity and sequence.  Any other request is refused, and its caller asks the new owner.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tracing.spans import Span
from distlog.client.producing.traced import attempt
from distlog.client.transport import retries
from distlog.client.transport.attempts import AMBIGUOUS, Deadline, failure_text
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.placement import check_owner, forget_placement, placement_of
from distlog.client.transport.routing import Routing
from distlog.client.values import DEFAULT_TOPIC
from distlog.errors import (
    AnswerInvalid,
    DistlogError,
    KeyChanged,
    OffsetMismatch,
    OutcomeUnknown,
    OutOfSequence,
    ProducerFenced,
    ProducerUnknown,
    WrongShard,
)
from distlog.records.producer_ids import EPOCH_PARTITION_COUNT_MAX

type WriteResponse = (
    log_pb2.ProduceResponse | log_pb2.ProduceBatchResponse | log_pb2.TransactResponse
)

IDENTITY_COUNT_MAX = 16
# The most appends of one transaction.  Other requests have a single append.
APPEND_COUNT_MAX = 256
# After these errors the cluster may expect another sequence than the identity has.
SPOILS_IDENTITY = (OutcomeUnknown, OutOfSequence, ProducerUnknown, ProducerFenced)


@dataclass(slots=True)
class ProducerIdentity:
    """A producer id with its epoch and sequences.

    While an identity is in the pool, it has no request in flight.
    """

    producer_id: int
    epoch: int
    # The number of partitions of the topic that `open_identity` was called with.
    partition_count: int = 1
    # The client's `producer_byte_rate`; 0: it has none.
    rate_max: int = 0
    # The limit for a record of that topic; 0: the node has not named it.
    record_size_max: int = 0
    # The id of that topic; 0: unknown.
    topic_id: int = 0
    # Whether the node has said that this topic does not exist.
    topic_is_missing: bool = False
    # The next sequence, by topic and partition.
    sequences: Counter[tuple[str, int]] = field(default_factory=Counter)


@dataclass(slots=True, eq=False)
class Delivery[Response: WriteResponse]:
    """A request that must take effect exactly once, and the function that sends it."""

    # The request, or the appends of a transaction.
    # `IdentityPool` sets the producer id, epoch and sequence of each append.
    appends: Sequence[log_pb2.ProduceRequest | log_pb2.ProduceBatchRequest]
    # Makes one attempt at a node, with a timeout.  Raises AioRpcError or DistlogError.
    send: Callable[[RemoteNode, float], Awaitable[Response]]
    deadline: Deadline
    span: Span | None = None
    # The identity whose sequence the request carries; None while the request cannot have an effect.
    identity: ProducerIdentity | None = None
    # None until the request has taken effect.
    response: Response | None = None
    # Held by the caller that sends the request.  Each record of a shared block has a caller.
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    # The id of each topic at the first attempt, if the client knew it.
    topic_ids: dict[str, int] | None = None

    @property
    def partitions(self) -> list[tuple[str, int]]:
        """The partition of each append.  "" and the default topic share their sequences."""
        return [(each.topic or DEFAULT_TOPIC, each.partition) for each in self.appends]

    async def check_owner(self, routing: Routing, error: DistlogError) -> None:
        """Raise WrongShard if an attempt has failed because a partition has left the shard."""
        await check_owner(self.partitions, self.deadline, routing, error)


class IdentityPool:
    """Delivers up to IDENTITY_COUNT_MAX requests at a time; further ones wait."""

    def __init__(self, routing: Routing, *, assumes_no_shards: bool = False) -> None:
        """Begin without an identity.

        Args:
            assumes_no_shards: Nobody has looked up the shard of the requests.  If the cluster turns
                out to have shards, `deliver` raises WrongShard instead of waiting for shard 0.
        """
        self._routing = routing
        self._assumes_no_shards = assumes_no_shards
        self._idle: list[ProducerIdentity] = []
        self._turns = asyncio.Semaphore(IDENTITY_COUNT_MAX)
        # The id of the first identity, which no other client has; 0 until there is one.
        self.first_producer_id = 0

    async def deliver[Response: WriteResponse](self, delivery: Delivery[Response]) -> Response:
        """Send a request until it has taken effect exactly once; return the response.

        Raises OutcomeUnknown if the request may have taken effect at the deadline.  After any other
        error the request has no effect.
        To continue after a cancellation or OutcomeUnknown, pass the same delivery again.
        """
        async with delivery.turn, self._turns:
            if delivery.response is not None:
                return delivery.response
            if delivery.identity is not None:
                try:
                    return await self._deliver(delivery.identity, delivery)
                except DistlogError as error:
                    # The error is about this attempt.  An earlier one may have written the record.
                    raise OutcomeUnknown(failure_text(error)) from None
            if self._idle:
                # After the two errors below, the log does not hold the request.  All earlier
                # requests of a pooled identity have known outcomes, and an unanswered attempt of
                # this request would have raised OutcomeUnknown instead.
                try:
                    return await self._deliver(self._idle.pop(), delivery)
                except ProducerUnknown:
                    # The cluster has forgotten this idle identity, and so the other idle ones too.
                    self._idle.clear()
                except OutOfSequence as error:
                    # The topic was deleted and created again, so its sequences begin at 0.
                    for topic, _ in delivery.partitions:
                        forget_placement(self._routing, topic, error)
            if self._assumes_no_shards:
                await retries.wait_for_any_node(self._routing, delivery.deadline)
                if self._routing.shards.by_number:
                    raise WrongShard(delivery.appends[0].topic, delivery.appends[0].partition, 0)
            identity = await open_identity(
                self._routing, 0, delivery.deadline, delivery.span, check_owner=delivery.check_owner
            )
            self.first_producer_id = self.first_producer_id or identity.producer_id
            return await self._deliver(identity, delivery)

    async def finish[Response: WriteResponse](
        self, delivery: Delivery[Response], deadline: Deadline
    ) -> bool:
        """Complete a request that its caller has given up, if that request is in doubt.

        Returns whether the request has taken effect.  Raises OutcomeUnknown.
        """
        async with delivery.turn:
            if delivery.identity is None:
                return False
        delivery.deadline = deadline
        await self.deliver(delivery)
        return True

    async def _deliver[Response: WriteResponse](
        self, identity: ProducerIdentity, delivery: Delivery[Response]
    ) -> Response:
        appends = delivery.appends
        # Whether the request was sent before, so that its partition may already hold it.
        is_in_doubt = delivery.identity is identity
        delivery.identity = identity
        logs = delivery.partitions
        known = self._routing.shards
        if known.by_number and not is_in_doubt:
            delivery.topic_ids = {topic: known.topic_id(topic) for topic, _ in logs}
        for request, log in zip(appends, logs, strict=True):
            if is_in_doubt:
                request.partition_count = 0
            request.producer_id = identity.producer_id
            request.producer_epoch = identity.epoch
            request.sequence = identity.sequences[log]
        mismatch: OffsetMismatch | KeyChanged | None = None

        def failed(error: DistlogError) -> None:
            nonlocal is_in_doubt, mismatch
            if isinstance(error, AMBIGUOUS):
                # The request may be in this partition, so a retry must go there even if partitions
                # are added meanwhile.
                for request in appends:
                    request.partition_count = 0
                is_in_doubt = True
            if isinstance(error, OffsetMismatch | KeyChanged) and error.expected < error.actual:
                mismatch = error

        try:
            try:
                answer = await _write(self._routing, delivery, failed)
            except WrongShard:
                if not is_in_doubt:
                    raise
                answer = await self._follow(identity, delivery, failed)
        except DistlogError as error:
            if not is_in_doubt:
                delivery.identity = None
                if not isinstance(error, SPOILS_IDENTITY):
                    self._idle.append(identity)
            # After a mismatch the outcome is known.  The node would have recognised a repeat, and
            # offsets never decrease, so no earlier attempt can still be written.
            raise mismatch or error from None
        for log in logs:
            identity.sequences[log] += 1
        delivery.response = answer
        if len(identity.sequences) + APPEND_COUNT_MAX <= EPOCH_PARTITION_COUNT_MAX:
            self._idle.append(identity)
        if not isinstance(answer, log_pb2.TransactResponse) and answer.partition != logs[0][1]:
            problem = f"was written to in partition {answer.partition}, not {logs[0][1]}"
            raise AnswerInvalid(logs[0][0], problem)
        return answer

    async def _follow[Response: WriteResponse](
        self,
        identity: ProducerIdentity,
        delivery: Delivery[Response],
        failed: Callable[[DistlogError], None],
    ) -> Response:
        """Repeat a request that is in doubt at the new owner.  Raises only OutcomeUnknown."""
        pauses = self._routing.retry_pauses()
        while True:
            try:
                owner = await self._owner_of(delivery)
                # The new owner knows the identity only if it has written to a moved partition.
                await open_identity(
                    owner,
                    identity.producer_id,
                    delivery.deadline,
                    epoch=identity.epoch,
                    check_owner=delivery.check_owner,
                )
                return await _write(owner, delivery, failed)
            except DistlogError as error:
                pause_s = pauses.next_pause_s(error)
                if not isinstance(error, WrongShard) or not delivery.deadline.allows(pause_s):
                    raise OutcomeUnknown(failure_text(error)) from None
            await asyncio.sleep(pause_s)

    async def _owner_of[Response: WriteResponse](self, delivery: Delivery[Response]) -> Routing:
        """Return the shard that can recognise a repeat.  Raises OutcomeUnknown if none can."""
        # A move may switch its topics between two lookups, so a separation must show twice.
        for _ in range(2):
            owners = await self._look_up_owners(delivery)
            if len(owners) == 1:
                return self._routing.of_shard(owners.pop())
        raise OutcomeUnknown("its response was lost, and then a move separated its partitions")

    async def _look_up_owners[Response: WriteResponse](
        self, delivery: Delivery[Response]
    ) -> set[int]:
        controller = self._routing.of_shard(CONTROLLER)
        placements = {
            topic: await placement_of(controller, topic, delivery.deadline, age_max_s=0)
            for topic in dict(delivery.partitions)
        }
        topic_ids = delivery.topic_ids or {}
        for topic, partition in delivery.partitions:
            if not placements[topic].continues(topic_ids.get(topic, 0), partition + 1):
                raise OutcomeUnknown(f"its response was lost, and then {topic} was created again")
        return {placements[topic].shards[partition] for topic, partition in delivery.partitions}


def _write[Response: WriteResponse](
    routing: Routing, delivery: Delivery[Response], failed: Callable[[DistlogError], None]
) -> Awaitable[Response]:
    return retries.at_leader(
        routing, delivery.send, delivery.deadline, failed=failed, check_owner=delivery.check_owner
    )


async def open_identity(
    routing: Routing,
    producer_id: int,
    deadline: Deadline,
    span: Span | None = None,
    topic: str = "",
    epoch: int | None = None,
    check_owner: retries.OwnerCheck | None = None,
) -> ProducerIdentity:
    """Get a new producer id from the cluster, or the next epoch of `producer_id` unless that is 0.

    A retry is safe: at worst an id or an epoch stays unused.
    Raises Unreachable and NoLeader at the deadline.

    Args:
        span: The parent span in a trace.
        topic: The topic whose number of partitions the identity reports.
        epoch: The epoch that another shard has given to `producer_id`, instead of the next one.
        check_owner: See `retries.at_leader`.
    """
    request = log_pb2.OpenProducerRequest(producer_id=producer_id, topic=topic, epoch=epoch)
    answer = await retries.at_leader(
        routing,
        lambda node, timeout_s: attempt(span, node, node.log.OpenProducer, request, timeout_s),
        deadline,
        check_owner=check_owner,
    )
    if answer.has_shards:
        routing.shards.expect(())
    return ProducerIdentity(
        answer.producer_id,
        answer.epoch,
        answer.partition_count or 1,
        answer.producer_byte_rate,
        answer.record_size_max,
        topic_is_missing=answer.topic_is_missing,
    )

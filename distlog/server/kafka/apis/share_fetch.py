"""ShareFetch and ShareAcknowledge: a member of a share group settles records, and locks new ones.

    session -> permissions -> acknowledge -> take or await records -> await storing -> response

The acknowledgements come first, and count even if the client has gone.  So these requests do not
set `Api.waits`: the end of the connection only ends their wait for records.

A response has exactly the locked records, in new uncompressed batches, and no gaps.

Only shard 0 gets heartbeats.  A data shard admits a member at its first fetch, to the topics
that shard 0 has added to the queue.  The member then lives as long as its share session.
"""

import asyncio
import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from distlog.cluster.queues.dispatch import Delivery, Member
from distlog.cluster.queues.outcomes import Action, Outcome
from distlog.cluster.queues.running_queues import ID_LENGTH_MAX
from distlog.errors import DistlogError, GroupMemberUnknown, NotAuthorized, WrongShard
from distlog.records.kafka import KafkaRecord
from distlog.records.kafka.encoding import encode_batch, encode_fields, encode_placed
from distlog.records.kafka.header import HEADER_SIZE, LOG_APPEND_TIME, leader_epoch
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.quotas import RECORD_S, ROUND_S
from distlog.server.kafka.apis.fetch import SMALL_FETCH_SIZE
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.handling.share_sessions import (
    FINAL_EPOCH,
    LEAVING,
    OPENING_EPOCH,
    PartitionKey,
    SessionKey,
    ShareSession,
)
from distlog.server.kafka.handling.throttling import fetch_size_max, fetched
from distlog.server.kafka.messages import share_acknowledge as acknowledging
from distlog.server.kafka.messages import share_fetch as fetching
from distlog.server.kafka.steps.brokers import known_brokers
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.steps.topic_ids import resolve
from distlog.server.kafka.wire.error_codes import Code, TopicRefused, code_of
from distlog.state.groups.stored import is_group_name
from distlog.state.metadata.queue_metadata import shards_of

# The action for each of Kafka's acknowledge types.  With type 0, a client calls a record a gap.
# distlog never locks gaps, so that client could not read the record.  Rejecting the record keeps it
# as a dead letter.
ACTIONS = (Action.REJECT, Action.ACCEPT, Action.RETRY, Action.DISCARD, Action.RENEW)
RENEW = ACTIONS.index(Action.RENEW)
RECORD_COUNT_MAX = 5000
# At worst, each record has its own batch, its own acquired range of 19 bytes, and 29 bytes of sizes
# and deltas.
RECORD_OVERHEAD_SIZE = HEADER_SIZE + 19 + 29
# Clients ask again at once after an empty response.  So a request that can get no records pauses,
# for example after an election, until its member has joined again.
PAUSE_S = 0.1
NO_LOCK = (
    "the member has no lock on a record: it has expired, or the leader has changed. "
    "The record is delivered again; for long jobs, raise share.record.lock.duration.ms"
)
NO_RENEWAL = "the group has share.renew.acknowledge.enable=false"

Body = fetching.ShareFetchRequest | acknowledging.ShareAcknowledgeRequest
Batch = fetching.AcknowledgementBatch | acknowledging.AcknowledgementBatch


async def share_fetch(
    context: KafkaContext, request: Request, body: fetching.ShareFetchRequest
) -> fetching.ShareFetchResponse:
    try:
        limits = body.max_wait_ms, body.min_bytes, body.max_bytes, body.max_records
        if body.is_renew_ack and any(limits):
            raise TopicRefused(Code.INVALID_REQUEST, "a request that renews locks cannot fetch")
        share = ShareRequest(context, request, body)
        await share.run()
    except TopicRefused as refusal:
        return fetching.ShareFetchResponse(**_refused(request, refusal))
    topics = defaultdict(list)
    endpoints = share.endpoints()
    is_new = body.share_session_epoch == OPENING_EPOCH
    for (topic_id, number), part in share.parts.items():
        if part.code or part.deliveries or part.batches or is_new:
            has_append_time = context.log.reads.settings(part.topic).configs.has_append_time
            records, acquired = _encoded(part.deliveries, share.epoch_of(part), has_append_time)
            data = fetching.PartitionData(
                partition_index=number,
                error_code=request.note(part.code if part.is_fetched else 0),
                acknowledge_error_code=request.note(part.acknowledge_code),
                acknowledge_error_message=part.acknowledge_problem,
                current_leader=fetching.LeaderIdAndEpoch(**share.leader_of(part, endpoints)),
                records=records,
                acquired_records=acquired,
            )
            topics[topic_id].append(data)
    return fetching.ShareFetchResponse(
        acquisition_lock_timeout_ms=share.lock_ms,
        responses=[
            fetching.ShareFetchableTopicResponse(topic_id=topic_id, partitions=partitions)
            for topic_id, partitions in topics.items()
        ],
        node_endpoints=[fetching.NodeEndpoint(**each) for each in endpoints],
    )


async def share_acknowledge(
    context: KafkaContext, request: Request, body: acknowledging.ShareAcknowledgeRequest
) -> acknowledging.ShareAcknowledgeResponse:
    try:
        share = ShareRequest(context, request, body)
        await share.run()
    except TopicRefused as refusal:
        return acknowledging.ShareAcknowledgeResponse(**_refused(request, refusal))
    topics = defaultdict(list)
    endpoints = share.endpoints()
    for (topic_id, number), part in share.parts.items():
        data = acknowledging.PartitionData(
            partition_index=number,
            error_code=request.note(part.acknowledge_code or part.code),
            error_message=part.acknowledge_problem,
            current_leader=acknowledging.LeaderIdAndEpoch(**share.leader_of(part, endpoints)),
        )
        topics[topic_id].append(data)
    return acknowledging.ShareAcknowledgeResponse(
        acquisition_lock_timeout_ms=share.lock_ms,
        responses=[
            acknowledging.ShareAcknowledgeTopicResponse(topic_id=topic_id, partitions=partitions)
            for topic_id, partitions in topics.items()
        ],
        node_endpoints=[acknowledging.NodeEndpoint(**each) for each in endpoints],
    )


def _refused(request: Request, refusal: TopicRefused) -> dict[str, Any]:
    code = request.note(refusal.code)
    return {"error_code": code, "error_message": str(refusal), "acquisition_lock_timeout_ms": 0}


@dataclass(slots=True)
class Part:
    """One partition of a request or its session."""

    is_fetched: bool = False
    batches: list[Batch] = field(default_factory=list)
    # `topic`, `partition_id` and `epoch_offset` are valid if `code` is 0.
    topic: str = ""
    partition_id: int = 0
    epoch_offset: int = 0
    code: int = 0
    acknowledge_code: int = 0
    # Another shard has the partition, so this shard's leader is no hint for the client.
    is_foreign: bool = False
    acknowledge_problem: str | None = None
    # The outcomes that are being stored.
    pending: Sequence[asyncio.Future[Any]] = ()
    deliveries: list[Delivery] = field(default_factory=list)


class ShareRequest:
    """One request, from its session to the results of its partitions.

    Raises TopicRefused with the error of the whole request.
    """

    def __init__(self, context: KafkaContext, request: Request, body: Body) -> None:
        self._context = context
        self._request = request
        self._body = body
        self._queues = context.log.queues
        group = body.group_id or ""
        member_id = body.member_id or ""
        try:
            self._access = check_group(request, group)
        except DistlogError as error:
            raise _group_refusal(error) from None
        if not is_group_name(group) or not 0 < len(member_id) <= ID_LENGTH_MAX:
            raise TopicRefused(Code.INVALID_REQUEST, "the group id or the member id is invalid")
        self.parts: defaultdict[PartitionKey, Part] = defaultdict(Part)
        for topic in body.topics:
            for each in topic.partitions:
                part = self.parts[topic.topic_id, each.partition_index]
                part.batches += each.acknowledgement_batches
        self._session = self._session_of(SessionKey(request.caller.subject, group, member_id))
        self.lock_ms = 0
        self._term = 0

    def _session_of(self, key: SessionKey) -> ShareSession:
        body = self._body
        sessions = self._context.share_sessions
        if not isinstance(body, fetching.ShareFetchRequest):
            if body.share_session_epoch == OPENING_EPOCH:
                raise TopicRefused(Code.INVALID_SHARE_SESSION_EPOCH, "only a fetch opens a session")
            return sessions.resume(key, body.share_session_epoch)
        if body.share_session_epoch != OPENING_EPOCH:
            session = sessions.resume(key, body.share_session_epoch)
        elif any(part.batches for part in self.parts.values()):
            raise TopicRefused(Code.INVALID_REQUEST, "a new share session cannot acknowledge")
        else:
            session = sessions.open(key, self._request.caller)
        if body.share_session_epoch != FINAL_EPOCH:
            forgotten = body.forgotten_topics_data
            gone = ((each.topic_id, number) for each in forgotten for number in each.partitions)
            sessions.update(session, self.parts, gone)
            for partition_key in session.partitions:
                self.parts[partition_key].is_fetched = True
        return session

    async def run(self) -> None:
        body = self._body
        session = self._session
        await self._resolve()
        if self._context.log.shards.is_data_shard:
            await self._admit()
        member = self._member()
        is_released = self._acknowledge(member)
        if member is not None and member.epoch == LEAVING and not member.locks:
            self._queues.leave(member)
        if body.share_session_epoch == FINAL_EPOCH:
            self._context.share_sessions.close(session, is_lost=False)
        if is_released:
            # Released records must be delivered before new records, so wait until they are stored.
            # Other acknowledgements need no wait, and share their round trip with the fetch.
            await self._stored()
        if (
            isinstance(body, fetching.ShareFetchRequest)
            and body.max_records > 0
            and body.max_bytes > 0
        ):
            await self._fetch(member, body)
        await self._stored()
        self._check_again(member)

    async def _resolve(self) -> None:
        """Find the partitions, and check the permissions for their topics."""
        log = self._context.log
        topics = dict[bytes, tuple[str, int]]()
        async for (topic_id, number), part in paced(self.parts.items()):
            if topic_id not in topics:
                topics[topic_id] = resolve(log, topic_id, self._access)
            part.topic, part.code = topics[topic_id]
            if not part.code:
                try:
                    extent = log.reads.extent(TopicPartition(part.topic, number))
                    part.partition_id = extent.partition_id
                    part.epoch_offset = extent.epoch_offset
                except DistlogError as error:
                    part.code = code_of(error)
                    part.is_foreign = isinstance(error, WrongShard)

    async def _admit(self) -> None:
        """On a data shard: let the member join with the topics that it fetches."""
        session = self._session
        subject, group, member_id = session.key
        named = {each.topic for each in self.parts.values() if each.is_fetched and not each.code}
        topics = tuple(sorted(each for each in named if self._queues.admits(group, each)))
        known = session.member
        if not topics or (known is not None and not known.has_left and known.topics == topics):
            return
        try:
            async with write_deadline(self._context.limits.write_timeout_s):
                member = await self._queues.join(
                    group,
                    member_id,
                    topics,
                    subject=subject,
                    client_id=self._request.client_id.decode(errors="replace"),
                    client_host="/" + self._request.caller.address.rpartition(":")[0],
                    session_s=math.inf,
                )
        except DistlogError as error:
            self._fail(error)
            return
        # The session does not show the member's topics on other shards, so assume all.
        shards = shards_of(self._context.log.queue_admin.read_topics(group))
        member.isolation.is_spread = len(shards) > 1
        if session.is_closed:
            self._queues.leave(member)

    def _member(self) -> Member | None:
        """Return the member; None if it has not joined at this node, or this node does not lead."""
        subject, group, member_id = self._session.key
        try:
            member = self._queues.member(group, member_id, subject)
            self._session.member = member
            self.lock_ms = self._queues.queue(group).settings.lock_ms
            self._term = self._context.log.nodes().term
        except DistlogError as error:
            self._fail(error)
            return None
        return member

    def _fail(self, error: DistlogError) -> None:
        """Give all partitions an error.

        An unknown member gets no error: its next heartbeat makes it join again.
        """
        if not isinstance(error, GroupMemberUnknown):
            # Most codes other than these two would stop Java's consumer.
            code = code_of(error)
            if code != Code.NOT_LEADER_OR_FOLLOWER:
                code = Code.KAFKA_STORAGE_ERROR
            for part in self.parts.values():
                part.code = part.code or code

    # --- Acknowledging ---

    def _acknowledge(self, member: Member | None) -> bool:
        """Begin to store the outcome of each record that the member has locked.

        Return whether the member has released any record for a retry.
        """
        parts = [each for each in self.parts.values() if each.batches]
        is_released = False
        locked: defaultdict[int, list[int]] = defaultdict(list)
        if member and parts:
            for lock in member.locks:
                locked[lock.dispatcher.partition.partition_id].append(lock.row.first)
        # RENEW is the last type, and is valid only in a request that announces renewals.
        type_count = len(ACTIONS) if self._body.is_renew_ack else RENEW
        for part in parts:
            if not _are_valid(part.batches, type_count):
                part.acknowledge_code = Code.INVALID_REQUEST
            elif part.code:
                part.acknowledge_code = part.code
            else:
                outcomes = list(_outcomes(part, sorted(locked[part.partition_id])))
                if any(each.action is Action.RETRY for each in outcomes):
                    is_released = True
                self._settle(member, part, outcomes)
        return is_released

    def _settle(self, member: Member | None, part: Part, outcomes: Sequence[Outcome]) -> None:
        counted: list[bool] = []
        if member is not None and outcomes:
            counted, part.pending = self._queues.settle(member, outcomes)
        acknowledged_count = sum(each.last_offset - each.first_offset + 1 for each in part.batches)
        if counted.count(True) < acknowledged_count:
            part.acknowledge_code = Code.INVALID_RECORD_STATE
            is_renewal = any(
                each.action is Action.RENEW and not counts
                for each, counts in zip(outcomes, counted, strict=True)
            )
            part.acknowledge_problem = NO_RENEWAL if is_renewal else NO_LOCK

    async def _stored(self) -> None:
        """Wait until a majority has the pending outcomes; note an error in their partition."""
        timeout_s = self._context.limits.write_timeout_s
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        for part in [each for each in self.parts.values() if each.pending]:
            pending = part.pending
            part.pending = ()
            try:
                async with write_deadline(max(0, deadline_s - asyncio.get_running_loop().time())):
                    await self._queues.stored(pending)
            except DistlogError as error:
                part.acknowledge_code = code_of(error)
                part.acknowledge_problem = str(error)

    # --- Fetching ---

    async def _fetch(self, member: Member | None, body: fetching.ShareFetchRequest) -> None:
        session = self._session
        limits = self._context.limits
        if session.is_closed or session.wait is not None or session.caller.is_ending:
            return
        topics = () if member is None else member.topics
        wanted = {
            each.partition_id: each
            for each in self.parts.values()
            if each.is_fetched and not each.code and each.topic in topics
        }
        wait_s = min(max(body.max_wait_ms, 0) / 1000, limits.fetch_wait_max_s)
        watched = nullcontext() if self._access is None else self._access.watched(expires=False)
        try:
            # The acknowledgements still get their results.  The next request gets the refusal.
            with suppress(TimeoutError, NotAuthorized):
                async with watched, asyncio.timeout(wait_s + limits.read_timeout_s) as session.wait:
                    if member is None or not wanted:
                        await asyncio.sleep(min(wait_s, PAUSE_S))
                    else:
                        await self._take(member, body, wanted, wait_s)
        except DistlogError as error:
            self._fail(error)
        finally:
            session.wait = None

    async def _take(
        self,
        member: Member,
        body: fetching.ShareFetchRequest,
        wanted: Mapping[int, Part],
        wait_s: float,
    ) -> None:
        context = self._context
        limits = self._context.limits
        is_tight = context.stats.unread_size >= limits.unread_size_max
        size_max = min(body.max_bytes, SMALL_FETCH_SIZE if is_tight else limits.fetch_size_max)
        size_max = await fetch_size_max(self._request, size_max, wait_s)
        if not size_max:
            fetched(self._request, False, 0.0)
            return
        waited_s = asyncio.get_running_loop().time() - self._request.began_at_s
        deliveries = await self._queues.take(
            member,
            count_max=min(body.max_records, RECORD_COUNT_MAX),
            size_max=size_max,
            wait_s=max(0.0, wait_s - waited_s),
            partition_ids=list(wanted),
            overhead_size=RECORD_OVERHEAD_SIZE,
        )
        if deliveries:
            fetched(self._request, True, ROUND_S + RECORD_S * len(deliveries))
        for each in deliveries:
            wanted[each.partition_id].deliveries.append(each)

    def _check_again(self, member: Member | None) -> None:
        """Give the records back if the client has gone, or has lost a permission while waiting."""
        parts = [each for each in self.parts.values() if each.deliveries]
        if member is None or not parts:
            return
        with suppress(DistlogError):
            if self._access is not None:
                self._access.check_response()
            if not self._request.caller.is_ending:
                return
        for part in parts:
            offsets = [each.record.offset for each in part.deliveries]
            part.deliveries = []
            with suppress(DistlogError):
                returned = [Outcome(part.partition_id, each, Action.RETURN) for each in offsets]
                self._queues.settle(member, returned)

    # --- The leader, for a client that has asked another node ---

    def endpoints(self) -> list[dict[str, Any]]:
        """Return the address of the leader, if the client needs it."""
        if self._context.log.is_leader:
            return []
        brokers = known_brokers(self._context, self._request.caller.listener)
        self._term = brokers.term
        return [
            {"node_id": each.broker_id, "host": each.host, "port": each.port, "rack": each.rack}
            for each in brokers.reachable
            if each.broker_id == brokers.leader_id
        ]

    def epoch_of(self, part: Part) -> int:
        return leader_epoch(self._term, part.epoch_offset)

    def leader_of(self, part: Part, endpoints: Sequence[Mapping[str, Any]]) -> dict[str, int]:
        if Code.NOT_LEADER_OR_FOLLOWER not in (part.code, part.acknowledge_code):
            return {"leader_id": 0, "leader_epoch": 0}
        if not endpoints or part.is_foreign:
            return {"leader_id": -1, "leader_epoch": -1}
        return {"leader_id": endpoints[0]["node_id"], "leader_epoch": self.epoch_of(part)}


def _group_refusal(error: DistlogError) -> TopicRefused:
    code = code_of(error)
    is_denied = code == Code.TOPIC_AUTHORIZATION_FAILED
    # After SHARE_SESSION_NOT_FOUND, clients begin a new session, whose partitions then get their
    # own errors.
    code = Code.GROUP_AUTHORIZATION_FAILED if is_denied else Code.SHARE_SESSION_NOT_FOUND
    return TopicRefused(code, str(error))


def _are_valid(batches: Sequence[Batch], type_count: int) -> bool:
    """Tell whether the ranges ascend, and each has one known type or a known type per offset."""
    end = 0
    for each in batches:
        types = each.acknowledge_types
        count = each.last_offset - each.first_offset + 1
        if each.first_offset < end or count < 1 or len(types) not in (1, count):
            return False
        if min(types) < 0 or max(types) >= type_count:
            return False
        end = each.last_offset + 1
    return True


def _outcomes(part: Part, locked: Sequence[int]) -> Iterator[Outcome]:
    """Yield the outcome of each locked offset that the partition's ranges acknowledge.

    `locked` is sorted.  A range may be far longer than `locked`, so its offsets are not enumerated.
    """
    for each in part.batches:
        first = each.first_offset
        types = each.acknowledge_types
        for offset in locked[bisect_left(locked, first) : bisect_right(locked, each.last_offset)]:
            kind = types[offset - first if len(types) > 1 else 0]
            yield Outcome(part.partition_id, offset, ACTIONS[kind])


def _batch_of(records: Sequence[KafkaRecord], epoch: int, attributes: int) -> bytes:
    times = [each.timestamp_ms for each in records]
    first = records[0].offset
    base_ms = min(times)
    data = b"".join(
        [
            encode_placed(offset - first, encode_fields(value, key, headers), time_ms - base_ms)
            for offset, value, key, headers, time_ms in records
        ]
    )
    span_ms = max(times) - base_ms
    return encode_batch(data, len(records), first, epoch, base_ms, attributes, span_ms)


def _encoded(
    deliveries: Sequence[Delivery], epoch: int, has_append_time: bool
) -> tuple[bytes, list[fetching.AcquiredRecords]]:
    """Return batches, and a range for each run of consecutive records with one delivery count."""
    batches = []
    ranges = []
    numbered = enumerate(sorted(deliveries, key=lambda each: each.record.offset))
    # Within a run of consecutive offsets, the offset minus the index is constant.
    runs = groupby(numbered, lambda pair: (pair[1].record.offset - pair[0], pair[1].delivery_count))
    for (_, count), run in runs:
        records = [each.record for _, each in run]
        first = records[0].offset
        last = records[-1].offset
        if has_append_time:
            # A batch with LogAppendTime has one timestamp for all its records.
            for _, some in groupby(records, lambda each: each.timestamp_ms):
                batches.append(_batch_of(list(some), epoch, LOG_APPEND_TIME))
        else:
            batches.append(_batch_of(records, epoch, 0))
        ranges.append(
            fetching.AcquiredRecords(first_offset=first, last_offset=last, delivery_count=count)
        )
    return b"".join(batches), ranges


APIS = (
    Api(fetching.SHARE_FETCH, 1, 2, Operation.WORK, share_fetch, waits_long=True),
    Api(acknowledging.SHARE_ACKNOWLEDGE, 1, 2, Operation.WORK, share_acknowledge),
)

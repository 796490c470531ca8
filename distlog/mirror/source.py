"""Asks the source for its topics, groups, queues and ACLs, with confluent-kafka's admin client."""

import asyncio
import gc
import warnings
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future as ClientFuture
from functools import partial
from typing import Any

import confluent_kafka as kafka
import msgspec
from confluent_kafka import admin

from distlog.base.display import names_text
from distlog.base.runtime import Worker
from distlog.mirror.positions import GroupAnswer, PositionReader
from distlog.mirror.settings import COPIED_CONFIGS, copied_configs
from distlog.mirror.topic_ids import read_topic_ids
from distlog.mirror.values import (
    NO_TOPIC_ID,
    GroupPosition,
    MirrorOptions,
    SourceFailed,
    SourceGroup,
    SourceGroups,
    SourceQueue,
    SourceQueues,
    SourceTopic,
    SourceTopics,
)
from distlog.records.partitions import TopicPartition
from distlog.server.kafka.steps.acl_view import Acl
from distlog.state.kinds.mirroring import is_distlog
from distlog.state.queues.copies import OWN_DATA, QUEUE_PREFIX

TIMEOUT_S = 10.0
COMMITTED = kafka.IsolationLevel.READ_COMMITTED
UNCOMMITTED = kafka.IsolationLevel.READ_UNCOMMITTED
# Brokers before Kafka 2.6 list no states.
IDLE_STATES = (kafka.ConsumerGroupState.EMPTY, kafka.ConsumerGroupState.UNKNOWN)
# DescribeGroups reports a protocol type only for classic groups, such as those of Kafka Connect.
SHARE_PROTOCOL_TYPES = ("", "share")
# No rule of distlog can name a resource with a control character.
NO_RESOURCE = "\x1fnothing"
REFUSALS = {
    kafka.KafkaError.TOPIC_AUTHORIZATION_FAILED: "Read and DescribeConfigs on the topic",
    kafka.KafkaError.GROUP_AUTHORIZATION_FAILED: "Describe on the group",
    kafka.KafkaError.CLUSTER_AUTHORIZATION_FAILED: "Describe on the cluster (at a distlog: Alter)",
}
Explain = Callable[[kafka.KafkaError], str]


def failure_of(error: kafka.KafkaError, explain: Explain) -> SourceFailed:
    if rights := REFUSALS.get(error.code()):
        return SourceFailed(f"the source refuses access: give the mirror's principal {rights}")
    return SourceFailed(f"the source failed: {explain(error)}")


class KafkaSource:
    """Describes the source.  Every method raises SourceFailed."""

    def __init__(
        self,
        client: admin.AdminClient,
        positions: PositionReader,
        explain: Explain,
        topic_worker: Worker,
        group_worker: Worker,
    ) -> None:
        self._client = client
        self._positions = positions
        self._explain = explain
        # The workers run the client's blocking calls.  A slow group must not hold up the records.
        self._topic_worker = topic_worker
        self._group_worker = group_worker
        # The cluster id in the latest list of topics.
        self._cluster_id = ""

    # --- Topics ---

    async def topics(self, options: MirrorOptions) -> SourceTopics:
        """Return the selected topics.  A topic that fails does not hide the others."""
        return await self._result(self._topic_worker.submit(self._topics, options))

    def _topics(self, options: MirrorOptions) -> SourceTopics:
        # Polling runs the client's callbacks, which renew its token.
        self._client.poll(0)
        try:
            cluster = self._client.list_topics(timeout=TIMEOUT_S)
        finally:
            # Polling also delivers the log, which has the cause of a timeout.
            self._client.poll(0)
        self._cluster_id = cluster.cluster_id or ""
        left_out = [name for name in sorted(cluster.topics) if not options.selects_topic(name)]
        found = SourceTopics(self._cluster_id, {}, {}, left_out)
        counts = {}
        for name in filter(options.selects_topic, sorted(cluster.topics)):
            partitions = cluster.topics[name].partitions.values()
            # One partition without a leader would fail the requests for all offsets.
            if partitions and all(each.leader in cluster.brokers for each in partitions):
                counts[name] = len(partitions)
            else:
                found.failures[name] = "a partition has no leader at the source"
        if not counts:
            return found
        ids = read_topic_ids(self._client, counts, TIMEOUT_S)
        starts = self._list_offsets(counts, admin.OffsetSpec.earliest(), UNCOMMITTED)
        ends = self._list_offsets(counts, admin.OffsetSpec.latest(), UNCOMMITTED)
        resources = [admin.ConfigResource("topic", name) for name in counts]
        configs = self._client.describe_configs(resources, request_timeout=TIMEOUT_S)
        for name, resource in zip(counts, resources, strict=True):
            try:
                topic_id = ids[name]
                if isinstance(topic_id, kafka.KafkaError):
                    raise kafka.KafkaException(topic_id)
                entries = configs[resource].result().values()
                reported = {each.name: each.value for each in entries if each.value is not None}
                found.topics[name] = SourceTopic(
                    name,
                    self._source_id(topic_id),
                    starts=_offsets_of(starts[name]),
                    ends=_offsets_of(ends[name]),
                    configs=copied_configs(name, reported),
                    other_configs=sorted(each.name for each in entries if _is_left_out(each)),
                )
            except kafka.KafkaException as error:
                found.failures[name] = str(self._failure(error))
        return found

    async def source_ids(self, names: Collection[str]) -> dict[str, str]:
        """Return the present `SourceTopic.source_id` of those topics that the source describes."""
        if not names:
            return {}
        try:
            reading = self._topic_worker.submit(read_topic_ids, self._client, names, TIMEOUT_S)
            ids = await self._result(reading)
        except SourceFailed:
            return {}
        return {name: self._source_id(each) for name, each in ids.items() if isinstance(each, str)}

    async def unreadable(self, names: Collection[str]) -> list[str]:
        """Return the topics that the login may not read, if the source tells."""
        if not names:
            return []
        found = []
        descriptions = self._client.describe_topics(
            kafka.TopicCollection(list(names)),
            request_timeout=TIMEOUT_S,
            include_authorized_operations=True,
        )
        for name, future in descriptions.items():
            allowed = (await self._result(future)).authorized_operations
            if allowed and admin.AclOperation.READ not in allowed:
                found.append(name)
        return found

    async def in_transaction(self, topics: Collection[SourceTopic]) -> list[str]:
        """Return the topics that have records of an open transaction before their `ends`."""
        counts = {topic.name: len(topic.ends) for topic in topics}
        stable = self._list_offsets(counts, admin.OffsetSpec.latest(), COMMITTED)
        found = []
        for topic in topics:
            offsets = await self._result(self._topic_worker.submit(_offsets_of, stable[topic.name]))
            if any(offset < end for offset, end in zip(offsets, topic.ends, strict=True)):
                found.append(topic.name)
        return found

    def _source_id(self, topic_id: str) -> str:
        return f"{self._cluster_id}/{topic_id}"

    def _list_offsets(
        self, counts: Mapping[str, int], which: admin.OffsetSpec, level: kafka.IsolationLevel
    ) -> dict[str, list[Any]]:
        """Return a future for each partition of topics with these numbers of partitions."""
        partitions = {
            name: [kafka.TopicPartition(name, number) for number in range(count)]
            for name, count in counts.items()
        }
        asked = {each: which for some in partitions.values() for each in some}
        futures = self._client.list_offsets(asked, isolation_level=level, request_timeout=TIMEOUT_S)
        return {name: [futures[each] for each in some] for name, some in partitions.items()}

    # --- Groups ---

    async def groups(self, options: MirrorOptions, *, is_thorough: bool) -> SourceGroups:
        """Return the selected groups that the login may describe.

        Args:
            is_thorough: Whether to wait for offsets in open transactions, and to include groups
                of other protocols than the consumers', such as Streams groups.
        """
        listing = await self._result(self._client.list_consumer_groups(request_timeout=TIMEOUT_S))
        found = SourceGroups({}, [])
        for error in listing.errors:
            found.failures.append(f"groups are missing: {failure_of(error, self._explain)}")
        names = {each.group_id for each in listing.valid}
        active = {each.group_id for each in listing.valid if each.state not in IDLE_STATES}
        if is_thorough:
            names.update(await self._result(self._group_worker.submit(self._protocol_types)))
        selected = sorted(filter(options.selects_group, names - {""}))
        # A reason -> its groups.  One broker can fail thousands of them.
        failed: dict[str, list[str]] = {}
        for name, answer in (await self._read(selected, require_stable=is_thorough)).items():
            if isinstance(answer, kafka.KafkaError):
                failed.setdefault(str(failure_of(answer, self._explain)), []).append(name)
            else:
                found.groups[name] = SourceGroup(name in active, answer)
        for reason, groups in failed.items():
            found.failures.append(f"the offsets of {names_text(groups)} are not copied: {reason}")
        return found

    async def share_groups(self, options: MirrorOptions) -> list[str]:
        """Return Kafka's selected share groups; for distlog, see `queues`.  Call `topics` first.

        librdkafka cannot list them as such.  So they are the groups that are neither classic nor of
        consumers, and that have no offsets.
        """
        if not options.wants_groups or is_distlog(self._source_id(NO_TOPIC_ID)):
            return []
        protocol_types = await self._result(self._group_worker.submit(self._protocol_types))
        listing = await self._result(self._client.list_consumer_groups(request_timeout=TIMEOUT_S))
        if listing.errors:
            raise failure_of(listing.errors[0], self._explain)
        names = {name for name, kind in protocol_types.items() if kind in SHARE_PROTOCOL_TYPES}
        names -= {"", *(group.group_id for group in listing.valid)}
        selected = sorted(filter(options.selects_group, names))
        found = []
        for name, answer in (await self._read(selected, require_stable=False)).items():
            if isinstance(answer, kafka.KafkaError):
                raise failure_of(answer, self._explain)
            if not answer:
                found.append(name)
        return found

    def _protocol_types(self) -> dict[str, str]:
        """Return all groups, each with the protocol type that DescribeGroups reports."""
        # Only this deprecated call lists every protocol.  It also describes all members.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            groups = self._client.list_groups(timeout=TIMEOUT_S)
        return {str(group.id): group.protocol_type or "" for group in groups}

    async def _read(self, groups: list[str], *, require_stable: bool) -> dict[str, GroupAnswer]:
        read = partial(self._positions.read, groups, require_stable=require_stable)
        return await self._result(self._group_worker.submit(read))

    # --- Queues ---

    async def queues(self, options: MirrorOptions) -> SourceQueues:
        """Return the selected queues that the login may describe.  Call `topics` first.

        Kafka shows none.
        """
        found = SourceQueues({}, [])
        if not (options.wants_groups and is_distlog(self._source_id(NO_TOPIC_ID))):
            return found
        (listing,) = (await self._read([QUEUE_PREFIX], require_stable=False)).values()
        if isinstance(listing, kafka.KafkaError):
            raise failure_of(listing, self._explain)
        names = filter(options.selects_group, (each.metadata for each in listing.values()))
        answers = await self._read([QUEUE_PREFIX + name for name in names], require_stable=False)
        for group, answer in answers.items():
            name = group.removeprefix(QUEUE_PREFIX)
            if isinstance(answer, kafka.KafkaError):
                reason = failure_of(answer, self._explain)
                found.failures.append(f"queue {name!r} is not copied: {reason}")
            elif queue := queue_in(answer):
                found.queues[name] = queue
        return found

    # --- ACLs ---

    async def acls(self) -> list[Acl]:
        """Return all ACLs.  A source without an authorizer has none.  Call `topics` first."""
        listing = self._client.describe_acls(_acl_filter(None), request_timeout=TIMEOUT_S)
        try:
            acls = list(map(_acl_of, await asyncio.wrap_future(listing)))
        except kafka.KafkaException as error:
            if error.args[0].code() == kafka.KafkaError.SECURITY_DISABLED:
                return []
            raise self._failure(error) from None
        if not acls:
            await self._confirm_no_acls()
        return acls

    async def _confirm_no_acls(self) -> None:
        """Raise if the source refuses to list its ACLs.  librdkafka reports that as no ACLs."""
        if is_distlog(self._source_id(NO_TOPIC_ID)):
            # A node with a policy file refuses even an administrator, and no read tells that.  The
            # node refuses a deletion for the same reasons, and this filter can match no ACL.
            nothing = _acl_filter(NO_RESOURCE)
            (deletion,) = self._client.delete_acls([nothing], request_timeout=TIMEOUT_S).values()
            await self._result(deletion)
            return
        describing = self._client.describe_cluster(
            request_timeout=TIMEOUT_S, include_authorized_operations=True
        )
        # The library has None both for no operation, and for a broker that does not report them.
        allowed = (await self._result(describing)).authorized_operations
        if admin.AclOperation.DESCRIBE not in (allowed or ()):
            refusal = kafka.KafkaError(kafka.KafkaError.CLUSTER_AUTHORIZATION_FAILED)
            raise failure_of(refusal, self._explain)

    def close(self) -> asyncio.Future[None]:
        return self._group_worker.submit(self._close)

    def _close(self) -> None:
        self._positions.close()
        # An admin client has no `close`.  Its threads and connections end with its last reference,
        # and the traceback of a failed call holds one in a cycle.
        del self._client
        gc.collect()

    # --- Waiting ---

    async def _result[Result](
        self, future: asyncio.Future[Result] | ClientFuture[Result]
    ) -> Result:
        try:
            return await asyncio.wrap_future(future)
        except kafka.KafkaException as error:
            raise self._failure(error) from None

    def _failure(self, error: kafka.KafkaException) -> SourceFailed:
        return failure_of(error.args[0], self._explain)


def queue_in(entries: Mapping[TopicPartition, GroupPosition]) -> SourceQueue | None:
    """Return the queue in an answer (state/queues/copies.py); None if it is gone.

    Raises SourceFailed.
    """
    own = entries.get(TopicPartition(OWN_DATA, 0))
    if own is None:
        return None
    try:
        configs = msgspec.json.decode(own.metadata, type=dict[str, str])
    except msgspec.DecodeError as error:
        raise SourceFailed(f"the source has sent invalid settings of a queue: {error}") from None
    offsets: dict[str, dict[int, int]] = {}
    for (topic, number), position in entries.items():
        if topic != OWN_DATA:
            offsets.setdefault(topic, {})[number] = position.offset
    return SourceQueue(own.offset > 0, configs, offsets)


def _acl_filter(name: Any) -> admin.AclBindingFilter:
    """Return the filter for all ACLs of the resources with exactly this name; None: of all."""
    # None matches every text, although the library's annotations do not allow it.
    any_text: Any = None
    return admin.AclBindingFilter(
        restype=admin.ResourceType.ANY,
        name=name,
        resource_pattern_type=admin.ResourcePatternType.ANY,
        principal=any_text,
        host=any_text,
        operation=admin.AclOperation.ANY,
        permission_type=admin.AclPermissionType.ANY,
    )


def _acl_of(binding: Any) -> Acl:
    # librdkafka has the numbers of Kafka's protocol, and 0 for what it does not know.
    return Acl(
        binding.restype_int,
        binding.name,
        binding.resource_pattern_type_int,
        binding.principal,
        binding.operation_int,
        binding.permission_type_int,
        binding.host,
    )


def _offsets_of(futures: list[Any]) -> list[int]:
    offsets = [each.result().offset for each in futures]
    if min(offsets) < 0:
        # A missing end must not look like a truncated log.
        raise kafka.KafkaException(kafka.KafkaError(kafka.KafkaError.OFFSET_NOT_AVAILABLE))
    return offsets


def _is_left_out(entry: Any) -> bool:
    is_explicit = entry.source == admin.ConfigSource.DYNAMIC_TOPIC_CONFIG.value
    return is_explicit and entry.name not in COPIED_CONFIGS

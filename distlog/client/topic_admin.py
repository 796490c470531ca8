"""The methods of `Client` that describe and change topics."""

from collections.abc import Awaitable, Sequence
from datetime import timedelta
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import AdminCalls
from distlog.client.arguments import (
    Configs,
    check_texts,
    config_texts,
    duration_ms,
    flag,
    optional_number,
    shards_text,
    topic_name,
    whole_number,
)
from distlog.client.transport import retries
from distlog.client.transport.nodes import attempt_of
from distlog.client.transport.placement import (
    TopicPart,
    at_partition,
    check_owner,
    describe_partition,
)
from distlog.client.transport.responses import topic_range_of
from distlog.client.transport.routing import Routing
from distlog.client.values import DEFAULT_TOPIC, Offset, TopicRange, partition_of
from distlog.errors import (
    InvalidRequest,
    NotAuthorized,
    OutcomeUnknown,
    ShardUnavailable,
    TopicExists,
    TopicNotFound,
    causes,
)

# The setting of a topic that places its new partitions.
PLACEMENT = "distlog.shards"


class TopicMethods(AdminCalls):
    async def describe_topic(self, topic: str = "", *, prefer: str = "") -> TopicRange:
        """Return the readable range of a topic, and its settings.

        The range includes every record that was acknowledged before the call.

        Args:
            topic: The name of the topic.
            prefer: The address of the node to ask first.

        Raises:
            TopicNotFound: The topic does not exist.
            ShardUnavailable: A shard of the topic is down.
        """
        check_texts(prefer=prefer or None)
        response = await self._description(topic, prefer)
        return topic_range_of(response.topic)

    async def _description(self, topic: str, prefer: str = "") -> log_pb2.DescribeTopicResponse:
        request = log_pb2.DescribeTopicRequest(topic=topic_name(topic))
        attempt = attempt_of(lambda node: node.cluster.DescribeTopic, request)
        deadline = self._deadline()
        return await retries.read(self._routing, attempt, deadline, prefer, at_any_shard=True)

    async def has_ordered_queue(self, topic: str = "") -> bool:
        """Return whether an ordered queue reads a topic.

        Adding partitions to the topic would break the order of that queue's jobs.

        Args:
            topic: The name of the topic.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        return (await self._description(topic)).has_ordered_queue

    async def list_topics(self) -> list[TopicRange]:
        """Return the topics that the caller may describe, sorted by name.

        With `describe` on the cluster, that is every topic that was created before the call.

        Raises:
            NotAuthorized: No ACL rule lets the caller describe the cluster or any topic.
            ShardUnavailable: A shard of one of the topics is down.
        """
        request = log_pb2.ListTopicsRequest()
        response = await self._at_any_node(lambda node: node.cluster.ListTopics, request)
        return [topic_range_of(topic) for topic in response.topics]

    async def create_topic(
        self,
        topic: str,
        *,
        partition_count: int | None = None,
        segment_size_max: int = 0,
        segment_record_count_max: int = 0,
        retention_size: int | None = None,
        retention_age_ms: int | timedelta | None = None,
        record_size_max: int = 0,
        cleanup_policy: str | None = None,
        configs: Configs | None = None,
        exist_ok: bool = False,
        shards: int | Sequence[int] | str | None = None,
    ) -> int:
        """Create an empty topic.

        The topic has one partition and keeps all records, unless the nodes have other defaults.

        Args:
            topic: The name of the topic.
            partition_count: Several partitions spread the records by key.  The order is kept within
                each partition.
            segment_size_max: The size of a full segment in bytes; 0 for the default, 64 MiB.
            segment_record_count_max: The number of records in a full segment; 0 for the default,
                1,048,576.
            retention_size: Keep at least this many bytes; 0 for no limit.
            retention_age_ms: Keep all records younger than this; 0 for no limit.
            record_size_max: The largest record in bytes, at most 7 MiB; 0 for the nodes' limit.
            cleanup_policy: "delete" applies the retention, "compact" keeps the last record of each
                key, and "compact,delete" does both.
            configs: Further settings by Kafka's names, such as {"delete.retention.ms": 3_600_000}.
                A name that ends with ".ms" also takes a timedelta.
            exist_ok: Whether to return the id of an existing topic, whose settings stay unchanged.
            shards: The shards that share the partitions: a number, several, or "all".  By default
                shard 0, unless the nodes have `--default-shards`.

        Returns:
            The id of the topic.

        Raises:
            TopicExists: The topic exists, and `exist_ok` is false.
            InvalidRequest: The name or a setting is invalid.
            ShardUnavailable: One of the shards is down.
            OutcomeUnknown: The topic may exist now.
        """
        if retention_age_ms is not None:
            retention_age_ms = duration_ms("retention_age_ms", retention_age_ms)
        texts = config_texts(cleanup_policy, configs)
        if shards is not None:
            placement = shards_text(shards)
            if texts.setdefault(PLACEMENT, placement) != placement:
                raise InvalidRequest("shards", f"configs has another {PLACEMENT}: give only one")
        request = log_pb2.CreateTopicRequest(
            topic=topic_name(topic),
            partition_count=optional_number("partition_count", partition_count),
            segment_size_max=whole_number("segment_size_max", segment_size_max),
            segment_record_count_max=whole_number(
                "segment_record_count_max", segment_record_count_max
            ),
            retention_size=optional_number("retention_size", retention_size),
            retention_age_ms=retention_age_ms,
            keeps_any_size=retention_size == 0,
            keeps_for_ever=retention_age_ms == 0,
            record_size_max=whole_number("record_size_max", record_size_max),
            configs={name: text for name, text in texts.items() if text is not None},
        )
        try:
            response = await self._at_leader(lambda node: node.cluster.CreateTopic, request)
        except (TopicExists, OutcomeUnknown) as error:
            # After an attempt of unknown outcome, this call or another client may have created the
            # topic.  With `exist_ok`, both count as success.
            if not exist_ok:
                raise
            try:
                if isinstance(error, OutcomeUnknown):
                    # The topic can be used only once all its shards know it.
                    return (await self.describe_topic(topic)).topic_id
                return (await self._placement(topic)).topic_id
            except TopicNotFound, ShardUnavailable:
                raise error from None
        return response.topic_id

    async def add_partitions(
        self,
        topic: str = "",
        *,
        partition_count: int,
        force: bool = False,
        allow_split: bool = False,
        shards: int | Sequence[int] | str | None = None,
    ) -> int:
        """Add partitions to a topic until it has `partition_count`.

        New records with a key may go to another partition than older records with the same key.
        Stored records do not move.

        Args:
            topic: The name of the topic.
            partition_count: The new total number of partitions.
            force: Whether to add partitions even to a compacted topic.  A key that moves then keeps
                its old value in its old partition.  Implies `allow_split`.
            allow_split: Whether a topic on one shard may gain another.  `transaction` then cannot
                write it, and clients without shard support cannot use it.
            shards: The shards for the new partitions, as in `create_topic`.  By default those that
                the topic was created with.

        Returns:
            The new number of partitions.

        Raises:
            InvalidRequest: The number of partitions would not grow, the topic needs `force` or
                `allow_split`, or the dead-letter topic of a queue has no partition on a new shard.
            TopicNotFound: The topic does not exist.
        """
        request = log_pb2.AddPartitionsRequest(
            topic=topic_name(topic),
            partition_count=whole_number("partition_count", partition_count),
            force=bool(force),
            allow_split=flag("allow_split", allow_split),
            shards=None if shards is None else shards_text(shards),
        )
        response = await self._change(
            lambda node: node.cluster.AddPartitions,
            request,
            already_done=InvalidRequest,
            only_if=lambda refusal: refusal.cause == causes.PARTITION_COUNT_REACHED,
        )
        return partition_count if response is None else response.partition_count

    async def configure_topic(
        self,
        topic: str = "",
        *,
        retention_size: int | None = None,
        retention_age_ms: int | timedelta | None = None,
        segment_size_max: int | None = None,
        segment_record_count_max: int | None = None,
        record_size_max: int | None = None,
        cleanup_policy: str | None = None,
        configs: Configs | None = None,
        partition_count: int | None = None,
        force: bool = False,
        allow_split: bool = False,
    ) -> None:
        """Change settings of a topic.

        An argument of None keeps its setting.  A value of None in `configs` resets that setting.
        If the cluster refuses any part of the change, nothing changes.

        See `create_topic` for the other arguments.

        Args:
            segment_size_max: The size of a full segment in bytes.
            segment_record_count_max: The number of records in a full segment.
            partition_count: As for `add_partitions`.
            force: As for `add_partitions`.
            allow_split: As for `add_partitions`.

        Raises:
            TopicNotFound: The topic does not exist.
            InvalidRequest: A setting or the number of partitions is invalid.
        """
        if retention_age_ms is not None:
            retention_age_ms = duration_ms("retention_age_ms", retention_age_ms)
        texts = config_texts(cleanup_policy, configs)
        request = log_pb2.ConfigureTopicRequest(
            topic=topic_name(topic),
            retention_size=optional_number("retention_size", retention_size),
            retention_age_ms=optional_number("retention_age_ms", retention_age_ms),
            segment_size_max=optional_number("segment_size_max", segment_size_max),
            segment_record_count_max=optional_number(
                "segment_record_count_max", segment_record_count_max
            ),
            record_size_max=optional_number("record_size_max", record_size_max),
            partition_count=optional_number("partition_count", partition_count),
            configs={name: text for name, text in texts.items() if text is not None},
            reset_configs=[name for name, text in texts.items() if text is None],
            force=bool(force),
            allow_split=flag("allow_split", allow_split),
        )
        await self._at_leader(lambda node: node.cluster.ConfigureTopic, request)

    async def trim_topic(
        self, topic: str = "", *, start_offset: int, partition: int | None = None
    ) -> int:
        """Remove the records before `start_offset`.

        The nodes delete the files later, in whole segments.

        Args:
            topic: The name of the topic.
            start_offset: The first offset to keep.
            partition: The partition to trim; by default 0.

        Returns:
            The first offset that is left.

        Raises:
            OffsetOutOfRange: `start_offset` is beyond the high watermark.
            TopicNotFound: The topic does not exist.
            PartitionNotFound: The topic has no such partition.
            InvalidRequest: `partition` is missing, the topic has several, and `start_offset` does
                not remember that it came from partition 0 (see `partition_of`).
        """
        if partition is None:
            if partition_of(start_offset):
                await self._refuse_missing_partition(
                    topic_name(topic), start_offset, "partition={}"
                )
            elif not isinstance(start_offset, Offset):
                await self._refuse_plain_trim(topic, whole_number("start_offset", start_offset))
            partition = 0
        request = log_pb2.TrimTopicRequest(
            topic=topic_name(topic),
            start_offset=whole_number("start_offset", start_offset),
            partition=whole_number("partition", partition),
        )
        deadline = self._deadline()

        def trim(shard: Routing) -> Awaitable[log_pb2.TrimTopicResponse]:
            return retries.at_leader(
                shard,
                attempt_of(lambda node: node.cluster.TrimTopic, request),
                deadline,
                check_owner=partial(check_owner, [(topic, partition)], deadline),
            )

        response = await at_partition(self._routing, topic, partition, deadline, trim)
        return response.start_offset

    async def _refuse_plain_trim(self, topic: str, start_offset: int) -> None:
        """Raise InvalidRequest if a plain offset could belong to several partitions."""
        try:
            count = len((await self._placement(topic)).shards)
        except NotAuthorized:
            # The trim itself names the right that it lacks.
            return
        if count > 1:
            problem = (
                f"{topic or DEFAULT_TOPIC} has {count} partitions, each with offsets of its own: "
                f"name the one of offset {start_offset}"
            )
            raise InvalidRequest("partition", problem)

    async def delete_topic(self, topic: str) -> None:
        """Delete a topic and all its records.

        Args:
            topic: The name of the topic.

        Raises:
            TopicNotFound: The topic does not exist.
            InvalidRequest: The topic is `default`.
        """
        deadline = self._deadline()
        # By id, so that a retry cannot delete a new topic of the same name.
        topic_id = (await self._placement(topic)).topic_id
        request = log_pb2.DeleteTopicRequest(topic=topic_name(topic), topic_id=topic_id)
        attempt = attempt_of(lambda node: node.cluster.DeleteTopic, request)
        await retries.change(self._routing, attempt, deadline, already_done=TopicNotFound)


async def describe_part(client: TopicMethods, topic: str, partition: int | None) -> TopicPart:
    """Return the range of one partition, or of all.  One partition needs only its own shard."""
    if partition is None:
        return TopicPart.whole(await client.describe_topic(topic))
    deadline = client._deadline()
    return await describe_partition(client._routing, topic_name(topic), partition, deadline)


async def shards_of_topic(client: TopicMethods, topic: str) -> tuple[int, ...]:
    """Return the shard of each partition, even if some are down.  Raises TopicNotFound."""
    return (await client._placement(topic)).shards


async def list_available(client: TopicMethods) -> tuple[list[TopicRange], dict[str, list[int]]]:
    """Return the topics whose shards answer, and the silent shards of each other topic."""
    request = log_pb2.ListTopicsRequest(partial=True)
    response = await client._at_any_node(lambda node: node.cluster.ListTopics, request)
    unavailable = {each.name: list(each.shards) for each in response.unavailable}
    return [topic_range_of(topic) for topic in response.topics], unavailable

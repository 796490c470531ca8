"""Refuses records that would be parted from the other records of their key.

distlog's clients and Java's place a key by murmur2, and librdkafka's default by CRC-32.

- An indexed topic looks for a key in one partition, so it refuses misplaced keys from everybody.
- In a compacted topic, a misplaced tombstone leaves the value, which returns when the tombstone
  expires.  Either hash alone is correct.  So a new compacted topic remembers when gRPC or HTTP
  first writes a value by murmur2, and from then on refuses the misplaced keys of Kafka's clients.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle
from distlog.cluster.replica.attachment import Attachment
from distlog.errors import DistlogError, InvalidRequest
from distlog.records.block import Block
from distlog.records.kafka.refusals import KeyMisplaced
from distlog.records.keys import keys_of_block
from distlog.state.commands import Append, Command, SetTopicSettings
from distlog.state.configs import ANY_PARTITIONER, KEY_PARTITIONER, MURMUR2, UNDECIDED
from distlog.state.settings import SettingsChange
from distlog.state.topics import Partition, Topic

logger = logging.getLogger("distlog.kafka.keys")

WARNING_INTERVAL_S = 60.0
DECISION = SettingsChange(configs=((KEY_PARTITIONER, MURMUR2),))


class KeyPlacement:
    def __init__(
        self,
        attachment: Attachment,
        clock: Clock,
        propose: Callable[[Command], asyncio.Future[Any]],
    ) -> None:
        """Create the check.

        Args:
            propose: Sends a command to the leader of shard 0.  If that is this node, the command
                precedes all later proposals.
        """
        self._attachment = attachment
        self._clock = clock
        self._propose = propose
        # The ids of the topics whose decision is in flight.
        self._deciding_ids: set[int] = set()
        self._warnings = Throttle(WARNING_INTERVAL_S)

    def preparation(self, name: str, *, is_kafka: bool) -> Callable[[Block], object] | None:
        """Return a function that does the slow part of `check` in any thread, if there is one."""
        replica = self._attachment.attached
        topic = None if replica is None else replica.state_machine.topic_by_name(name)
        if topic is None or not _needs_keys(topic, is_kafka):
            return None
        partition_count = topic.partition_count
        return lambda block: keys_of_block(block, partition_count)

    def check(
        self, partition: Partition, append: Append, is_kafka: bool, is_retry: Callable[[], bool]
    ) -> None:
        """The `AppendCheck` of a block's keys.

        Raises KeyMisplaced for a Kafka client, and InvalidRequest for the others.
        """
        topic = partition.topic
        if topic.partition_count == 1 or not _needs_keys(topic, is_kafka):
            return
        try:
            self._check_keys(partition, append.block, is_kafka)
        except DistlogError:
            # The first attempt may be older than the rule.
            if not is_retry():
                raise

    def _check_keys(self, partition: Partition, block: Block, is_kafka: bool) -> None:
        topic = partition.topic
        keys = keys_of_block(block, topic.partition_count)
        others = keys.partitions - {partition.name.partition}
        if others and is_kafka:
            raise self._logged_refusal(topic)
        if not topic.settings.configs.has_key_index:
            # A tombstone decides nothing, so that a deletion in the console stops no producer.
            if keys.partitions and keys.has_values and not (others or is_kafka):
                self._decide(topic)
        elif others:
            problem = (
                f"a key belongs to partition {min(others)}, not to {partition.name.partition}, and "
                f"{topic.name!r} has a key index: let the key choose the partition, by murmur2"
            )
            raise InvalidRequest("partition", problem)

    def _logged_refusal(self, topic: Topic) -> KeyMisplaced:
        if topic.settings.configs.has_key_index:
            refusal = KeyMisplaced("the topic has a key index")
        else:
            refusal = KeyMisplaced(
                "other clients write this compacted topic by murmur2",
                f", or allow the mixture with `distlog topic configure {topic.name} --set "
                f"{KEY_PARTITIONER}={ANY_PARTITIONER}`",
            )
        # librdkafka does not show the message of a response to its program.
        now_s = self._clock.monotonic()
        if self._warnings.allows(now_s, topic.topic_id):
            self._warnings.prune(now_s)
            logger.warning("refused a Kafka batch topic=%s problem=%s", topic.name, refusal)
        return refusal

    def _decide(self, topic: Topic) -> None:
        """Let a topic remember murmur2.  After a failure, the next write tries again."""
        if topic.topic_id in self._deciding_ids:
            return
        with suppress(DistlogError):
            outcome = self._propose(SetTopicSettings(topic.topic_id, DECISION))
            self._deciding_ids.add(topic.topic_id)
            outcome.add_done_callback(partial(self._end_decision, topic.topic_id))

    def _end_decision(self, topic_id: int, outcome: asyncio.Future[Any]) -> None:
        self._deciding_ids.discard(topic_id)
        if not outcome.cancelled():
            # Mark the error as seen.
            outcome.exception()


def _needs_keys(topic: Topic, is_kafka: bool) -> bool:
    configs = topic.settings.configs
    if configs.has_key_index:
        return True
    is_concerned = configs.key_partitioner == (MURMUR2 if is_kafka else UNDECIDED)
    return is_concerned and topic.settings.compaction is not None

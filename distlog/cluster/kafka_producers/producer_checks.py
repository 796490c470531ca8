"""Checks the batches of Kafka's producers before the leader proposes them."""

from collections.abc import Callable
from functools import partial

from distlog.base.runtime import Clock
from distlog.cluster.kafka_producers.refused_batches import RefusedBatches
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.writes import FollowUp, Writes
from distlog.errors import DistlogError, ProducerUnknown
from distlog.records.partitions import TopicPartition
from distlog.state.commands import Append, ProducerStamp
from distlog.state.topics import Partition


class KafkaProducerChecks:
    """The part of Kafka's producers in an append."""

    def __init__(self, attachment: Attachment, writes: Writes, clock: Clock) -> None:
        self._attachment = attachment
        self._writes = writes
        self._clock = clock
        self._refused_batches = RefusedBatches()

    def check(
        self, partition: Partition, append: Append, _is_kafka: bool, is_retry: Callable[[], bool]
    ) -> FollowUp | None:
        """The `AppendCheck` of a Kafka producer's batch."""
        stamp = append.producer
        if stamp is None or not stamp.is_kafka:
            return None
        has_refusals = bool(self._refused_batches)
        if has_refusals:
            self._check_restart(stamp, partition)
        if stamp.is_transactional:
            self._check_reserve(stamp, partition, is_retry)
        if has_refusals:
            return partial(self._refused_batches.accepted, stamp, partition.name)
        return None

    def note_refusal(
        self, stamp: ProducerStamp | None, partition: TopicPartition, error: DistlogError
    ) -> DistlogError:
        """Note that a batch was refused before its proposal.  Return the error for its client."""
        if stamp is None or not stamp.is_kafka:
            return error
        return self._refused_batches.answer(stamp, partition, error)

    def _check_restart(self, stamp: ProducerStamp, partition: Partition) -> None:
        """Refuse a batch that only seems to continue an orphan or a dormant window.

        The client of such a batch has begun again at sequence 0.  So the batch is refused even if
        it looks like a retry.
        """
        if not self._refused_batches.follows_first(stamp, partition.name):
            return
        state = self._attachment.state
        windows = state.kafka_producers
        is_dormant = windows.is_dormant(stamp.producer_id, partition.partition_id, state.now_ms)
        if is_dormant or windows.orphan(stamp, partition.name):
            raise ProducerUnknown(stamp.producer_id)

    def _check_reserve(
        self, stamp: ProducerStamp, partition: Partition, is_retry: Callable[[], bool]
    ) -> None:
        """Refuse a transaction's batch that needs a window which is kept for other producers."""
        state = self._attachment.state
        # Replicated time stands still while the leader refuses all writes.
        now_ms = max(state.now_ms, self._clock.wall_ms())
        refused = state.kafka_producers.check_reserve(
            stamp, partition.partition_id, now_ms, self._writes.proposals.window_count
        )
        if refused and not is_retry():
            raise refused

"""Confirms that new records continue the copied ones.

A second consumer fetches a *witness* again: a record that was read before.  A witness that the
source has trimmed or compacted proves nothing, and the copy goes on.

The reader names witnesses after each new connection.  A topic without an id also needs one after
each read, because librdkafka reads on in a new topic that has the name of a deleted one.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import confluent_kafka as kafka

from distlog.errors import ConfigurationInvalid
from distlog.mirror.obstacles import COPY_AGAIN
from distlog.mirror.source import TIMEOUT_S, Explain, failure_of
from distlog.mirror.values import Fingerprint, SourceFailed, TopicErrors, TopicStopped
from distlog.records.partitions import TopicPartition

# These settings differ from the reader's.  Only the first record of each fetch is needed, at once.
WITNESS_SETTINGS = {"fetch.wait.max.ms": 10, "fetch.queue.backoff.ms": 10}
# A check gives up after this many events that answer none of its questions.
STRAY_COUNT_MAX = 10
Witness = tuple[TopicPartition, Fingerprint]
# Tells whether the source compacts a topic.
Compacts = Callable[[str], bool]


@dataclass(slots=True)
class WatchedTopic:
    # The witness from before the present read.
    confirmed: Witness | None = None
    # The first record of each partition in the present read, and the last record of all.
    firsts: dict[TopicPartition, Fingerprint] = field(default_factory=dict)
    last: Witness | None = None


class Witnesses:
    """Compares witnesses.  It blocks, and only one thread may use it."""

    def __init__(
        self,
        new_consumer: Callable[[], Any],
        explain: Explain,
        fingerprint_of: Callable[[Any], Fingerprint],
    ) -> None:
        self._new_consumer = new_consumer
        self._explain = explain
        self._fingerprint_of = fingerprint_of
        self.topics: dict[str, WatchedTopic] = {}
        # None until the first check.
        self._consumer: Any = None

    def watch(self, topic: str, copied: Iterable[Witness]) -> None:
        """Begin to confirm a topic without an id.  Its copy ends with these records."""
        latest = max(copied, key=lambda each: each[1].timestamp_ms, default=None)
        self.topics.setdefault(topic, WatchedTopic(latest))

    def note(self, partition: TopicPartition, first: Fingerprint, last: Fingerprint) -> None:
        """Note records of the present read."""
        topic = self.topics[partition.topic]
        topic.firsts.setdefault(partition, first)
        topic.last = partition, last

    def confirm(self, names: Iterable[str], compacts: Compacts) -> TopicErrors:
        """End a read that has found offsets of these topics.  Return the unconfirmed topics."""
        asked: dict[TopicPartition, Fingerprint] = {}
        for topic in filter(None, map(self.topics.get, names)):
            # Even the first read can have records of two topics.
            asked.update([topic.confirmed] if topic.confirmed else topic.firsts)
            topic.confirmed = topic.last or topic.confirmed
            topic.firsts = {}
        return self.compare(asked, compacts)

    def compare(self, asked: dict[TopicPartition, Fingerprint], compacts: Compacts) -> TopicErrors:
        """Return the topics whose witnesses the source does not confirm."""
        if asked and self._consumer is None:
            try:
                self._consumer = self._new_consumer()
            except ConfigurationInvalid as error:
                # A certificate's file may be gone since the command has started.
                return {each.topic: SourceFailed(str(error)) for each in asked}
        # Polling renews the token, and drops the errors about the consumer's own unused group.
        while self._consumer is not None and self._consumer.poll(0) is not None:
            pass
        return self._fetch(dict(asked), compacts) if asked else {}

    def _fetch(self, asked: dict[TopicPartition, Fingerprint], compacts: Compacts) -> TopicErrors:
        errors: TopicErrors = {}
        positions = [kafka.TopicPartition(*each, asked[each].offset) for each in asked]
        self._consumer.incremental_assign(positions)
        for _ in range(len(asked) + STRAY_COUNT_MAX):
            message = self._consumer.poll(TIMEOUT_S) if asked else None
            if message is None:
                break
            partition = TopicPartition(message.topic(), message.partition())
            if witness := asked.pop(partition, None):
                self._consumer.incremental_unassign([kafka.TopicPartition(*partition)])
                try:
                    self._check(partition, witness, message, compacts)
                except (SourceFailed, TopicStopped) as error:
                    errors[partition.topic] = error
        for partition in asked:
            self._consumer.incremental_unassign([kafka.TopicPartition(*partition)])
            unconfirmed = SourceFailed("the source did not confirm the last copied record")
            errors.setdefault(partition.topic, unconfirmed)
        return errors

    def _check(
        self, partition: TopicPartition, witness: Fingerprint, message: Any, compacts: Compacts
    ) -> None:
        """Check the first event from the witness's offset on.  Raises the values of TopicErrors."""
        error = message.error()
        record = f"the record at offset {witness.offset} of partition {partition.partition}"
        # A new leader may not serve the record yet.  The next survey compares the ends.
        too_short = SourceFailed(f"the source ends before {record}")
        if error is not None and error.code() == kafka.KafkaError._AUTO_OFFSET_RESET:
            if self._start_of(partition) <= witness.offset:
                raise too_short
            return
        if error is not None and error.code() != kafka.KafkaError._PARTITION_EOF:
            raise failure_of(error, self._explain)
        if message.offset() > witness.offset:
            is_plausible = compacts(partition.topic)
        elif error is not None:
            raise too_short
        else:
            is_plausible = self._fingerprint_of(message) == witness
        if not is_plausible:
            problem = f"the source has created it again, or has lost records, for {record} differs"
            raise TopicStopped(f"{problem}: {COPY_AGAIN}")

    def _start_of(self, partition: TopicPartition) -> int:
        try:
            offsets = self._consumer.get_watermark_offsets(
                kafka.TopicPartition(*partition), TIMEOUT_S
            )
        except kafka.KafkaException as error:
            raise failure_of(error.args[0], self._explain) from None
        if offsets is None:
            raise SourceFailed("the source did not name the start of a partition")
        return int(offsets[0])

    def close(self) -> None:
        if self._consumer is not None:
            self._consumer.close()

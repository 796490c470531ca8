"""The values and errors that the parts of a mirror exchange."""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from distlog.errors import DistlogError
from distlog.records.partitions import TopicPartition

# These topics hold the state of Kafka's coordinators, which distlog keeps elsewhere.
KAFKAS_TOPICS = ("__consumer_offsets", "__transaction_state", "__share_group_state")
# Brokers before Kafka 2.8 give this id to all topics.
NO_TOPIC_ID = "A" * 22
# Our own setting of a consumer: a function that `consume` calls for each new connection, before it
# returns any record from that connection.
ON_CONNECTION = "on_connection"


class SourceFailed(Exception):
    """A request to the source has failed.  The text shows no secret."""


class TopicStopped(Exception):
    """Another attempt cannot copy the topic.  The text has the reason and the remedy."""


# The errors of either cluster.  Another attempt may succeed.
FAILURES = (SourceFailed, DistlogError)
TopicErrors = dict[str, SourceFailed | TopicStopped]


@dataclass(frozen=True, slots=True)
class MirrorOptions:
    """The operator's choice of topics and groups, and the settings of new topics."""

    # None selects all topics but the internal ones, and all groups.
    topics: re.Pattern[str] | None = None
    groups: re.Pattern[str] | None = None
    # These settings do not follow the source.
    configs: Mapping[str, str] = field(default_factory=dict)
    shards: str | None = None

    def selects_topic(self, name: str) -> bool:
        if self.topics is None:
            return not name.startswith("_")
        if name in KAFKAS_TOPICS:
            return self.topics.pattern == name
        return self.topics.fullmatch(name) is not None

    def selects_group(self, name: str) -> bool:
        return self.groups is None or self.groups.fullmatch(name) is not None

    @property
    def wants_groups(self) -> bool:
        return self.groups is None or self.groups.pattern != ""


@dataclass(frozen=True, slots=True)
class SourceTopic:
    """A topic at the source."""

    name: str
    # The cluster's id and the topic's id, as in the config `distlog.mirror.source`.
    source_id: str
    # The start offset and the high watermark of each partition.
    starts: Sequence[int]
    ends: Sequence[int]
    # The settings to copy, with the brokers' defaults, and in the source's spelling.
    configs: Mapping[str, str]
    # The names of the topic's other explicit settings.
    other_configs: Sequence[str] = ()


def has_topic_id(source_id: str) -> bool:
    """Tell whether a `SourceTopic.source_id` tells a topic from a later one of the same name."""
    return not source_id.endswith(f"/{NO_TOPIC_ID}")


class SourceTopics(NamedTuple):
    """The selected topics of the source."""

    cluster_id: str
    topics: dict[str, SourceTopic]
    # Topic name -> why the source did not describe the topic.
    failures: dict[str, str]
    # The names of the topics that are not selected.
    left_out: Sequence[str] = ()


class GroupPosition(NamedTuple):
    """A committed offset."""

    offset: int
    metadata: str


class SourceGroup(NamedTuple):
    has_members: bool
    positions: dict[TopicPartition, GroupPosition]


class SourceGroups(NamedTuple):
    """The selected groups of the source."""

    groups: dict[str, SourceGroup]
    # A text for each group or broker that did not answer.
    failures: list[str]


class SourceQueue(NamedTuple):
    """A queue of another distlog."""

    has_workers: bool
    # The settings that it was given.
    configs: Mapping[str, str]
    # Topic -> partition -> the offset of the first unfinished job.
    offsets: Mapping[str, Mapping[int, int]]

    @property
    def topics(self) -> set[str]:
        return set(self.offsets)


class SourceQueues(NamedTuple):
    """The selected queues of the source."""

    queues: dict[str, SourceQueue]
    # A text for each queue that the source did not describe.
    failures: list[str]


class Fingerprint(NamedTuple):
    """Identifies a record.  The last records of all partitions might not fit in memory."""

    offset: int
    timestamp_ms: int
    digest: bytes

    @classmethod
    def of(cls, offset: int, timestamp_ms: int, fields: bytes) -> Fingerprint:
        """Return the fingerprint of a record, whose `fields` come from `encode_fields`."""
        return cls(int(offset), timestamp_ms, hashlib.sha256(fields).digest())


class ResumePoint(NamedTuple):
    """The place where the copy of a partition continues."""

    # The target's end, and the source's start.
    next_offset: int
    source_start: int
    # The target's last record, if the source's range still includes it.
    last: Fingerprint | None
    # Whether the source compacts the topic, and so may lack that record.
    is_compacted: bool = False


class ReadBatches(NamedTuple):
    """Batches that cover the offsets of a partition from `base_offset` on, without a break."""

    partition: TopicPartition
    base_offset: int
    batches: list[bytes]


class Reading(NamedTuple):
    """The result of one read from the source."""

    # Each partition occurs at most once, and only after its last record was compared.
    parts: list[ReadBatches]
    # The topics that must be assigned again.  They have no parts.
    errors: TopicErrors
    # Whether no further records were waiting.
    is_drained: bool

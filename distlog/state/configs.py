"""Topic configs: the settings of a topic that are stored as text under Kafka's names.

A new setting needs no new format.  The node that takes a request validates the names and values,
and `apply` checks only the size.  The typed views below use the default for a value that they
cannot parse, so no stored text can stop a node.
"""

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from distlog.base.config_names import COMPACTION_LAG_MAX, KEY_INDEX

# The limit on the encoded size of all configs of one topic, and of one change.
# The limit is part of the replicated format.
CONFIGS_SIZE_MAX = 4096
SIZE = struct.Struct("<H")
# Stands in for the size of a value, in a change that removes the config.
REMOVED = 0xFFFF
# Kafka's value for "no limit".
LONG_MAX = (1 << 63) - 1
DAY_MS = 86_400_000
# How far a timestamp may be ahead of the leader's clock, unless the topic has its own limit.
AHEAD_MAX_S = 3600

CLEANUP_POLICY = "cleanup.policy"
COMPACT = "compact"
DELETE = "delete"
SEGMENT_AGE = "segment.ms"
# The config behind each field of `Compaction`.
COMPACTION_CONFIGS = {
    "delete_retention_ms": "delete.retention.ms",
    "min_lag_ms": "min.compaction.lag.ms",
    "max_lag_ms": COMPACTION_LAG_MAX,
    "dirty_ratio": "min.cleanable.dirty.ratio",
    "segment_ms": SEGMENT_AGE,
}
REMOTE_STORAGE = "remote.storage.enable"
TAKES_DEAD_LETTERS = "errors.deadletterqueue.group.enable"
# Whether the cluster may add a partition on each shard that has a dead letter for the topic.
GROWS_FOR_DEAD_LETTERS = "distlog.dead.letters.grow.enable"
# How the keys of a compacted topic are placed (cluster/keys/placement.py).  No client lists this
# config, because tools would remove or copy it.  An operator can only set ANY_PARTITIONER.
KEY_PARTITIONER = "distlog.key.partitioner"
UNDECIDED = "undecided"
MURMUR2 = "murmur2"
ANY_PARTITIONER = "any"
TRIMS_FINISHED = "distlog.trim.finished.enable"
# The queue that counts as a reader for those trims even while it does not exist.
REQUIRED_QUEUE = "distlog.trim.finished.queue"
# How many replicas Kafka's clients see.  Clients can neither list nor set this config, because
# their tools would remove a config that they did not ask for.
REPLICATION_FACTOR = "distlog.replication.factor"
# The shards for the new partitions of a topic: "all", or numbers with commas between them.
PLACEMENT = "distlog.shards"
# Makes a topic a mirror (kinds/mirroring.py).  The value is the source's CLUSTER_ID/TOPIC_ID.
MIRROR_SOURCE = "distlog.mirror.source"
# When a mirror topic was created or last caught up, in milliseconds since the Unix epoch.
MIRROR_SYNCED = "distlog.mirror.synced.ms"
# Since when `distlog mirror` has failed to copy something that has no mirror topic, such as a
# group.  The value is the time, a blank, and a text that names these things.
# It needs no cluster level, because only monitoring and `distlog mirror` read it.
MIRROR_BEHIND = "distlog.mirror.behind"
# When the topic was restored, or promoted.  Retention counts older records from this time.
MIRROR_PROMOTED = "distlog.mirror.promoted.ms"
LOCAL_RETENTION_SIZE = "local.retention.bytes"
LOCAL_RETENTION_AGE = "local.retention.ms"
TIMESTAMP_BEFORE = "message.timestamp.before.max.ms"
TIMESTAMP_AFTER = "message.timestamp.after.max.ms"
TIMESTAMP_DIFFERENCE = "message.timestamp.difference.max.ms"
TIMESTAMP_TYPE = "message.timestamp.type"
APPEND_TIME = "LogAppendTime"

# Names with their new values.  None removes a config.
ConfigChanges = tuple[tuple[str, str | None], ...]


class Compaction(NamedTuple):
    """When the cleaner compacts a topic.  The defaults are Kafka's."""

    # How long a tombstone stays after the pass that first kept it.
    delete_retention_ms: int = DAY_MS
    # A record is not compacted before `min_lag_ms`, and is due after `max_lag_ms`.
    min_lag_ms: int = 0
    max_lag_ms: int = LONG_MAX
    # A pass is due when this share of a partition's bytes is not compacted yet, or when the oldest
    # uncompacted record is `segment_ms` old.
    dirty_ratio: float = 0.5
    segment_ms: int = 7 * DAY_MS


class Tiering(NamedTuple):
    """How much of a tiered partition the nodes keep on their own disks.

    A negative value sets no limit beyond the retention.
    """

    local_size: int = -2
    local_age_ms: int = -2


class TimestampLimits(NamedTuple):
    """How far a producer's timestamp may be before and after the leader's time."""

    before_ms: int = LONG_MAX
    after_ms: int = 1000 * AHEAD_MAX_S


class MirrorBehind(NamedTuple):
    """The value of MIRROR_BEHIND."""

    since_ms: int
    missing: str

    @classmethod
    def parse(cls, text: str | None) -> MirrorBehind | None:
        since, _, missing = (text or "").partition(" ")
        return cls(int(since), missing) if since.isdecimal() else None

    def __str__(self) -> str:
        return f"{self.since_ms} {self.missing}"


@dataclass(frozen=True)
class TopicConfigs:
    """The configs that were set for one topic.  Immutable, so each typed view is computed once."""

    # Names and values, sorted by name.
    pairs: tuple[tuple[str, str], ...] = ()

    def get(self, name: str) -> str | None:
        return self._values.get(name)

    def changed(self, changes: Iterable[tuple[str, str | None]]) -> TopicConfigs:
        values = {**self._values, **dict(changes)}
        kept = [(name, value) for name, value in values.items() if value is not None]
        return TopicConfigs(tuple(sorted(kept)))

    @cached_property
    def cleanup_policy(self) -> tuple[str, ...]:
        """COMPACT, DELETE, both or neither."""
        text = self._values.get(CLEANUP_POLICY, DELETE)
        return tuple(text.split(",")) if text else ()

    @cached_property
    def compaction(self) -> Compaction:
        """The settings of compaction, even if the topic is not compacted."""
        defaults = Compaction()._asdict()
        return Compaction(
            **{key: self._number(name, defaults[key]) for key, name in COMPACTION_CONFIGS.items()}
        )

    @cached_property
    def tiering(self) -> Tiering | None:
        """The local retention limits; None unless remote storage is enabled."""
        if self._values.get(REMOTE_STORAGE) != "true":
            return None
        defaults = Tiering()
        return Tiering(
            self._number(LOCAL_RETENTION_SIZE, defaults.local_size),
            self._number(LOCAL_RETENTION_AGE, defaults.local_age_ms),
        )

    @cached_property
    def has_key_index(self) -> bool:
        return self._values.get(KEY_INDEX) == "true"

    @cached_property
    def key_partitioner(self) -> str:
        return self._values.get(KEY_PARTITIONER, ANY_PARTITIONER)

    @cached_property
    def replication_factor(self) -> int:
        """The number of replicas that a Kafka client has asked for; 0 if no client has asked."""
        return max(self._number(REPLICATION_FACTOR, 0), 0)

    @cached_property
    def mirror_source(self) -> str | None:
        return self._values.get(MIRROR_SOURCE)

    @cached_property
    def mirror_synced_ms(self) -> int | None:
        time_ms = self._number(MIRROR_SYNCED, -1)
        return time_ms if time_ms >= 0 else None

    @cached_property
    def mirror_behind(self) -> MirrorBehind | None:
        return MirrorBehind.parse(self._values.get(MIRROR_BEHIND))

    @cached_property
    def promoted_ms(self) -> int:
        """The value of MIRROR_PROMOTED; 0 if it is not set."""
        return self._number(MIRROR_PROMOTED, 0)

    @cached_property
    def has_append_time(self) -> bool:
        """Tell whether the leader's time replaces the times that producers give."""
        return self._values.get(TIMESTAMP_TYPE) == APPEND_TIME

    @cached_property
    def timestamp_limits(self) -> TimestampLimits:
        if self.has_append_time:
            return TimestampLimits(LONG_MAX, LONG_MAX)
        # The limit on the difference is the default for the limits in both directions.
        defaults = TimestampLimits()
        before_ms = self._number(TIMESTAMP_DIFFERENCE, defaults.before_ms)
        after_ms = self._number(TIMESTAMP_DIFFERENCE, defaults.after_ms)
        return TimestampLimits(
            self._number(TIMESTAMP_BEFORE, before_ms), self._number(TIMESTAMP_AFTER, after_ms)
        )

    @cached_property
    def encoded(self) -> bytes:
        return encode_configs(self.pairs)

    @cached_property
    def _values(self) -> dict[str, str]:
        return dict(self.pairs)

    def _number[Number: (int, float)](self, name: str, default: Number) -> Number:
        try:
            return type(default)(self._values.get(name, default))
        except ValueError:
            return default


NO_CONFIGS = TopicConfigs()


def configs_size(pairs: ConfigChanges) -> int:
    """Return the encoded size.  Unlike `encode_configs`, this takes texts of any length."""
    text_size = sum(len(name.encode()) + len((value or "").encode()) for name, value in pairs)
    return SIZE.size + 2 * SIZE.size * len(pairs) + text_size


def encode_configs(pairs: ConfigChanges) -> bytes:
    parts = [SIZE.pack(len(pairs))]
    for pair in pairs:
        for text in pair:
            data = (text or "").encode()
            parts += (SIZE.pack(REMOVED if text is None else len(data)), data)
    return b"".join(parts)


def decode_config_changes(data: bytes, position: int) -> tuple[ConfigChanges, int]:
    """Return the changes that begin at `position`, and the position after them.

    Raises struct.error or ValueError if the changes are malformed, or if there are none.
    """

    def texts(count: int) -> Iterator[str | None]:
        nonlocal position
        for _ in range(count):
            (size,) = SIZE.unpack_from(data, position)
            start = position + SIZE.size
            position = start + (0 if size == REMOVED else size)
            if position > len(data):
                raise ValueError("a config is truncated")
            yield None if size == REMOVED else data[start:position].decode()

    (count,) = SIZE.unpack_from(data, position)
    position += SIZE.size
    found = list(texts(2 * count))
    names = [name for name in found[::2] if name is not None]
    if not count or len(names) != count:
        raise ValueError("there is no config, or one has no name")
    return tuple(zip(names, found[1::2], strict=True)), position


def decode_configs(data: bytes, position: int) -> tuple[TopicConfigs, int]:
    """Like `decode_config_changes`, for the configs of a topic."""
    pairs, position = decode_config_changes(data, position)
    configs = NO_CONFIGS.changed(pairs)
    if configs.pairs != pairs:
        raise ValueError("the configs are not sorted, or one has no value")
    return configs, position

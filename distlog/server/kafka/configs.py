"""The settings of topics and nodes, by Kafka's names.

    CONFIGS     settings that distlog has, or that have a fixed value here
    IGNORED     settings for the insides of Kafka's brokers: the node accepts them, changes nothing, and does not show them

The node refuses any other name, since it is probably a typing error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from enum import IntEnum
from typing import Any, NamedTuple

from distlog.cluster.replica.status import SegmentLimits
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.error_codes import Code, TopicRefused
from distlog.state.settings import (
    STORE_SIZE_RANGE,
    ExplicitConfigs,
    SettingsChange,
    TopicConfiguration,
)

ONLY_TOPICS = "only topics and nodes have settings here"
# The source of a value.
TOPIC_SOURCE, DEFAULT_SOURCE = 1, 5
# Kafka's value for keeping everything, which is 0 in distlog.
KEEP_ALL_TEXT = "-1"
# Larger values keep everything, too: tools write 2^63 - 1.
RETENTION_MAX = 1 << 62
DEFAULT_LIMITS = SegmentLimits()


class ResourceType(IntEnum):
    """The types of resources with settings."""

    TOPIC = 2
    BROKER = 4
    CLIENT_METRICS = 16


class ConfigKind(IntEnum):
    """The type of a value, by Kafka's number."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    LIST = 7


class ClusterFacts(NamedTuple):
    """Facts that default values depend on."""

    # The largest batch that the nodes accept, and the largest that a topic may set, in bytes.
    batch_size_max: int
    topic_batch_size_max: int
    voter_count: int

    @property
    def majority(self) -> int:
        return self.voter_count // 2 + 1


def cluster_of(context: KafkaContext) -> ClusterFacts:
    """Return these facts as this node knows them."""
    members, limits = context.log.status(with_topics=False).members, context.limits
    voter_count = sum(member.is_voter for member in members)
    return ClusterFacts(limits.batch_size_max, limits.topic_batch_size_max, max(1, voter_count))


@dataclass(frozen=True, slots=True)
class Config:
    """One setting."""

    name: str
    kind: ConfigKind
    explicit: ExplicitConfigs
    documentation: str
    # Return its value in a configuration as text, and its default.
    value_of: Callable[[TopicConfiguration, ClusterFacts], str]
    # Returns the change for a text.  Raises ValueError with a text that continues the name.
    change_of: Callable[[str, ClusterFacts], SettingsChange]
    # The change back to the default.
    reset: SettingsChange


class ConfigEntry(NamedTuple):
    """One setting in a response."""

    name: str
    value: str
    default_value: str
    is_explicit: bool
    kind: ConfigKind
    documentation: str
    is_read_only: bool = False

    @property
    def source(self) -> int:
        """Where the value comes from, by Kafka's number."""
        return TOPIC_SOURCE if self.is_explicit else DEFAULT_SOURCE


# --- Values ---


def _number(text: str, allowed: range) -> int:
    if not text.removeprefix("-").isdecimal() or len(text) > 20:
        raise ValueError(f"is a number, not {text!r}")
    if int(text) not in allowed:
        raise ValueError(f"is a number from {allowed.start} to {allowed.stop - 1}, not {text}")
    return int(text)


def _retention(text: str) -> int:
    """Return the retention limit; 0: keep everything."""
    number = _number(text, range(-1, 1 << 63))
    # Kafka's 0 keeps nothing, and 1 is the nearest limit here.
    return 0 if number < 0 or number > RETENTION_MAX else max(number, 1)


def _retention_text(limit: int) -> str:
    return str(limit) if limit else KEEP_ALL_TEXT


def _only(value: str, why: str) -> Callable[[str, ClusterFacts], SettingsChange]:
    """Return a function that accepts a single value."""

    def change_of(text: str, cluster: ClusterFacts) -> SettingsChange:
        if text != value:
            raise ValueError(f"can only be {value}: {why}")
        return SettingsChange()

    return change_of


def _batch_size(text: str, cluster: ClusterFacts) -> SettingsChange:
    most = cluster.topic_batch_size_max
    try:
        return SettingsChange(record_size_max=_number(text, range(1, most + 1)))
    except ValueError as error:
        raise ValueError(f"{error}; nodes with a larger --record-size-max take more") from None


def _min_insync_replicas(text: str, cluster: ClusterFacts) -> SettingsChange:
    count = _number(text, range(1, 1 << 15))
    if count > cluster.majority:
        members = f"{cluster.majority} of {cluster.voter_count} members"
        raise ValueError(
            f"is at most {cluster.majority}: a record is acknowledged when {members} have it"
        )
    return SettingsChange(min_insync_replicas=count)


CONFIGS: Mapping[str, Config] = {
    config.name: config
    for config in (
        Config(
            "cleanup.policy",
            ConfigKind.LIST,
            ExplicitConfigs.CLEANUP_POLICY,
            "Old records are deleted; topics are not compacted.",
            lambda found, cluster: "delete",
            _only("delete", "distlog does not compact topics"),
            SettingsChange(),
        ),
        Config(
            "compression.type",
            ConfigKind.STRING,
            ExplicitConfigs.COMPRESSION_TYPE,
            "Records are stored as their producers have compressed them.",
            lambda found, cluster: "producer",
            _only("producer", "records are stored as their producers have compressed them"),
            SettingsChange(),
        ),
        Config(
            "max.message.bytes",
            ConfigKind.INT,
            ExplicitConfigs.MAX_MESSAGE_BYTES,
            "The largest batch that a producer may send, compressed as it is.",
            lambda found, cluster: str(found.settings.record_size_max or cluster.batch_size_max),
            _batch_size,
            SettingsChange(record_size_max=0),
        ),
        Config(
            "message.timestamp.type",
            ConfigKind.STRING,
            ExplicitConfigs.MESSAGE_TIMESTAMP_TYPE,
            "Records keep the time that their producers gave them.",
            lambda found, cluster: "CreateTime",
            _only("CreateTime", "records keep the time that their producers gave them"),
            SettingsChange(),
        ),
        Config(
            "min.insync.replicas",
            ConfigKind.INT,
            ExplicitConfigs.MIN_INSYNC_REPLICAS,
            "A record is acknowledged when a majority of the members has it, whatever this says.",
            lambda found, cluster: str(found.settings.min_insync_replicas or cluster.majority),
            _min_insync_replicas,
            SettingsChange(min_insync_replicas=0),
        ),
        Config(
            "retention.bytes",
            ConfigKind.LONG,
            ExplicitConfigs.RETENTION_BYTES,
            "Each partition keeps at least its newest records up to this size; -1: all.",
            lambda found, cluster: _retention_text(found.retention.size),
            lambda text, cluster: SettingsChange(retention_size=_retention(text)),
            SettingsChange(retention_size=0),
        ),
        Config(
            "retention.ms",
            ConfigKind.LONG,
            ExplicitConfigs.RETENTION_MS,
            "Records younger than this are kept, by the time at which the leader took them; -1: all.",
            lambda found, cluster: _retention_text(found.retention.age_ms),
            lambda text, cluster: SettingsChange(retention_age_ms=_retention(text)),
            SettingsChange(retention_age_ms=0),
        ),
        Config(
            "segment.bytes",
            ConfigKind.INT,
            ExplicitConfigs.SEGMENT_BYTES,
            "The size of one file of records; retention removes whole files.",
            lambda found, cluster: str(found.limits.store_size_max),
            lambda text, cluster: SettingsChange(segment_size_max=_number(text, STORE_SIZE_RANGE)),
            SettingsChange(segment_size_max=DEFAULT_LIMITS.store_size_max),
        ),
    )
}

# The names of these defaults in the settings of Kafka's brokers.
NODE_NAMES = {
    "compression.type": "compression.type",
    "log.cleanup.policy": "cleanup.policy",
    "log.message.timestamp.type": "message.timestamp.type",
    "log.retention.bytes": "retention.bytes",
    "log.retention.ms": "retention.ms",
    "log.segment.bytes": "segment.bytes",
    "message.max.bytes": "max.message.bytes",
    "min.insync.replicas": "min.insync.replicas",
}
# The longest time that a setting in minutes can show.
MINUTES_MAX = (1 << 31) - 1
# How Kafka's brokers write, index, move and compact their files, and convert old formats.
IGNORED = frozenset(
    (
        "compression.gzip.level",
        "compression.lz4.level",
        "compression.zstd.level",
        "delete.retention.ms",
        "errors.deadletterqueue.group.enable",
        "file.delete.delay.ms",
        "flush.messages",
        "flush.ms",
        "follower.replication.throttled.replicas",
        "index.interval.bytes",
        "leader.replication.throttled.replicas",
        "local.retention.bytes",
        "local.retention.ms",
        "max.compaction.lag.ms",
        "max.decompressed.message.bytes",
        "message.downconversion.enable",
        "message.format.version",
        "message.timestamp.after.max.ms",
        "message.timestamp.before.max.ms",
        "message.timestamp.difference.max.ms",
        "min.cleanable.dirty.ratio",
        "min.compaction.lag.ms",
        "preallocate",
        "remote.copy.lag.bytes",
        "remote.copy.lag.ms",
        "remote.log.copy.disable",
        "remote.log.delete.on.disable",
        "segment.index.bytes",
        "segment.jitter.ms",
        "segment.ms",
        "unclean.leader.election.enable",
    )
)
# With the value true, this one would promise something.
TIERED = "remote.storage.enable"


class ConfigOperation(IntEnum):
    """How a client changes a setting."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


class ConfigChange(NamedTuple):
    """The change of one setting.  operation: a `ConfigOperation`."""

    name: str
    operation: int
    value: str | None


def change_of(changes: Iterable[ConfigChange], cluster: ClusterFacts) -> SettingsChange:
    """Return the change of a topic that a client asks for.  Raises TopicRefused."""
    found, names = SettingsChange(), set()
    for change in changes:
        if change.name in names:
            problem = f"the request names {change.name} twice"
            raise TopicRefused(Code.INVALID_REQUEST, problem)
        names.add(change.name)
        found = joined(found, _change_of_one(change, cluster))
    return found


def _change_of_one(change: ConfigChange, cluster: ClusterFacts) -> SettingsChange:
    name, operation, value = change
    if name in IGNORED or (
        name == TIERED and (operation == ConfigOperation.DELETE or value == "false")
    ):
        return SettingsChange()
    config = CONFIGS.get(name)
    if config is None:
        known = ", ".join(CONFIGS)
        raise TopicRefused(Code.INVALID_CONFIG, f"{name} is not supported: {known} are")
    if operation == ConfigOperation.DELETE:
        return replace(config.reset, no_longer_explicit=config.explicit)
    if operation not in (ConfigOperation.SET, ConfigOperation.APPEND) or (
        operation == ConfigOperation.APPEND and config.kind != ConfigKind.LIST
    ):
        raise TopicRefused(Code.INVALID_CONFIG, f"{name} can only be set, or deleted")
    if value is None:
        raise TopicRefused(Code.INVALID_CONFIG, f"{name} needs a value")
    try:
        return replace(config.change_of(value, cluster), explicit=config.explicit)
    except ValueError as error:
        raise TopicRefused(Code.INVALID_CONFIG, f"{name} {error}") from None


def replacement_of(changes: Sequence[ConfigChange], cluster: ClusterFacts) -> SettingsChange:
    """Return the change that sets these settings, and all others to their defaults.  Raises TopicRefused."""
    named = {change.name for change in changes}
    others = [
        ConfigChange(name, ConfigOperation.DELETE, None) for name in CONFIGS if name not in named
    ]
    return change_of([*changes, *others], cluster)


def joined(first: SettingsChange, second: SettingsChange) -> SettingsChange:
    """Combine two changes of different settings."""
    values: dict[str, Any] = {}
    for field in fields(SettingsChange):
        one, other = getattr(first, field.name), getattr(second, field.name)
        is_mask = isinstance(one, ExplicitConfigs)
        values[field.name] = one | other if is_mask else other if one is None else one
    return SettingsChange(**values)


def topic_entries(configuration: TopicConfiguration, cluster: ClusterFacts) -> list[ConfigEntry]:
    """Return the settings of a topic."""
    entries = []
    for config in CONFIGS.values():
        value, default = (
            config.value_of(each, cluster) for each in (configuration, TopicConfiguration())
        )
        is_explicit = config.explicit in configuration.settings.explicit or value != default
        entry = ConfigEntry(
            config.name, value, default, is_explicit, config.kind, config.documentation
        )
        entries.append(entry)
    return entries


def node_entries(
    cluster: ClusterFacts, *, creates_topics: bool, offset_lifetime_ms: int
) -> list[ConfigEntry]:
    """Return the settings of a node that clients read, by the names of Kafka's brokers."""
    default = {entry.name: entry for entry in topic_entries(TopicConfiguration(), cluster)}
    found = [
        default[name]._replace(name=node_name, is_read_only=True)
        for node_name, name in NODE_NAMES.items()
    ]
    for name, value, kind, documentation in (
        (
            "auto.create.topics.enable",
            str(creates_topics).lower(),
            ConfigKind.BOOLEAN,
            "Whether topics are created when clients first ask for them.",
        ),
        (
            "default.replication.factor",
            str(cluster.voter_count),
            ConfigKind.INT,
            "Every member has a copy of every topic.",
        ),
        ("delete.topic.enable", "true", ConfigKind.BOOLEAN, "Whether topics can be deleted."),
        (
            "num.partitions",
            "1",
            ConfigKind.INT,
            "Partitions of a topic that is created without a number.",
        ),
        (
            "offsets.retention.minutes",
            str(min(-(-offset_lifetime_ms // 60_000) or MINUTES_MAX, MINUTES_MAX)),
            ConfigKind.INT,
            "How long a group without members keeps its offsets. `distlog group lifetime` changes it.",
        ),
    ):
        found.append(ConfigEntry(name, value, value, False, kind, documentation, is_read_only=True))
    return sorted(found)

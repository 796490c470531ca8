"""The settings of a topic by Kafka's names: the values that each accepts, and how it is stored.

    CONFIGS     every topic setting of Kafka 3.9 and 4.4, and distlog's own settings.  Apart from
                UNLISTED_CONFIGS, the node refuses any other name: it is probably a typing error
    change_of   names and texts -> `SettingsChange`
    value_of    `TopicConfiguration` -> text

Five settings are stored as numbers in `TopicConfiguration`.  The others are stored as text
(distlog/state/configs.py).  A number outside distlog's range is stored as text too: the nearest
valid number applies, but tools read back what they wrote.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from distlog.base.config_names import KEY_INDEX
from distlog.errors import InvalidRequest, causes
from distlog.state.configs import (
    ANY_PARTITIONER,
    APPEND_TIME,
    CLEANUP_POLICY,
    COMPACT,
    COMPACTION_CONFIGS,
    CONFIGS_SIZE_MAX,
    DELETE,
    GROWS_FOR_DEAD_LETTERS,
    KEY_PARTITIONER,
    LOCAL_RETENTION_AGE,
    LOCAL_RETENTION_SIZE,
    LONG_MAX,
    MIRROR_BEHIND,
    MIRROR_PROMOTED,
    MIRROR_SOURCE,
    MIRROR_SYNCED,
    PLACEMENT,
    REMOTE_STORAGE,
    REPLICATION_FACTOR,
    REQUIRED_QUEUE,
    TAKES_DEAD_LETTERS,
    TIMESTAMP_AFTER,
    TIMESTAMP_BEFORE,
    TIMESTAMP_DIFFERENCE,
    TIMESTAMP_TYPE,
    TRIMS_FINISHED,
    Compaction,
    TimestampLimits,
)
from distlog.state.settings import (
    NONE_EXPLICIT,
    RECORD_SIZE_RANGE,
    RETENTION_RANGE,
    STORE_SIZE_RANGE,
    VALUE_NAMES,
    ExplicitConfigs,
    SettingsChange,
    TopicConfiguration,
    TopicDefaults,
    TopicSettings,
)
from distlog.state.shards.placement_text import parse_placement

if TYPE_CHECKING:
    from distlog.cluster.replicated_log import ReplicatedLog

INT_MAX = (1 << 31) - 1
# Kafka's value for keeping everything, which is 0 in distlog.
KEEP_ALL_NUMBER = -1
# Errors repeat at most this many characters of a name or a value.
QUOTED_LENGTH_MAX = 100
# The cluster sets these configs, and no client sees them.
UNREPORTED = (REPLICATION_FACTOR, KEY_PARTITIONER)
NO_EFFECT = "Stored and reported, but without effect in distlog."


class ClusterFacts(NamedTuple):
    """Facts that default values depend on."""

    # The largest batch that the nodes accept unless a topic has its own limit, in bytes.
    batch_size_max: int
    voter_count: int
    defaults: TopicDefaults
    has_object_store: bool = False

    @property
    def majority(self) -> int:
        return self.voter_count // 2 + 1


def facts_of(log: ReplicatedLog, batch_size_max: int) -> ClusterFacts:
    """Return these facts as this node knows them."""
    members = log.status(with_topics=False).members
    voter_count = sum(1 for member in members if member.is_voter)
    return ClusterFacts(
        batch_size_max, max(1, voter_count), log.admin.topic_defaults, log.has_object_store
    )


class ConfigKind(IntEnum):
    """The type of a value, by Kafka's number."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class Syntax(NamedTuple):
    """The values of a setting."""

    kind: ConfigKind
    # Returns the text as Kafka reports it.
    # Raises ValueError, whose text follows the setting's name.
    parse: Callable[[str], str]


class StoredNumber(NamedTuple):
    """How a setting maps to a number of `TopicConfiguration`."""

    # The field of `SettingsChange`.
    field: str
    read: Callable[[TopicConfiguration], int]
    # Returns the number to store for Kafka's number.
    nearest: Callable[[int], int]
    # Returns Kafka's number for a stored 0.
    zero: Callable[[ClusterFacts], int] = lambda _cluster: KEEP_ALL_NUMBER


@dataclass(frozen=True, slots=True)
class Config:
    """One setting."""

    name: str
    syntax: Syntax
    # None if `number` provides the default, or if Kafka 4 lists no such setting.
    default: str | None
    documentation: str = NO_EFFECT
    # The flag that marks the setting as set.  Only the settings that level 3 knows have a flag.
    explicit: ExplicitConfigs = NONE_EXPLICIT
    number: StoredNumber | None = None


# --- Values ---


def _quoted(text: str) -> str:
    return repr(text[:QUOTED_LENGTH_MAX])


def _whole(kind: ConfigKind, lowest: int, highest: int, *, also: int | None = None) -> Syntax:
    def parse(text: str) -> str:
        if not re.fullmatch(r"[+-]?[0-9]{1,30}", text):
            raise ValueError(f"is a number, not {_quoted(text)}")
        if not lowest <= int(text) <= highest and int(text) != also:
            raise ValueError(f"is a number from {lowest} to {highest}, not {text}")
        return str(int(text))

    return Syntax(kind, parse)


def _int(lowest: int, highest: int = INT_MAX) -> Syntax:
    return _whole(ConfigKind.INT, lowest, highest)


def _long(lowest: int) -> Syntax:
    return _whole(ConfigKind.LONG, lowest, LONG_MAX)


def _ratio(text: str) -> str:
    is_number = re.fullmatch(r"\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?", text)
    if not is_number or float(text) > 1:
        raise ValueError(f"is a number from 0 to 1, not {_quoted(text)}")
    return str(float(text))


def _placement(text: str) -> str:
    try:
        parse_placement(text)
    except InvalidRequest as error:
        raise ValueError(f"{error.problem}, not {_quoted(text)}") from None
    return ",".join(list_items(text))


def _matching(kind: ConfigKind, pattern: str, wanted: str) -> Syntax:
    def parse(text: str) -> str:
        if kind == ConfigKind.BOOLEAN:
            text = text.lower()
        elif kind == ConfigKind.LIST:
            text = ",".join(list_items(text))
        if not re.fullmatch(pattern, text, re.ASCII):
            raise ValueError(f"{wanted}, not {_quoted(text)}")
        return text

    return Syntax(kind, parse)


def list_items(text: str) -> list[str]:
    """Return the items of a list setting, each once."""
    return list(dict.fromkeys(item.strip() for item in text.split(","))) if text.strip() else []


def _retention(number: int) -> int:
    # Kafka's 0 keeps nothing, and 1 is the nearest limit here.
    # Tools write 2^63 - 1 to keep everything.
    return max(number, 1) if number in RETENTION_RANGE else 0


def _clamped(lowest: int, allowed: range) -> Callable[[int], int]:
    return lambda number: min(max(number, lowest), allowed[-1])


BOOLEAN = _matching(ConfigKind.BOOLEAN, "true|false", "is true or false")
POLICY = _matching(
    ConfigKind.LIST,
    f"|({COMPACT}|{DELETE})(,({COMPACT}|{DELETE}))?",
    "is delete, compact, or compact,delete",
)
CODEC = _matching(
    ConfigKind.STRING,
    "producer|uncompressed|gzip|snappy|lz4|zstd",
    "is producer, uncompressed, gzip, snappy, lz4 or zstd",
)
TIME_SOURCE = _matching(
    ConfigKind.STRING, f"CreateTime|{APPEND_TIME}", f"is CreateTime or {APPEND_TIME}"
)
REPLICAS = _matching(ConfigKind.LIST, r"|\*|\d+:\d+(,\d+:\d+)*", "is * or PARTITION:NODE,...")
FORMAT = _matching(ConfigKind.STRING, r"[0-4](\.\d+)+(-IV\d)?", "is a version such as 3.0-IV1")
USUAL_COMPACTION = Compaction()
NO_LIMIT = str(LONG_MAX)

DOCUMENTED = (
    Config(
        CLEANUP_POLICY,
        POLICY,
        DELETE,
        "delete: the retention applies. compact: the last record of each key is kept.",
        ExplicitConfigs.CLEANUP_POLICY,
    ),
    Config(
        "compression.type",
        CODEC,
        "producer",
        "Records are stored as their producers have compressed them, whatever this says.",
        ExplicitConfigs.COMPRESSION_TYPE,
    ),
    Config(
        COMPACTION_CONFIGS["delete_retention_ms"],
        _long(0),
        str(USUAL_COMPACTION.delete_retention_ms),
        "How long a tombstone stays after it was first compacted.",
    ),
    Config(
        COMPACTION_CONFIGS["min_lag_ms"],
        _long(0),
        str(USUAL_COMPACTION.min_lag_ms),
        "Younger records are not compacted.",
    ),
    Config(
        COMPACTION_CONFIGS["max_lag_ms"],
        _long(1),
        str(USUAL_COMPACTION.max_lag_ms),
        "Compaction is due when a record has waited this long for it.",
    ),
    Config(
        COMPACTION_CONFIGS["dirty_ratio"],
        Syntax(ConfigKind.DOUBLE, _ratio),
        str(USUAL_COMPACTION.dirty_ratio),
        "Compaction is due when this share of a partition's bytes is not compacted yet.",
    ),
    Config(
        COMPACTION_CONFIGS["segment_ms"],
        _long(1),
        str(USUAL_COMPACTION.segment_ms),
        "Acts like max.compaction.lag.ms.",
    ),
    Config(
        LOCAL_RETENTION_SIZE,
        _long(-2),
        "-2",
        "With remote storage, the nodes keep the newest records of each partition up to this "
        "size; negative: no limit of its own.",
    ),
    Config(
        LOCAL_RETENTION_AGE,
        _long(-2),
        "-2",
        "With remote storage, the nodes keep records younger than this; negative: no limit of "
        "its own.",
    ),
    Config(TAKES_DEAD_LETTERS, BOOLEAN, "false", "Queues may write their dead letters here."),
    # The next five settings have no default, so they are listed only where they are set.
    # Tools can then copy the other topics to Kafka, which does not know these settings.
    Config(
        PLACEMENT,
        Syntax(ConfigKind.LIST, _placement),
        None,
        "The shards for the new partitions of the topic.",
    ),
    Config(
        GROWS_FOR_DEAD_LETTERS,
        BOOLEAN,
        None,
        "The cluster adds a partition on each shard that has a dead letter for the topic.",
    ),
    Config(KEY_INDEX, BOOLEAN, None, "Clients can read by key, and append if a key is unchanged."),
    Config(
        TRIMS_FINISHED,
        BOOLEAN,
        None,
        "Records are deleted once all queues and consumer groups of the topic have finished them.",
    ),
    Config(
        REQUIRED_QUEUE,
        _matching(ConfigKind.STRING, ".+", "is the name of a queue"),
        None,
        "No record counts as finished until this queue has finished it.",
    ),
    Config(REMOTE_STORAGE, BOOLEAN, "false", "Sealed segments are copied to the object store."),
    Config(
        "max.message.bytes",
        _int(0),
        None,
        "The largest batch that a producer may send, compressed as it is.",
        ExplicitConfigs.MAX_MESSAGE_BYTES,
        StoredNumber(
            "record_size_max",
            attrgetter("settings.record_size_max"),
            _clamped(1, RECORD_SIZE_RANGE),
            attrgetter("batch_size_max"),
        ),
    ),
    Config(
        TIMESTAMP_AFTER,
        _long(0),
        str(TimestampLimits().after_ms),
        "How far the timestamp of a record may be after the leader's time.",
    ),
    Config(
        TIMESTAMP_BEFORE,
        _long(0),
        str(TimestampLimits().before_ms),
        "How far the timestamp of a record may be before the leader's time.",
    ),
    Config(TIMESTAMP_DIFFERENCE, _long(0), None, "The default for both limits of timestamps."),
    Config(
        TIMESTAMP_TYPE,
        TIME_SOURCE,
        "CreateTime",
        "CreateTime: records keep their producer's time. LogAppendTime: they get the leader's.",
        ExplicitConfigs.MESSAGE_TIMESTAMP_TYPE,
    ),
    Config(
        "min.insync.replicas",
        _int(1),
        None,
        "A record is acknowledged when a majority of the members has it, whatever this says.",
        ExplicitConfigs.MIN_INSYNC_REPLICAS,
        StoredNumber(
            "min_insync_replicas",
            attrgetter("settings.min_insync_replicas"),
            int,
            attrgetter("majority"),
        ),
    ),
    Config(
        "retention.bytes",
        _long(-LONG_MAX - 1),
        None,
        "Each partition keeps at least its newest records up to this size; -1: all.",
        ExplicitConfigs.RETENTION_BYTES,
        StoredNumber("retention_size", attrgetter("retention.size"), _retention),
    ),
    Config(
        "retention.ms",
        _long(-1),
        None,
        "Records younger than this are kept, by the time at which the leader took them; -1: all.",
        ExplicitConfigs.RETENTION_MS,
        StoredNumber("retention_age_ms", attrgetter("retention.age_ms"), _retention),
    ),
    Config(
        "segment.bytes",
        _int(14),
        None,
        "The size of one file of records; retention removes whole files.",
        ExplicitConfigs.SEGMENT_BYTES,
        StoredNumber(
            "segment_size_max",
            attrgetter("limits.store_size_max"),
            _clamped(STORE_SIZE_RANGE.start, STORE_SIZE_RANGE),
        ),
    ),
)
# These settings say how Kafka's brokers write, index and move their files, and convert old formats.
WITHOUT_EFFECT = (
    Config("compression.gzip.level", _whole(ConfigKind.INT, 1, 9, also=-1), "-1"),
    Config("compression.lz4.level", _int(1, 17), "9"),
    Config("compression.zstd.level", _int(-131072, 22), "3"),
    Config("file.delete.delay.ms", _long(0), "60000"),
    Config("flush.messages", _long(1), NO_LIMIT),
    Config("flush.ms", _long(0), NO_LIMIT),
    Config("follower.replication.throttled.replicas", REPLICAS, ""),
    Config("index.interval.bytes", _int(0), "4096"),
    Config("internal.segment.bytes", _int(-INT_MAX - 1), None),
    Config("leader.replication.throttled.replicas", REPLICAS, ""),
    Config("max.decompressed.message.bytes", _int(1, INT_MAX - 8), str(INT_MAX - 8)),
    Config("message.downconversion.enable", BOOLEAN, None),
    Config("message.format.version", FORMAT, None),
    Config("preallocate", BOOLEAN, "false"),
    Config("remote.copy.lag.bytes", _long(-1), "-1"),
    Config("remote.copy.lag.ms", _long(-1), "0"),
    Config("remote.log.copy.disable", BOOLEAN, "false"),
    Config("remote.log.delete.on.disable", BOOLEAN, "false"),
    Config("segment.index.bytes", _int(4), "10485760"),
    Config("segment.jitter.ms", _long(0), "0"),
    Config("unclean.leader.election.enable", BOOLEAN, "false"),
)
CONFIGS: Mapping[str, Config] = {
    config.name: config for config in sorted(DOCUMENTED + WITHOUT_EFFECT, key=attrgetter("name"))
}
# Kafka's clients can neither list nor change these settings.  A tool such as Terraform would remove
# them, and so promote the topic.
MIRROR_CONFIGS: Mapping[str, Config] = {
    MIRROR_SOURCE: Config(
        MIRROR_SOURCE,
        _matching(ConfigKind.STRING, ".{1,255}", "has 1 to 255 characters"),
        None,
        "The topic is a read-only mirror of this source.",
    ),
    MIRROR_SYNCED: Config(MIRROR_SYNCED, _long(0), None, "When the mirror was last caught up."),
    MIRROR_BEHIND: Config(
        MIRROR_BEHIND,
        _matching(ConfigKind.STRING, "[0-9]{1,15} [ -~]{1,500}", "is a time and a short text"),
        None,
        "Since when the command has failed to copy the things that the text lists.",
    ),
    MIRROR_PROMOTED: Config(
        MIRROR_PROMOTED, _long(0), None, "Retention counts older records from this time."
    ),
}
UNLISTED_CONFIGS: Mapping[str, Config] = {
    **MIRROR_CONFIGS,
    KEY_PARTITIONER: Config(
        KEY_PARTITIONER,
        _matching(ConfigKind.STRING, ANY_PARTITIONER, f"can only be set to {ANY_PARTITIONER}"),
        None,
        "Kafka's clients may write a key of this compacted topic to any partition.",
    ),
}


def config_named(name: str) -> Config:
    """Return the setting with this name.  Raises InvalidRequest for an unknown name."""
    if name not in CONFIGS:
        # A list of all names would exceed the length of an error's text.
        problem = (
            "is not a setting of a topic, such as retention.ms, retention.bytes or cleanup.policy; "
            "docs/reference/topics.md#settings-of-a-topic lists them"
        )
        raise InvalidRequest(name[:QUOTED_LENGTH_MAX], problem, cause=causes.SETTING_UNKNOWN)
    return CONFIGS[name]


def value_of(config: Config, topic: TopicConfiguration, cluster: ClusterFacts) -> str | None:
    """Return the value of a setting; None if it is not set and has no default."""
    text = topic.settings.configs.get(config.name)
    if config.number is None:
        return config.default if text is None else text
    number = config.number.read(topic)
    # The text is outdated if a gRPC client has changed the number since.
    if text is not None and config.number.nearest(int(text)) == number:
        return text
    return str(number or config.number.zero(cluster))


def further_configs(settings: TopicSettings) -> dict[str, str]:
    """Return the settings that are set and have no number in `TopicConfiguration`."""
    pairs = [pair for pair in settings.configs.pairs if pair[0] not in UNREPORTED]
    return {name: text for name, text in pairs if name not in CONFIGS or not CONFIGS[name].number}


def change_of(
    values: Mapping[str, str | None], topic: TopicConfiguration, cluster: ClusterFacts
) -> SettingsChange:
    """Return the change that gives `topic` these values.

    The value None resets a setting.  Raises InvalidRequest, whose field is the setting.
    """
    numbers: dict[str, Any] = {}
    texts: dict[str, str | None] = {}
    stored = topic.settings.configs
    index = values.get(KEY_INDEX, stored.get(KEY_INDEX)) or ""
    if index.strip().lower() == "true":
        cluster = cluster._replace(defaults=cluster.defaults.with_key_index())
    explicit = NONE_EXPLICIT
    no_longer_explicit = NONE_EXPLICIT
    for name, value in values.items():
        config = UNLISTED_CONFIGS.get(name) or config_named(name)
        number, text = _stored_form(config, value, cluster)
        if config.number is not None:
            numbers[config.number.field] = number
        if text is not None or stored.get(name) is not None:
            texts[name] = text
        if value is None:
            no_longer_explicit |= config.explicit
        else:
            explicit |= config.explicit
    if MIRROR_SOURCE in values and values[MIRROR_SOURCE] is None:
        # A repeated promotion is a change too, so that it waits for the data shards again.
        texts |= dict.fromkeys((MIRROR_SOURCE, MIRROR_SYNCED, MIRROR_BEHIND))
    change = SettingsChange(
        **numbers,
        explicit=explicit,
        no_longer_explicit=no_longer_explicit,
        configs=tuple(texts.items()),
    )
    _check(change, topic, cluster)
    return change


def _stored_form(
    config: Config, value: str | None, cluster: ClusterFacts
) -> tuple[int | None, str | None]:
    """Return the number and the text to store for a value.  None means: store nothing."""
    if value is None:
        if config.number is None:
            return None, None
        return config.number.read(cluster.defaults.configuration), None
    try:
        if len(value) > CONFIGS_SIZE_MAX:
            raise ValueError(f"has more than {CONFIGS_SIZE_MAX} characters")
        text = config.syntax.parse(value.strip())
    except ValueError as error:
        raise InvalidRequest(config.name, str(error)) from None
    if config.number is None:
        if config.explicit and text == config.default:
            # The flag alone records that the default was set.
            return None, None
        return None, text
    number = config.number.nearest(int(text))
    if int(text) == (number or KEEP_ALL_NUMBER):
        # The number alone reads back as the value that was given.
        return number, None
    return number, text


def _check(change: SettingsChange, topic: TopicConfiguration, cluster: ClusterFacts) -> None:
    if (change.min_insync_replicas or 0) > cluster.majority:
        members = f"{cluster.majority} of {cluster.voter_count} members"
        problem = f"is at most {cluster.majority}: a record is acknowledged when {members} have it"
        raise InvalidRequest("min.insync.replicas", problem)
    if not change.configs:
        return
    if refused := change.check(topic.settings.configs):
        raise refused
    configs = topic.settings.configs.changed(change.configs)
    if (REMOTE_STORAGE, "true") in change.configs and not cluster.has_object_store:
        raise InvalidRequest(
            REMOTE_STORAGE,
            "can only be false, since there is no tiered storage: start the nodes with "
            "--object-store",
        )
    if configs.tiering is not None and COMPACT in configs.cleanup_policy:
        raise InvalidRequest(
            REMOTE_STORAGE, "must be false for a compacted topic, which stays on the nodes"
        )
    if configs.get(TRIMS_FINISHED) == "true" and COMPACT in configs.cleanup_policy:
        raise InvalidRequest(
            TRIMS_FINISHED, "must be false for a compacted topic, whose new readers need every key"
        )
    compaction = configs.compaction
    if compaction.min_lag_ms > compaction.max_lag_ms:
        problem = f"is above max.compaction.lag.ms, which is {compaction.max_lag_ms}"
        raise InvalidRequest(COMPACTION_CONFIGS["min_lag_ms"], problem)


def with_configs(
    change: SettingsChange,
    values: Mapping[str, str | None],
    topic: TopicConfiguration,
    cluster: ClusterFacts,
) -> SettingsChange:
    """Add settings by name to a change of numbers.

    Raises InvalidRequest, also if `change` and `values` contain the same setting.
    """
    named = change_of(values, topic, cluster)
    for name in values:
        number = CONFIGS[name].number if name in CONFIGS else None
        if number is not None and getattr(change, number.field) is not None:
            raise InvalidRequest(name, f"is the same setting as {number.field}: give only one")
    numbers: dict[str, Any] = {
        field: value
        for field, value in zip(VALUE_NAMES, change.values, strict=True)
        if value is not None
    }
    return replace(named, **numbers)

"""DescribeConfigs, AlterConfigs and IncrementalAlterConfigs: settings of topics and nodes, by Kafka's names.

    CONFIGS     settings that distlog has, or that have a fixed value here
    IGNORED     settings for the insides of Kafka's brokers: the node accepts them, changes nothing, and does not show them

The node refuses any other name, since it is probably a typing error.

Clients send changes to any node, and do not look for the leader after an error.  So a follower has the leader make the change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from enum import IntEnum
from typing import Any, NamedTuple

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.cluster.replica.status import SegmentLimits
from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirm
from distlog.server.common.gate import Access
from distlog.server.kafka import apis
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT8, INT16, INT32, NO_THROTTLE
from distlog.server.kafka.error_codes import Code
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.metadata import broker_ids, metadata_code_of
from distlog.server.kafka.pacing import paced
from distlog.server.kafka.permission import KafkaRefusal, cluster_refusal_of, refusal_of
from distlog.server.kafka.reading import (
    SET,
    AlterConfigs,
    AlteredResource,
    ConfigChange,
    ConfigResource,
    DescribeConfigs,
    DescribedResource,
)
from distlog.server.kafka.topic_changes import TopicChanges, TopicRefused, together
from distlog.state.settings import (
    NO_CHANGE,
    STORE_SIZE_RANGE,
    ExplicitConfigs,
    SettingsChange,
    TopicConfiguration,
)

# The source of a value.
SET_FOR_TOPIC, USUAL = 1, 5
# Kafka's value for keeping everything, which is 0 in distlog.
KEEP_ALL_TEXT = "-1"
# Larger values keep everything, too: tools write 2^63 - 1.
KEPT_MAX = 1 << 62
USUAL_LIMITS = SegmentLimits()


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


def cluster_of(log: ReplicatedLog, limits: KafkaLimits) -> ClusterFacts:
    """Return these facts as this node knows them."""
    members = log.status(with_topics=False).members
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
    """One setting in an answer."""

    name: str
    value: str
    # The default.
    usual_value: str
    is_explicit: bool
    kind: ConfigKind
    documentation: str
    is_read_only: bool = False

    @property
    def source(self) -> int:
        """Where the value comes from, by Kafka's number."""
        return SET_FOR_TOPIC if self.is_explicit else USUAL


# --- Values ---


def _number(text: str, allowed: range) -> int:
    if not text.removeprefix("-").isdecimal() or len(text) > 20:
        raise ValueError(f"is a number, not {text!r}")
    if int(text) not in allowed:
        raise ValueError(f"is a number from {allowed.start} to {allowed.stop - 1}, not {text}")
    return int(text)


def _kept(text: str) -> int:
    """Return the retention limit; 0: keep everything."""
    number = _number(text, range(-1, 1 << 63))
    if number == 0:
        raise ValueError(
            "cannot be 0, which would keep nothing: delete the records instead, or say -1 to keep everything"
        )
    return 0 if number < 0 or number > KEPT_MAX else number


def _kept_text(kept: int) -> str:
    return str(kept) if kept else KEEP_ALL_TEXT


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


def _copy_count(text: str, cluster: ClusterFacts) -> SettingsChange:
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
            _copy_count,
            SettingsChange(min_insync_replicas=0),
        ),
        Config(
            "retention.bytes",
            ConfigKind.LONG,
            ExplicitConfigs.RETENTION_BYTES,
            "Each partition keeps at least its newest records up to this size; -1: all.",
            lambda found, cluster: _kept_text(found.retention.size),
            lambda text, cluster: SettingsChange(retention_size=_kept(text)),
            SettingsChange(retention_size=0),
        ),
        Config(
            "retention.ms",
            ConfigKind.LONG,
            ExplicitConfigs.RETENTION_MS,
            "Records younger than this are kept, by the time at which the leader took them; -1: all.",
            lambda found, cluster: _kept_text(found.retention.age_ms),
            lambda text, cluster: SettingsChange(retention_age_ms=_kept(text)),
            SettingsChange(retention_age_ms=0),
        ),
        Config(
            "segment.bytes",
            ConfigKind.INT,
            ExplicitConfigs.SEGMENT_BYTES,
            "The size of one file of records; retention removes whole files.",
            lambda found, cluster: str(found.limits.store_size_max),
            lambda text, cluster: SettingsChange(segment_size_max=_number(text, STORE_SIZE_RANGE)),
            SettingsChange(segment_size_max=USUAL_LIMITS.store_size_max),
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

    SET = SET
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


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


def whole_change_of(changes: Sequence[ConfigChange], cluster: ClusterFacts) -> SettingsChange:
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
        value, usual = (
            config.value_of(each, cluster) for each in (configuration, TopicConfiguration())
        )
        is_explicit = config.explicit in configuration.settings.explicit or value != usual
        entry = ConfigEntry(
            config.name, value, usual, is_explicit, config.kind, config.documentation
        )
        entries.append(entry)
    return entries


def node_entries(
    cluster: ClusterFacts, *, creates_topics: bool, offset_lifetime_ms: int
) -> list[ConfigEntry]:
    """Return the settings of a node that clients read, by the names of Kafka's brokers."""
    usual = {entry.name: entry for entry in topic_entries(TopicConfiguration(), cluster)}
    found = [
        usual[name]._replace(name=node_name, is_read_only=True)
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


# --- Requests --------------------------------------------------------------------------------------

ONLY_TOPICS = "only topics and nodes have settings here"
NODES_ARE_FIXED = "a node has the settings that it was started with: see distlog serve --help"
TWICE = "the request names this topic twice"


class ConfigService:
    """Answers DescribeConfigs, AlterConfigs and IncrementalAlterConfigs."""

    def __init__(
        self, log: ReplicatedLog, node_id: str, limits: KafkaLimits, *, creates_topics: bool
    ) -> None:
        """creates_topics: whether this node creates topics when clients first ask for them."""
        self._log = log
        self._node_id = node_id
        self._limits = limits
        self._creates_topics = creates_topics
        self._changes = TopicChanges(log, limits)

    # --- Describing ---

    async def describe(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a DescribeConfigs."""
        body: DescribeConfigs = request.body
        cluster = cluster_of(self._log, self._limits)
        unproven = await self._unproven()
        encoding, access = request.encoding, request.caller.enter(request.api)
        parts = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
        parts.append(encoding.count(len(body.resources)))
        async for resource in paced(body.resources):
            found = unproven or self._described(request, resource, access, cluster)
            refusal, entries = (found, ()) if isinstance(found, KafkaRefusal) else (None, found)
            parts.append(_result(request, resource.kind, resource.name, refusal))
            parts.append(encoding.count(len(entries)))
            parts += [_entry(request, entry) for entry in entries]
            parts.append(encoding.end)
        return (b"".join((*parts, encoding.end)),)

    async def _unproven(self) -> KafkaRefusal | None:
        """Return why this node cannot answer; None: it knows every change that was acknowledged."""
        try:
            await confirm(self._log, self._limits.read_timeout_s)
        except DistlogError as error:
            return KafkaRefusal(metadata_code_of(error), str(error))
        return None

    def _described(
        self,
        request: Request,
        resource: DescribedResource,
        access: Access | None,
        cluster: ClusterFacts,
    ) -> KafkaRefusal | Sequence[ConfigEntry]:
        if resource.kind == ConfigResource.TOPIC:
            if refusal := refusal_of(resource.name, access):
                return refusal
            try:
                configuration = self._log.configuration(resource.name)
            except DistlogError as error:
                return KafkaRefusal(metadata_code_of(error), str(error))
            entries: KafkaRefusal | Sequence[ConfigEntry] = topic_entries(configuration, cluster)
        elif resource.kind == ConfigResource.BROKER:
            operation = Operation.DESCRIBE_CLUSTER
            if refusal := cluster_refusal_of(request.caller.enter(request.api, operation)):
                return refusal
            entries = self._node_entries(resource.name, cluster)
        else:
            return KafkaRefusal(Code.INVALID_REQUEST, ONLY_TOPICS)
        if resource.names is None or isinstance(entries, KafkaRefusal):
            return entries
        return [entry for entry in entries if entry.name in resource.names]

    def _node_entries(
        self, name: str, cluster: ClusterFacts
    ) -> KafkaRefusal | Sequence[ConfigEntry]:
        """Return the settings of this node; "" stands for the settings of all nodes together, of which there are none."""
        if not name:
            return ()
        own_id = broker_ids(each.node_id for each in self._log.nodes().members)[self._node_id]
        if name != str(own_id):
            return KafkaRefusal(
                Code.INVALID_REQUEST, f"this is node {own_id}: ask node {name} itself"
            )
        return node_entries(
            cluster,
            creates_topics=self._creates_topics,
            offset_lifetime_ms=self._log.groups.lifetime.get(),
        )

    # --- Changing ---

    async def alter(self, request: Request) -> Sequence[bytes]:
        """Return the answer to an AlterConfigs or an IncrementalAlterConfigs."""
        body: AlterConfigs = request.body
        encoding, cluster = request.encoding, cluster_of(self._log, self._limits)
        counts = Counter((resource.kind, resource.name) for resource in body.resources)

        async def alter(resource: AlteredResource) -> bytes:
            refusal = None
            if resource.kind != ConfigResource.TOPIC:
                is_node = resource.kind == ConfigResource.BROKER
                refusal = KafkaRefusal(
                    Code.INVALID_REQUEST, NODES_ARE_FIXED if is_node else ONLY_TOPICS
                )
            elif counts[resource.kind, resource.name] > 1:
                refusal = KafkaRefusal(Code.INVALID_REQUEST, TWICE)
            else:
                code, problem = await self._alter_topic(request, resource, cluster)
                refusal = KafkaRefusal(code, problem) if problem else None
            return _result(request, resource.kind, resource.name, refusal) + encoding.end

        rows = await together(alter, [(resource,) for resource in body.resources])
        head = INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE
        return (b"".join((*head, encoding.count(len(rows)), *rows, encoding.end)),)

    async def _alter_topic(
        self, request: Request, resource: AlteredResource, cluster: ClusterFacts
    ) -> tuple[int, str | None]:
        async def change() -> None:
            # Raises TopicNotFound before anything else.
            self._log.configuration(resource.name)
            is_intact = request.api.key == apis.ALTER_CONFIGS
            wanted = (whole_change_of if is_intact else change_of)(resource.changes, cluster)
            if not request.body.validate_only and wanted != NO_CHANGE:
                await self._log.change_settings_by_leader(resource.name, wanted)

        return await self._changes.carry_out(request, resource.name, change, at_any_node=True)


def _result(request: Request, kind: int, name: str, refusal: KafkaRefusal | None) -> bytes:
    """Return the first fields for a resource, which all three answers share."""
    encoding = request.encoding
    code, problem = refusal or (Code.NONE, None)
    texts = encoding.text_or_null(problem), INT8.pack(kind), encoding.text(name)
    return b"".join((INT16.pack(request.note(code)), *texts))


def _entry(request: Request, entry: ConfigEntry) -> bytes:
    """Return one setting for the answer to a DescribeConfigs."""
    body: DescribeConfigs = request.body
    encoding = request.encoding
    parts = [encoding.text(entry.name), encoding.text(entry.value)]
    # Nothing here is secret.
    parts += bytes((entry.is_read_only,)), INT8.pack(entry.source), b"\0"
    sources = [(entry.value, entry.source)] if entry.is_explicit else []
    sources.append((entry.usual_value, USUAL))
    sources = sources if body.has_synonyms else []
    parts.append(encoding.count(len(sources)))
    for value, source in sources:
        parts += encoding.text(entry.name), encoding.text(value), INT8.pack(source), encoding.end
    if request.version >= 3:
        text = entry.documentation if body.has_documentation else None
        parts += INT8.pack(entry.kind), encoding.text_or_null(text)
    return b"".join((*parts, encoding.end))

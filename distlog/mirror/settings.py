"""Translates the settings of the source's topic into those of its mirror topic.

No foreign value stops a topic.  A value that distlog lacks becomes its equivalent, or else the
value that deletes least.
"""

from collections.abc import Mapping
from typing import NamedTuple

from distlog.base.config_names import COMPACTION_LAG_MAX, KEY_INDEX
from distlog.errors import InvalidRequest
from distlog.server.common.limits import TOPIC_RECORD_SIZE_MAX
from distlog.server.common.topic_configs import CONFIGS, INT_MAX, NO_LIMIT, ClusterFacts, change_of
from distlog.state.configs import (
    CLEANUP_POLICY,
    COMPACT,
    GROWS_FOR_DEAD_LETTERS,
    LONG_MAX,
    TAKES_DEAD_LETTERS,
    TIMESTAMP_AFTER,
    TIMESTAMP_BEFORE,
    TIMESTAMP_DIFFERENCE,
    TIMESTAMP_TYPE,
    TRIMS_FINISHED,
)
from distlog.state.kinds.keys import key_index_conflict
from distlog.state.metadata.dead_letter_gaps import is_celerys
from distlog.state.settings import TopicDefaults

TOMBSTONE_RETENTION = "delete.retention.ms"
MIN_LAG = "min.compaction.lag.ms"
RECORD_SIZE = "max.message.bytes"
# The settings that a mirror topic takes from its source, each with the value that deletes and
# refuses least.  The other settings describe Kafka's files.
COPIED_CONFIGS = {
    CLEANUP_POLICY: "",
    TOMBSTONE_RETENTION: NO_LIMIT,
    GROWS_FOR_DEAD_LETTERS: "true",
    KEY_INDEX: "false",
    TAKES_DEAD_LETTERS: "true",
    COMPACTION_LAG_MAX: NO_LIMIT,
    RECORD_SIZE: str(INT_MAX),
    TIMESTAMP_AFTER: NO_LIMIT,
    TIMESTAMP_BEFORE: NO_LIMIT,
    TIMESTAMP_TYPE: "CreateTime",
    "min.cleanable.dirty.ratio": "1.0",
    MIN_LAG: NO_LIMIT,
    "retention.bytes": "-1",
    "retention.ms": "-1",
}
# The copied settings whose values are whole numbers.  A negative number means no limit.
LIMITS = [name for name in COPIED_CONFIGS if name.endswith((".ms", ".bytes"))]
EQUIVALENTS = {
    # Redpanda's words for keeping tombstones, and for keeping everything.
    (TOMBSTONE_RETENTION, "-1"): NO_LIMIT,
    (CLEANUP_POLICY, "none"): "",
}
# With these facts, only the topic's other settings can rule out a valid value.
ANY_CLUSTER = ClusterFacts(0, INT_MAX, TopicDefaults(), has_object_store=True)


class MirrorSettings(NamedTuple):
    """The settings of a mirror topic."""

    # The source's values that the topic follows, and the values of --set that it can have.
    followed: dict[str, str]
    own: dict[str, str]
    # A text for each value that was replaced without an equivalent, or left out.
    notes: list[str]


def copied_configs(topic: str, reported: Mapping[str, str]) -> dict[str, str]:
    """Return the values of COPIED_CONFIGS among all settings that the source reports."""
    found = {name: reported[name] for name in COPIED_CONFIGS if name in reported}
    # Before Kafka 3.6, one setting limits the times in both directions.
    if TIMESTAMP_DIFFERENCE in reported:
        for name in (TIMESTAMP_AFTER, TIMESTAMP_BEFORE):
            found.setdefault(name, reported[TIMESTAMP_DIFFERENCE])
    # The source lets this topic grow because of a setting that is not copied.
    if is_celerys(topic, reported.get(TRIMS_FINISHED)):
        found.setdefault(GROWS_FOR_DEAD_LETTERS, "true")
    return found


def settings_of(configs: Mapping[str, str], chosen: Mapping[str, str]) -> MirrorSettings:
    """Return the settings for a topic with these `copied_configs`, given those of --set."""
    followed = {}
    notes = []
    for name, value in configs.items():
        translated = _equivalent(name, value)
        followed[name] = COPIED_CONFIGS[name] if translated is None else translated
        if translated is None and name not in chosen:
            notes.append(f"{name}={value} has no equivalent here, so it is {followed[name]!r}")
    if int(followed.get(MIN_LAG, 0)) > int(followed.get(COMPACTION_LAG_MAX, LONG_MAX)):
        followed[COMPACTION_LAG_MAX] = followed[MIN_LAG]
        notes.append(f"{COMPACTION_LAG_MAX} is raised to {MIN_LAG}, which is {followed[MIN_LAG]}")
    if chosen.get(KEY_INDEX, "false").strip().lower() != "false":
        notes.append(f"--set {KEY_INDEX} is left out: only a source with that index checks keys")
        chosen = {name: value for name, value in chosen.items() if name != KEY_INDEX}
    own = dict(chosen)
    # A mistake in --set itself stays, so that the cluster refuses it.
    if chosen and _refusal(followed | own) and not _refusal(own):
        own = {name: value for name, value in chosen.items() if name == CLEANUP_POLICY}
        for name, value in chosen.items():
            if error := _refusal(followed | own | {name: value}):
                notes.append(f"--set {name}={value} is left out: {error.field} {error.problem}")
            else:
                own[name] = value
    followed = {name: value for name, value in followed.items() if name not in own}
    return MirrorSettings(followed, own, notes)


def _equivalent(name: str, value: str) -> str | None:
    value = value.strip().lower() if name == CLEANUP_POLICY else value.strip()
    try:
        return CONFIGS[name].syntax.parse(EQUIVALENTS.get((name, value), value))
    except ValueError:
        return None


def _refusal(values: Mapping[str, str]) -> InvalidRequest | None:
    topic = ANY_CLUSTER.defaults.configuration
    try:
        change = change_of(values, topic, ANY_CLUSTER)
    except InvalidRequest as error:
        return error
    return key_index_conflict(topic.settings.configs.changed(change.configs))


def is_compacted(configs: Mapping[str, str]) -> bool:
    """Tell whether the source compacts a topic with these settings."""
    return COMPACT in configs.get(CLEANUP_POLICY, "").lower()


def tombstone_retention_ms(configs: Mapping[str, str]) -> int:
    """Return how long the source surely keeps the tombstones of a topic with these settings."""
    if not is_compacted(configs):
        return LONG_MAX
    return int(_equivalent(TOMBSTONE_RETENTION, configs.get(TOMBSTONE_RETENTION, "")) or 0)


def lower_limits(
    configs: Mapping[str, str], own: Mapping[str, str], record_size_max: int
) -> list[str]:
    """Return a text for each limit that is lower here than at the source.

    Args:
        own: The topic's values that do not follow the source.
        record_size_max: The nodes' limit for records.
    """
    there = settings_of(configs, {}).followed
    found = []
    for name in filter(there.__contains__, LIMITS):
        limit = _limit(_equivalent(name, own.get(name, "")) or there[name])
        remedy = "--set lowers it"
        if name == RECORD_SIZE and limit > max(TOPIC_RECORD_SIZE_MAX, record_size_max):
            limit = max(TOPIC_RECORD_SIZE_MAX, record_size_max)
            remedy = "the nodes' --record-size-max raises it"
        if limit < _limit(there[name]):
            found.append(f"{name} is {limit} here, and {there[name]} at the source: {remedy}")
    return found


def _limit(text: str) -> int:
    return LONG_MAX if int(text) < 0 else int(text)

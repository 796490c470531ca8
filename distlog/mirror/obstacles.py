"""Decides whether a topic of the source can be copied to the target's topic of the same name."""

from collections.abc import Iterable

from distlog.base.display import duration_text
from distlog.client import TopicRange
from distlog.client.values import DEFAULT_TOPIC
from distlog.mirror.settings import tombstone_retention_ms
from distlog.mirror.values import (
    NO_TOPIC_ID,
    MirrorOptions,
    SourceTopic,
    SourceTopics,
    has_topic_id,
)
from distlog.state.configs import MIRROR_SOURCE, MIRROR_SYNCED

# A compacted topic may be behind for this long, however briefly the source keeps its tombstones.
BEHIND_MIN_MS = 3_600_000
COPY_AGAIN = (
    "delete the topic here to copy it again, or keep it with --failover --topics NAME if the "
    "source has lost records that you need"
)
LEAVE_OUT = "trim the source beyond that record, or leave the topic out with --topics; then restart"
NO_TOPICS = (
    "the source shows no selected topic: check --topics, and the permissions of the mirror's "
    "principal"
)
# After a failover this topic has the only copy of the new records, so never advise its deletion.
NO_MIRROR = (
    "it exists here, and is no mirror, so programs may be writing to it: after a failover, stop "
    "this command; otherwise leave the topic out with --topics"
)
NOT_SHOWN = (
    "the source no longer shows it: check the permissions of the mirror's principal, delete the "
    "topic here, or keep it with --failover --topics NAME if it was deleted by mistake: this may "
    "be the only copy"
)


def ends_of(topic: TopicRange) -> list[int]:
    return [int(each.high_watermark) for each in topic.partitions]


def is_unused_default(source: SourceTopic) -> bool:
    """Tell whether this is the topic that every distlog has, and it has no records."""
    return source.name == DEFAULT_TOPIC and source.starts == source.ends


def is_promoted(source: SourceTopic, here: TopicRange) -> bool:
    """Tell whether the target has an ordinary topic with the source's ends."""
    return MIRROR_SOURCE not in here.configs and ends_of(here) == source.ends


def orphans(source: SourceTopics, here: Iterable[TopicRange], options: MirrorOptions) -> list[str]:
    """Return the selected mirror topics of this source that the source does not list."""
    listed = source.topics.keys() | source.failures.keys()
    return [
        topic.name
        for topic in here
        if topic.configs.get(MIRROR_SOURCE, "").startswith(f"{source.cluster_id}/")
        if options.selects_topic(topic.name) and topic.name not in listed
    ]


def obstacle_of(source: SourceTopic, here: TopicRange, now_ms: int) -> str | None:
    """Return why the copy must not continue, with the remedy.

    `here` must be described before `source`.  Otherwise another mirror could append in between,
    and the target would seem to be ahead of the source.
    """
    if source.name == DEFAULT_TOPIC:
        return "every cluster has its own topic of this name: leave it out with --topics"
    if MIRROR_SOURCE not in here.configs:
        return NO_MIRROR
    if not _may_be_same(here.configs[MIRROR_SOURCE], source.source_id):
        return f"it mirrors another cluster, or a deleted topic of this name: {COPY_AGAIN}"
    ends = ends_of(here)
    for number, (ours, theirs) in enumerate(zip(ends, source.ends, strict=False)):
        if theirs < ours:
            problem = f"partition {number} ends at {theirs} there, and at {ours} here"
            return f"the source has lost records, for {problem}: {COPY_AGAIN}"
    if len(ends) > len(source.ends):
        return f"it has {len(ends)} partitions here, and {len(source.ends)} there: {COPY_AGAIN}"
    if ends != source.ends:
        behind_ms = now_ms - int(here.configs.get(MIRROR_SYNCED, 0))
        if behind_ms > max(tombstone_retention_ms(source.configs), BEHIND_MIN_MS):
            problem = f"it was last caught up {duration_text(behind_ms)} ago"
            return f"{problem}, so the source may have removed tombstones since: {COPY_AGAIN}"
    return None


def _may_be_same(source_id: str, other_id: str) -> bool:
    """Compare two source ids.  An upgrade of Kafka gives ids to the topics that had none."""
    if has_topic_id(source_id) and has_topic_id(other_id):
        return source_id == other_id
    # A topic's id has 22 characters, of which any can be a slash.
    return source_id[: -len(NO_TOPIC_ID)] == other_id[: -len(NO_TOPIC_ID)]

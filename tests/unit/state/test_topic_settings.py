"""Topic settings change atomically and survive restarts, and all nodes roll segments alike."""

from random import Random

import pytest

from distlog.errors import EntryUnknown, InvalidRequest, TopicNotFound
from distlog.state.commands import (
    AddPartitions,
    Command,
    CreateTopic,
    RaiseLevel,
    SetTopicSettings,
)
from distlog.state.configs import NO_CONFIGS, Compaction
from distlog.state.settings import (
    ALL_EXPLICIT,
    CHANGE_HEAD,
    NO_CHANGE,
    SETTINGS,
    ExplicitConfigs,
    SettingsChange,
    TopicConfiguration,
    TopicSettings,
    decode_settings,
    decode_settings_change,
)
from distlog.storage.retention import Retention
from distlog.storage.segment_files import SegmentLimits
from tests.support.entries import append
from tests.support.states import Replica

RECORD = bytes(3000)


def configuration_of(replica: Replica, name: str = "default") -> TopicConfiguration:
    return replica.partition(name).topic.configuration


def segment_count(replica: Replica) -> int:
    return len(replica.partition().log.describe())


def test_change_applies_to_all_partitions() -> None:
    replica = Replica()
    settings = TopicSettings(
        5000, 2, ExplicitConfigs.RETENTION_MS | ExplicitConfigs.MAX_MESSAGE_BYTES
    )
    replica.apply(CreateTopic("orders", SegmentLimits(4096, 16), Retention(7, 8), 2, settings))
    (topic_id,) = (topic.topic_id for topic in replica.machine.topics() if topic.name == "orders")
    change = SettingsChange(
        retention_age_ms=9,
        segment_size_max=1 << 20,
        record_size_max=0,
        explicit=ExplicitConfigs.SEGMENT_BYTES,
        no_longer_explicit=ExplicitConfigs.MAX_MESSAGE_BYTES,
    )
    replica.apply(SetTopicSettings(topic_id, change), AddPartitions(topic_id, 3))
    expected = TopicConfiguration(
        SegmentLimits(1 << 20, 16),
        Retention(7, 9),
        TopicSettings(0, 2, ExplicitConfigs.RETENTION_MS | ExplicitConfigs.SEGMENT_BYTES),
    )
    for name in ("orders", "orders:1", "orders:2"):
        assert configuration_of(replica, name) == expected


def test_settings_survive_checkpoint_and_restart() -> None:
    replica = Replica()
    # A real leader raises the level itself.
    replica.apply(RaiseLevel(3))
    replica.apply(SetTopicSettings(1, SettingsChange(record_size_max=5000, min_insync_replicas=2)))
    replica.checkpoint()
    replica.apply(
        SetTopicSettings(
            1, SettingsChange(min_insync_replicas=1, explicit=ExplicitConfigs.RETENTION_MS)
        )
    )
    expected = TopicSettings(5000, 1, ExplicitConfigs.RETENTION_MS)
    for restarted in (replica.after_kill(), replica.after_crash(Random(1))):
        assert configuration_of(restarted).settings == expected
        assert restarted.state() == replica.state()


def test_configs_survive_checkpoint_and_restart() -> None:
    replica = Replica()
    configs = NO_CONFIGS.changed({"cleanup.policy": "compact", "segment.ms": "5"}.items())
    replica.apply(RaiseLevel(4))
    replica.apply(CreateTopic("users", SegmentLimits(), settings=TopicSettings(configs=configs)))
    replica.checkpoint()
    change = SettingsChange(configs=(("segment.ms", None), ("min.cleanable.dirty.ratio", "0.1")))
    replica.apply(SetTopicSettings(replica.partition("users").partition_id, change))
    for restarted in (replica.after_kill(), replica.after_crash(Random(1))):
        settings = configuration_of(restarted, "users").settings
        assert (settings.compaction, settings.retention_deletes) == (
            Compaction(dirty_ratio=0.1),
            False,
        )
        assert restarted.state() == replica.state()


def test_configs_of_a_topic_are_bounded() -> None:
    first, second = (SettingsChange(configs=((name, "x" * 3000),)) for name in "ab")
    _, refused = Replica().apply(SetTopicSettings(1, first), SetTopicSettings(1, second))
    assert "exceed the limit of 4096" in str(refused)


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_new_segment_size_survives_restart(is_checkpointed: bool) -> None:
    replica = Replica()
    for _ in range(4):
        replica.apply(append(RECORD))
    assert segment_count(replica) == 1
    for size, expected in ((4096, 4), (1 << 20, 4)):
        replica.apply(SetTopicSettings(1, SettingsChange(segment_size_max=size)))
        if is_checkpointed:
            replica.checkpoint()
        # The current segment is already full, or has more room than before.
        for _ in range(3):
            replica.apply(append(RECORD))
        assert segment_count(replica) == expected
    for restarted in (replica.after_kill(), replica.after_crash(Random(1))):
        assert restarted.state() == replica.state()
        assert segment_count(restarted) == expected


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        (SetTopicSettings(1, NO_CHANGE), "the request changes nothing"),
        (SetTopicSettings(1, SettingsChange(segment_size_max=4095)), "segment_size_max"),
        (SetTopicSettings(1, SettingsChange(record_size_max=1 << 40)), "record_size_max"),
        (
            CreateTopic("orders", SegmentLimits(), settings=TopicSettings(1 << 40)),
            "record_size_max",
        ),
    ],
)
def test_invalid_settings_are_refused(command: Command, problem: str) -> None:
    (refused,) = Replica().apply(command)
    assert isinstance(refused, InvalidRequest)
    assert problem in str(refused)


def test_unknown_topic_has_no_settings() -> None:
    (refused,) = Replica().apply(SetTopicSettings(9, SettingsChange(retention_size=1)))
    assert isinstance(refused, TopicNotFound)


def test_flags_of_a_newer_version_are_refused() -> None:
    newer = ALL_EXPLICIT + 1
    with pytest.raises(EntryUnknown):
        decode_settings(SETTINGS.pack(0, 0, newer))
    for explicit, no_longer_explicit in ((newer, 0), (0, newer)):
        with pytest.raises(EntryUnknown):
            decode_settings_change(CHANGE_HEAD.pack(0, explicit, no_longer_explicit, 0))

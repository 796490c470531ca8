"""Each foreign value becomes its equivalent, or else the value that deletes least."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.mirror.settings import (
    ANY_CLUSTER,
    COPIED_CONFIGS,
    copied_configs,
    lower_limits,
    settings_of,
    tombstone_retention_ms,
)
from distlog.server.common.topic_configs import NO_LIMIT, change_of

VALUES = st.integers(-3, 3).map(str) | st.integers().map(str) | st.text(max_size=4)


@pytest.mark.parametrize(
    ("name", "value", "expected", "has_note"),
    [
        ("delete.retention.ms", "-1", NO_LIMIT, False),
        ("cleanup.policy", "Compact, Delete", "compact,delete", False),
        ("cleanup.policy", "none", "", False),
        ("cleanup.policy", "shred", "", True),
        ("retention.bytes", str((1 << 64) - 1), "-1", True),
        ("retention.ms", "-2", "-1", True),
        ("min.cleanable.dirty.ratio", "-1", "1.0", True),
        ("max.compaction.lag.ms", "0", NO_LIMIT, True),
    ],
)
def test_value_is_translated(name, value, expected, has_note):
    settings = settings_of({name: value}, {})
    assert (settings.followed, bool(settings.notes)) == ({name: expected}, has_note)


@given(st.dictionaries(st.sampled_from(sorted(COPIED_CONFIGS)), VALUES))
def test_any_values_can_be_stored(configs):
    followed = settings_of(configs, {}).followed
    assert followed.keys() == configs.keys()
    change_of(followed, ANY_CLUSTER.defaults.configuration, ANY_CLUSTER)
    assert tombstone_retention_ms(configs) >= 0
    assert lower_limits(configs, {}, 1 << 40) == []


def test_one_limit_of_old_kafka_holds_in_both_directions():
    found = copied_configs("t", {"message.timestamp.difference.max.ms": "5", "segment.ms": "1"})
    assert found == {"message.timestamp.after.max.ms": "5", "message.timestamp.before.max.ms": "5"}


def test_set_leaves_out_only_what_the_topic_cannot_have():
    source = {"cleanup.policy": "compact", "max.compaction.lag.ms": "9", "retention.ms": "1"}
    chosen = {"remote.storage.enable": "true", "min.compaction.lag.ms": "10", "retention.ms": "2"}
    followed, own, notes = settings_of(source, chosen)
    assert (followed | own, own) == (source | {"retention.ms": "2"}, {"retention.ms": "2"})
    assert len(notes) == 2


def test_mistake_in_set_is_not_hidden():
    assert settings_of({}, {"retention.sm": "1"}).own == {"retention.sm": "1"}

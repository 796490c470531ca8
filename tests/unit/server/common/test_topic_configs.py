"""Any text for a setting is either refused or kept faithfully.

A refusal names the setting.  An accepted text is stored and reported in a form that means the same.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.errors import InvalidRequest
from distlog.server.common.topic_configs import CONFIGS, ClusterFacts, change_of, value_of
from distlog.state.settings import TopicConfiguration, TopicDefaults, check_configuration

CLUSTER = ClusterFacts(1 << 20, 3, TopicDefaults())
PLAIN = TopicConfiguration()
WORDS = st.sampled_from(
    ["compact", "delete", "true", "0:1", "*", ",", " ", ".", "e", "-", "1", "0"]
)
TEXTS = st.one_of(
    st.text(max_size=8),
    st.integers(-(1 << 64), 1 << 64).map(str),
    st.lists(WORDS, max_size=4).map("".join),
)


@given(TEXTS)
def test_reported_value_sets_the_same(text: str) -> None:
    for name, config in CONFIGS.items():
        try:
            topic = change_of({name: text}, PLAIN, CLUSTER).applied_to(PLAIN)
        except InvalidRequest as error:
            if error.field != name:
                raise
            continue
        assert check_configuration(topic) is None
        reported = {name: value_of(config, topic, CLUSTER)}
        assert change_of(reported, PLAIN, CLUSTER).applied_to(PLAIN) == topic
        assert change_of({name: None}, topic, CLUSTER).applied_to(topic) == PLAIN


def test_reset_of_everything_needs_no_stored_text() -> None:
    """AlterConfigs does this, also below cluster level 4."""
    assert change_of(dict.fromkeys(CONFIGS), PLAIN, CLUSTER).configs == ()


def test_texts_of_a_topic_are_bounded() -> None:
    replicas = ",".join(f"{number}:1" for number in range(500))
    values = {f"{role}.replication.throttled.replicas": replicas for role in ("leader", "follower")}
    with pytest.raises(InvalidRequest, match="limit of 4096"):
        change_of(values, PLAIN, CLUSTER)


def test_unknown_name_points_to_the_manual() -> None:
    with pytest.raises(InvalidRequest, match=r"retention: is not a setting .*topics\.md"):
        change_of({"retention": "1"}, PLAIN, CLUSTER)

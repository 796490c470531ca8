"""The causes of errors, between this version and older ones."""

import pickle

import pytest

from distlog.api.status import error_from_status, status_of
from distlog.errors import InvalidRequest, UpgradeNeeded, causes

# Texts of released nodes.
OLDER_REFUSALS = {
    "partition_count: must be more than 3, which the topic has already": "partition_count_reached",
    "partition_count: a cluster has at most 10000 partitions across all topics": None,
    "client: upgrade it to distlog 0.5.0 or later: it knows no shards": "client_knows_no_shards",
    "client: upgrade it to distlog 0.3 or later: it cannot skip the gaps": None,
    "dead letters: dead must not be compacted": "dead_letter_topic_unsuitable",
    "timestamp_ms: a record is 7200 s ahead of the leader's clock": "record_time_refused",
    "a.b: is not a setting of a topic. These have an effect: retention.ms": "setting_unknown",
    "a.b: is not a setting of a topic, such as retention.ms": "setting_unknown",
    "method: n1 does not know RegisterSchema: upgrade it": "method_unknown",
}


def received(error):
    return error_from_status(status_of(error).details)


def test_refusals_of_older_nodes_get_causes():
    for text, cause in OLDER_REFUSALS.items():
        assert received(InvalidRequest(*text.split(": ", 1))).cause == cause, text


@pytest.mark.parametrize(
    ("nodes", "cause"),
    [
        ("n2 (not connected), n3 (not connected)", "members_not_connected"),
        ("n2 (older version), n3 (not connected)", None),
    ],
)
def test_absent_members_of_older_nodes_get_a_cause(nodes, cause):
    assert received(UpgradeNeeded("Queues", nodes)).cause == cause


def test_sent_cause_outranks_the_text():
    cause = causes.PARTITION_COUNT_EXCEEDED
    error = InvalidRequest("partition_count", "must be more than 3", cause=cause)
    assert received(error).cause == cause


def test_cause_keeps_the_released_forms():
    error = InvalidRequest("client", "a text", cause=causes.SHARD_REPLACED)
    assert error.args == ("client", "a text")
    assert repr(error) == "InvalidRequest(field='client', problem='a text')"
    assert pickle.loads(pickle.dumps(error)).cause == causes.SHARD_REPLACED

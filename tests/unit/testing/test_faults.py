"""Tests of other projects can cut off and wipe nodes, and read and write at one node."""

import subprocess
import sys

import pytest

from distlog import SyncClient
from distlog.cluster.replica.commit_notifier import AWAIT_TIMEOUT_S
from distlog.errors import InvalidRequest, NoLeader, NotLeader, TopicNotFound, Unreachable
from distlog.testing import cluster
from distlog.testing.cluster import COMMIT_WAIT_S

# The second test depends on the first, so they run in a session of their own.
PROJECT = """
from distlog import SyncClient

kept = {}

def test_leaves_faults(distlog_cluster):
    nodes = distlog_cluster
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"kept")
    kept.update(topic=nodes.topic, address=nodes.address)
    nodes.wipe("n1")
    nodes.kill("n2")
    nodes.pause("n3")
    nodes.isolate()

def test_finds_three_voters(distlog_cluster):
    nodes = distlog_cluster
    assert nodes.address == kept["address"]
    with SyncClient(nodes.address) as log:
        assert [member.is_voter for member in log.members()] == [True] * 3
    for name in nodes.names:
        assert [record.value for record in nodes.records(name, kept["topic"])] == [b"kept"]
"""


def values(nodes, name, topic=None):
    return [record.value for record in nodes.records(name, topic)]


def test_fault_lets_the_last_commit_pass():
    assert COMMIT_WAIT_S >= AWAIT_TIMEOUT_S


def test_records_of_a_dead_or_paused_node_fail(distlog_cluster):
    nodes = distlog_cluster
    nodes.kill("n1")
    nodes.pause("n2")
    assert nodes.topic.startswith("test_records"), "it was created before the test"
    with pytest.raises(Unreachable, match="n1 is down"):
        nodes.records("n1")
    with pytest.raises(Unreachable, match="n2 is paused"):
        nodes.records("n2")
    assert nodes.records("n3") == []
    nodes.resume()
    nodes.restart()


def test_records_cover_all_partitions_after_a_trim(distlog):
    topic = f"{distlog.topic}-3"
    with SyncClient(distlog.address_of("n1")) as log:
        log.create_topic(topic, partition_count=3)
        for partition, value in (2, b"trimmed"), (2, b"last"), (0, b"first"):
            log.produce(topic, value, partition=partition)
        log.trim_topic(topic, start_offset=1, partition=2)
    assert values(distlog, "n1", topic) == [b"first", b"last"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["n1", "n3"])
def test_isolation_cuts_both_directions_until_healed(distlog_cluster, name):
    nodes = distlog_cluster
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"before")
        assert values(nodes, name) == [b"before"]
        nodes.isolate(name)
        assert nodes.leader != name
        log.produce(nodes.topic, b"during")
        assert values(nodes, name) == [b"before"]
    nodes.heal(name)
    assert values(nodes, name) == [b"before", b"during"]


@pytest.mark.slow
def test_each_node_is_wiped_in_turn(distlog_cluster):
    nodes = distlog_cluster
    with SyncClient(nodes.address) as log:
        for name in nodes.names:
            nodes.wipe(name)
            log.produce(nodes.topic, name.encode())
            nodes.restart(name)
    nodes.restart(*nodes.names)
    for name in nodes.names:
        assert values(nodes, name) == [b"n1", b"n2", b"n3"]


@pytest.mark.slow
def test_wiped_node_needs_a_majority(distlog_cluster):
    nodes = distlog_cluster
    nodes.wipe("n1")
    with pytest.raises(InvalidRequest, match="no majority would keep its files"):
        nodes.wipe("n2")
    nodes.kill("n2")
    with pytest.raises(InvalidRequest, match="n1 needs a majority"):
        nodes.restart("n1")
    nodes.restart()


@pytest.mark.slow
def test_records_wait_for_a_node_that_restarted_alone(distlog_cluster):
    nodes = distlog_cluster
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"tea")
    assert values(nodes, "n1") == [b"tea"]
    nodes.kill()
    nodes.restart("n1")
    assert values(nodes, "n1") in ([], [b"tea"])
    assert [record.value for record in nodes.journal("n1")] == [b"tea"]
    with pytest.raises(NoLeader):
        nodes.produce_once("n1", b"alone")
    nodes.restart()


@pytest.mark.slow
async def test_single_attempt_follows_no_redirect(distlog_cluster):
    nodes = distlog_cluster
    nodes.kill("n1")
    with pytest.raises(Unreachable, match="n1 is down"):
        nodes.produce_once("n1", b"down")
    nodes.restart("n1")
    follower = "n3" if nodes.leader == "n1" else "n1"
    with pytest.raises((NotLeader, NoLeader)):
        nodes.produce_once(follower, b"refused")
    assert [nodes.journal(name) for name in nodes.names] == [[], [], []]


def test_single_attempt_returns_the_offset(distlog):
    assert [distlog.produce_once("n1", b"tea", key=b"k") for _ in range(2)] == [0, 1]
    assert distlog.journal("n1") == [(b"tea", b"k", ())] * 2
    with pytest.raises(TopicNotFound):
        distlog.produce_once("n1", b"tea", topic="misspelt")
    with pytest.raises(TopicNotFound):
        distlog.journal("n1", "misspelt")


@pytest.mark.slow
def test_healed_node_joins_the_largest_group(distlog_cluster):
    nodes = distlog_cluster
    nodes.split(["n1"], ["n2"])
    nodes.heal("n2")
    assert nodes.leader != "n1"
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"tea")
    assert [values(nodes, name) for name in nodes.names] == [[], [b"tea"], [b"tea"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("groups", "problem"),
    [
        ([], "at least two groups"),
        ([["n1", "n2", "n3"]], "at least two groups"),
        ([["n1"], ["n1", "n2"]], "only one group"),
        ([["n4"]], "'n4' is not one of"),
        (["n1", "n2"], "a list of names"),
    ],
)
def test_wrong_split_is_refused(distlog_cluster, groups, problem):
    with pytest.raises((InvalidRequest, TypeError), match=problem):
        distlog_cluster.split(*groups)


def test_single_node_cannot_be_isolated(distlog):
    with pytest.raises(InvalidRequest, match="several nodes"):
        distlog.isolate()


@pytest.mark.slow
def test_faults_work_on_a_data_shard():
    with cluster(shards=2, default_shards="1") as nodes, SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"before")
        nodes.wipe("s1n2")
        nodes.restart()
        assert values(nodes, "s1n2") == [b"before"]
        nodes.isolate("s1n2")
        log.produce(nodes.topic, b"during")
        assert values(nodes, "s1n1") == [b"before", b"during"]
        assert values(nodes, "s1n2") == [b"before"]
        assert values(nodes, "n1") == []
        assert [len(nodes.journal(name)) for name in ("n1", "s1n1", "s1n2")] == [0, 2, 1]


@pytest.mark.slow
def test_next_test_finds_a_whole_cluster(tmp_path):
    (tmp_path / "test_project.py").write_text(PROJECT)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:schemathesis"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "2 passed" in done.stdout, done.stdout

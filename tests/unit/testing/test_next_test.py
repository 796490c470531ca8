"""A test of another project harms no later test, and its failure shows the logs of the nodes."""

import ast
import gc
import re
import subprocess
import sys

import pytest

from distlog import SyncClient
from distlog.testing import node
from distlog.testing.source_code import names_topic
from distlog.testing.supervisor import Supervisor

# Each test first checks what the one before it has left.
PROJECT = """
import signal, pytest, distlog.testing
from distlog import SyncClient
from distlog.testing.supervisor import Supervisor

kept = {}

def time_out(*_):
    pytest.fail("Timeout")

def topics(nodes):
    with SyncClient(nodes.address) as log:
        return {each.name for each in log.list_topics()}

def name_of_topic(nodes):
    return nodes.topic

@pytest.fixture
def nodes(distlog_cluster):
    with SyncClient(distlog_cluster.address) as log:
        if not kept:
            log.produce("default", b"kept")
        assert kept.setdefault("address", distlog_cluster.address) == distlog_cluster.address
        voters = sorted(each.node_id for each in log.members() if each.is_voter)
        assert voters == ["n1", "n2", "n3"]
    for name in voters:
        assert [each.value for each in distlog_cluster.records(name, "default")] == [b"kept"]
    return distlog_cluster

def test_times_out_in_the_first_start(request, monkeypatch):
    monkeypatch.setattr(Supervisor, "wait_until_ready", time_out)
    request.getfixturevalue("distlog_cluster")

def test_times_out_without_a_leader(nodes):
    nodes.isolate()
    nodes.kill("n1")
    signal.signal(signal.SIGALRM, time_out)
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    nodes.leader

def test_times_out_while_a_node_joins(nodes, monkeypatch):
    nodes.wipe("n2")
    monkeypatch.setattr(Supervisor, "wait_until_ready", lambda _, nodes: nodes and time_out())
    nodes.restart()

def test_changes_the_members(nodes):
    with SyncClient(nodes.address) as log:
        log.set_target(1)
        log.leave(nodes.address_of("n1"))
        log.remove_member("n2")
    nodes.kill("n1", "n2")
    assert name_of_topic(nodes) in topics(nodes), "n3 alone is the majority"

def test_fault_adds_no_topic(nodes):
    before = topics(nodes)
    nodes.kill("n1", "n2")
    name = name_of_topic(nodes)
    nodes.restart("n1")
    assert name not in before
    assert topics(nodes) == before | {name}

def test_named_topic_exists_at_the_start(nodes):
    before = topics(nodes)
    assert nodes.topic in before

def test_destroys_the_majority(nodes):
    with SyncClient(nodes.address) as log:
        log.remove_member("n3")
    nodes.wipe("n2")

def test_finds_empty_nodes(distlog_cluster):
    assert distlog_cluster.address == kept["address"]
    assert topics(distlog_cluster) == {"default"}
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_only_the_interrupted_tests_fail(tmp_path):
    (tmp_path / "test_project.py").write_text(PROJECT)
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "no:schemathesis"]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    assert "3 failed, 5 passed, 1 warning in" in printed, printed
    assert len(re.findall(r"^FAILED \S+test_times_out", printed, re.M)) == 3, printed
    assert "so the nodes have started empty" in printed
    for name, state in ("n1", "down"), ("n2", "cut off"), ("n3", "cut off"):
        assert re.search(rf"--- {name} \({state}\) ---\n\d+-.* distlog\.", printed), printed


@pytest.mark.slow
def test_failed_block_shows_the_log(capsys):
    with pytest.raises(ZeroDivisionError), node():
        _ = 1 / 0
    assert re.match(r"--- n1 \(running\) ---\n.*starting version=", capsys.readouterr().err, re.S)


@pytest.mark.slow
def test_closed_nodes_hide_no_error():
    def fail_after_close():
        with node() as started:
            started.close()
            raise KeyError

    with pytest.raises(KeyError):
        fail_after_close()


def test_repair_keeps_a_target_for_all_nodes(distlog_cluster):
    with SyncClient(distlog_cluster.address) as log:
        log.set_target(3)
        distlog_cluster.repair()
        target = log.node_status(distlog_cluster.address_of(distlog_cluster.leader)).target
        log.set_target(0)
    assert target == 3


def test_unread_responses_are_skipped(distlog, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Supervisor, "_answer_to", interrupt)
        for call in (lambda: distlog.leader, distlog.kill):
            with pytest.raises(KeyboardInterrupt):
                call()
    distlog.repair()
    assert distlog.leader == "n1"
    with SyncClient(distlog.address) as log:
        assert log.produce(distlog.topic, b"tea") == 0


def test_topic_precedes_the_outage_that_first_uses_it(distlog):
    distlog.renew_topic("unused")
    distlog.kill()
    name = distlog.topic
    assert distlog._on_disk("n1", name) == [], "a write that waits for the restart needs it"
    distlog.restart()
    with SyncClient(distlog.address) as log:
        assert log.produce(name, b"tea") == 0


@pytest.mark.parametrize("is_next_test", [False, True])
def test_outage_leaves_no_unused_topic(distlog, is_next_test):
    distlog.renew_topic("unused")
    with SyncClient(distlog.address) as log:
        before = {each.name for each in log.list_topics()}
        distlog.pause()
        if is_next_test:
            distlog.renew_topic("next")
        distlog.resume()
        assert {each.name for each in log.list_topics()} == before
        assert log.produce(distlog.topic, b"tea") == 0


def test_only_the_attribute_names_the_topic():
    def reads(nodes):
        return [nodes.topic for _ in range(2)]

    def writes_once(nodes):
        nodes.produce_once("n1", b"")

    def means_others(log, message):
        return [topic.name for topic in log.list_topics()], message.topic(), log.read(topic="a")

    def renames(distlog_cluster):
        nodes = distlog_cluster
        return nodes.topic

    def means_records(log):
        return [record.topic for record in log.consume("orders")]

    tests = (reads, writes_once, renames, means_others, means_records, None)
    assert [names_topic(each) for each in tests] == [True, True, True, False, False, False]


def test_garbage_that_logs_a_traceback_fails_no_test():
    def reads(nodes):
        return nodes.topic

    def parse_like_a_traceback(*_):
        ast.parse("sys.exit(0)")

    thresholds = gc.get_threshold()
    gc.callbacks.append(parse_like_a_traceback)
    gc.set_threshold(1, 1_000_000, 1_000_000)
    try:
        assert names_topic(reads)
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(parse_like_a_traceback)
    assert gc.isenabled()

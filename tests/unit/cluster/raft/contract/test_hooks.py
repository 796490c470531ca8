"""Every hook that pysyncobj_adapter.py uses is in the installed library, and works as expected."""

import ast
import inspect
import re
from pathlib import Path
from random import Random
from typing import Any

import pysyncobj.syncobj as library
import pytest
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.config import FAIL_REASON
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from distlog.cluster.raft.pysyncobj_adapter import ROLES
from tests.support.paths import ROOT
from tests.unit.cluster.raft.contract.bare_library import Cluster, KeptJournal, Voter, bare_cluster

LIBRARY = ROOT / "distlog" / "cluster" / "raft" / "pysyncobj_adapter.py"
# The type byte of a command that the library passes on unchanged.
OPAQUE = b"\x64"
# The type byte of the library's own no-op.
NO_OP = b"\x01"


def led_by_a(cluster: Cluster) -> None:
    assert cluster.elect("a", *cluster.names[1:])
    cluster.settle("a", *cluster.names[1:])


def private_names(*owners: str, inherited_by: str = "") -> set[str]:
    """Return the private attributes that the adapter uses on variables named in `owners`.

    For the adapter's class `inherited_by`, include the names that it defines, and those that it
    reads from `self` without setting them.
    """
    tree = ast.parse(LIBRARY.read_text("utf-8"))
    found = set[str]()
    own = set[str]()
    for node in attributes(tree):
        if ast.unparse(node.value) in owners:
            found.add(node.attr)
    for each in tree.body:
        if isinstance(each, ast.ClassDef) and each.name == inherited_by:
            found |= {node.name for node in each.body if isinstance(node, ast.FunctionDef)}
            assigned = [node for node in each.body if isinstance(node, ast.Assign)]
            found |= {ast.unparse(node.targets[0]) for node in assigned}
            for node in attributes(each):
                if ast.unparse(node.value) == "self":
                    is_own = isinstance(node.ctx, ast.Store) and "_SyncObj__" not in node.attr
                    (own if is_own else found).add(node.attr)
    return {name for name in found - own if name.startswith("_") and not name.startswith("__")}


def attributes(tree: ast.AST) -> list[ast.Attribute]:
    return [node for node in ast.walk(tree) if isinstance(node, ast.Attribute)]


def test_every_private_name_exists() -> None:
    with bare_cluster("ab") as cluster:
        used = private_names("self._syncobj", "syncobj", "SyncObj", inherited_by="_SyncObj")
        assert used >= {"_SyncObj__doApplyCommand", "_SyncObj__raftMatchIndex", "_onTick"}
        assert [name for name in sorted(used) if not hasattr(cluster["a"], name)] == []
        used = private_names("self._transport")
        assert used == {"_onMessageReceived", "_onNodeConnected", "_onNodeDisconnected"}
        assert [name for name in sorted(used) if not hasattr(cluster["a"].transport, name)] == []


def test_every_private_name_has_a_contract_test() -> None:
    tests = "".join(path.read_text("utf-8") for path in Path(__file__).parent.glob("test_*.py"))
    used = private_names(
        "self._syncobj", "syncobj", "SyncObj", "self._transport", inherited_by="_SyncObj"
    )
    assert [name for name in sorted(used) if not re.search(rf"\.{name}\b", tests)] == []


def test_state_is_read_from_these_names() -> None:
    with bare_cluster("ab") as cluster:
        led_by_a(cluster)
        for name, role in (("a", "leader"), ("b", "follower")):
            voter = cluster[name]
            assert ROLES[voter._SyncObj__raftState] == role
            assert voter._SyncObj__raftLeader == Node("a")
            assert (voter._SyncObj__raftCurrentTerm, voter._SyncObj__raftCommitIndex) == (1, 2)


@pytest.mark.parametrize(
    ("function", "parameters"),
    [
        (
            SyncObj.__init__,
            "self selfNode otherNodes conf consumers nodeClass transport transportClass",
        ),
        (SyncObj._SyncObj__getEntries, "self fromIDx count maxSizeBytes"),
        (SyncObj._SyncObj__getCurrentLogIndex, "self"),
        (SyncObj._SyncObj__getCurrentLogTerm, "self"),
        (SyncObj._SyncObj__deleteEntriesFrom, "self fromIDx"),
        (SyncObj._SyncObj__sendAppendEntries, "self"),
        (SyncObj._SyncObj__applyLogEntries, "self"),
        (SyncObj._SyncObj__tryLogCompaction, "self"),
        (SyncObj._checkCommandsToApply, "self"),
        (SyncObj._applyCommand, "self command callback commandType"),
        (SyncObj._SyncObj__doApplyCommand, "self command"),
        (SyncObj._onTick, "self timeToWait"),
        (Transport._onMessageReceived, "self node message"),
        (Transport._onNodeConnected, "self node"),
        (Transport._onNodeDisconnected, "self node"),
        (SyncObj._SyncObj__doChangeCluster, "self request reverse"),
        (Transport.send, "self node message"),
        (Transport.__init__, "self syncObj selfNode otherNodes"),
    ],
    ids=lambda value: getattr(value, "__qualname__", ""),
)
def test_hook_signatures_are_unchanged(function: Any, parameters: str) -> None:
    assert list(inspect.signature(function).parameters) == parameters.split()


def test_result_and_state_constants_are_unchanged() -> None:
    assert (FAIL_REASON.SUCCESS, FAIL_REASON.NOT_LEADER) == (0, 4)
    states = {name: getattr(library._RAFT_STATE, name.upper()) for name in ROLES}
    assert states == {name: place for place, name in enumerate(ROLES)}
    with bare_cluster("ab") as cluster:
        assert cluster["a"].getStatus()["state"] == 0
        cluster.elect("a")
        assert cluster["a"].getStatus()["state"] == 1
        cluster.exchange("a", "b")
        assert cluster["a"].getStatus()["state"] == 2


# --- Time, randomness and ticks -------------------------------------------------------------------


def test_clock_and_random_are_read_at_every_use() -> None:
    with bare_cluster("ab") as cluster:
        led_by_a(cluster)
        cluster["b"].doTick(0)
        asked: list[str] = []

        class Chance(Random):
            def random(self) -> float:
                asked.append("chance")
                return 0.5

        library.monotonicTime = lambda: asked.append("time") or cluster.now
        library.random = Chance()
        cluster["b"].doTick(0)
        cluster.tick("a")
        cluster.deliver("a", "b")
        assert {"time", "chance"} == set(asked)


def test_tick_polls_once_and_never_blocks() -> None:
    with bare_cluster("ab") as cluster:
        waits: list[float] = []

        class Poller:
            def poll(self, timeout: float) -> None:
                waits.append(timeout)

        cluster["a"]._poller = Poller()
        cluster["a"].doTick(0)
        assert waits == [0]


def test_voter_campaigns_on_timeout_or_request() -> None:
    with bare_cluster("ab") as cluster:
        for _ in range(1000):
            cluster.tick("a")
        assert cluster["a"].raftCurrentTerm == 0
        # The library reports that it knows no leader.
        assert cluster["a"]._getLeader() is None
        cluster["a"].transport.receive(None, {"type": "timeout_now", "term": 0})
        cluster.tick("a")
        assert cluster["a"].raftCurrentTerm == 1


def test_an_election_waits_for_a_connection() -> None:
    """So `Elections` starts none without a connection: it would run unexpectedly, much later."""
    with bare_cluster("ab") as cluster:
        cluster["a"].transport.dropNode(Node("b"))
        cluster["a"].transport.receive(None, {"type": "timeout_now", "term": 0})
        cluster.tick("a")
        assert cluster["a"].raftCurrentTerm == 0
        cluster["a"].transport.addNode(Node("b"))
        cluster.tick("a")
        assert cluster["a"].raftCurrentTerm == 1


# --- Messages ------------------------------------------------------------------------------------


def test_message_shapes_match_translation() -> None:
    with bare_cluster("ab") as cluster:
        cluster.elect("a")
        (request,) = cluster.deliver("a", "b")
        assert request == {
            "type": "request_vote",
            "term": 1,
            "last_log_index": 1,
            "last_log_term": 0,
        }
        (vote,) = cluster.deliver("b", "a")
        assert vote == {"type": "response_vote", "term": 1}
        (append,) = cluster.deliver("a", "b")
        assert append == {
            "type": "append_entries",
            "term": 1,
            "commit_index": 1,
            "prevLogIdx": 1,
            "prevLogTerm": 0,
            "entries": [(NO_OP, 2, 1)],
        }
        (reply,) = cluster.deliver("b", "a")
        assert reply == {
            "type": "next_node_idx",
            "next_node_idx": 3,
            "reset": False,
            "success": True,
        }


def test_hopeless_vote_request_only_raises_term() -> None:
    with bare_cluster("ab") as cluster:
        led_by_a(cluster)
        hopeless = {"type": "request_vote", "term": 9, "last_log_index": -1, "last_log_term": -1}
        cluster["a"].transport.receive(Node("b"), hopeless)
        assert cluster["a"].raftCurrentTerm == 9
        assert not cluster["a"]._isLeader()
        assert not cluster.queues["a", "b"]
        assert cluster.journals["a"].getVotedForNodeId() is None


# --- A tick without the loops that the adapter runs ----------------------------------------------


class Relieved(Voter):
    """Records the calls of the methods that the adapter overrides, in order."""

    def _SyncObj__getEntries(self, first: int, *count: int) -> list[Any]:
        self.calls.append(("entries", first - self.raftCommitIndex, *count))
        entries = SyncObj._SyncObj__getEntries(self, first, *count)
        # The adapter has no payloads, and says only whether more than one entry follows.
        return [(None, *entry[1:]) for entry in entries[:1]] + entries[1:2]

    def _SyncObj__applyLogEntries(self) -> bool:
        self.calls.append(("apply",))
        return False

    def _SyncObj__sendAppendEntries(self) -> None:
        self.calls.append(("send",))
        self._SyncObj__newAppendEntriesTime = float("inf")

    def _checkCommandsToApply(self) -> None:
        self.calls.append(("propose",))

    def _SyncObj__tryLogCompaction(self) -> None:
        self.calls.append(("compact",))


def relieved(voter: Voter) -> list[tuple[Any, ...]]:
    """Make a voter record its calls from now on."""
    voter.__class__ = Relieved
    voter.calls = []
    voter._SyncObj__newAppendEntriesTime = 0
    return voter.calls


def test_tick_commits_what_a_majority_matches() -> None:
    with bare_cluster("abc") as cluster:
        led_by_a(cluster)
        leader = cluster["a"]
        commit_index = leader.raftCommitIndex
        last_index = len(cluster.journals["a"])
        cluster.journals["a"].add(OPAQUE, last_index + 1, leader.raftCurrentTerm)
        calls = relieved(leader)
        cluster.queues.clear()
        cluster.tick("a")
        assert leader.raftCommitIndex == commit_index
        leader._SyncObj__raftMatchIndex[Node("b")] = last_index + 1
        calls.clear()
        cluster.tick("a")
        assert leader.raftCommitIndex == last_index + 1
        assert calls == [("entries", 1, 1), ("apply",), ("propose",), ("compact",)]
        assert not any(cluster.queues.values()), "it sends nothing by itself"


def test_unanswered_leader_steps_down() -> None:
    with bare_cluster("abc") as cluster:
        led_by_a(cluster)
        leader = cluster["a"]
        cluster.now += 2 * leader.conf.leaderFallbackTimeout
        leader._SyncObj__lastResponseTime[Node("b")] = cluster.now
        cluster.tick("a")
        assert leader._isLeader(), "one of two has answered"
        cluster.now += 2 * leader.conf.leaderFallbackTimeout
        cluster.tick("a")
        assert not leader._isLeader()


def test_follower_truncates_after_matching_entry() -> None:
    with bare_cluster("ab") as cluster:
        led_by_a(cluster)
        cluster.put("a", "x", "y")
        cluster.settle("a", "b")
        cluster.put("a", "z")
        cluster.tick("a", "a")
        calls = relieved(cluster["b"])
        deleted: list[int] = []
        cluster["b"]._SyncObj__deleteEntriesFrom = deleted.append
        append = cluster.deliver("a", "b")[-1]
        assert {each[0] for each in calls} == {"entries"}
        assert deleted == []
        cluster["b"].transport.receive(Node("a"), append)
        assert deleted == [append["prevLogIdx"] + 1], "also what is the same"


# --- Journal and checkpoint -----------------------------------------------------------------------


def test_configured_journal_is_used_and_restored() -> None:
    taken: list[Any] = []
    with bare_cluster("ab") as cluster:
        journal = cluster.journals["a"]
        journal.setCurrentTerm(5, "b")
        make = library.createJournal
        library.createJournal = lambda given: taken.append(given) or make(given)
        voter = cluster.start("a", "ab")
        assert taken == [journal]
        assert voter.raftCurrentTerm == 5
        assert isinstance(SyncObjConf(journalFile=journal).journalFile, KeptJournal)

"""A fault first waits until the followers have applied what their leader has committed."""

import signal
import threading
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from distlog import SyncClient
from distlog.errors import NotAuthenticated, Unreachable
from distlog.testing import cluster, questions

# Longer than any fixed pause of a fault, and shorter than an election's timeout.
STALL_S = 0.2


class Nodes:
    """A client at nodes that give their answers in turn, and then repeat the last one."""

    def __init__(self, answers):
        self.answers = answers

    async def node_status(self, address):
        left = self.answers[address]
        answer = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(answer, Exception):
            raise answer
        return SimpleNamespace(node_id=address, **answer)


def leader(commit_index, *, term=1, connected="abc"):
    members = [SimpleNamespace(node_id=each, is_connected=each in connected) for each in "abc"]
    return follower(commit_index) | {"role": "leader", "term": term, "members": members}


def follower(index):
    return {"role": "follower", "commit_index": index, "applied_index": index, "members": "abc"}


@pytest.fixture
def unread_after_wait(monkeypatch):
    async def wait(**answers):
        """Return how many answers of the node b the wait has left."""
        monkeypatch.setattr(questions, "Client", lambda _: nullcontext(Nodes(answers)))
        assert await questions.await_followers([list(answers)])
        return len(answers["b"])

    return wait


def catching_up():
    return [follower(index) for index in range(1, 10)]


async def test_wait_ends_at_the_first_commit_index(unread_after_wait):
    assert await unread_after_wait(a=[leader(4), leader(8)], b=catching_up()) == 5


async def test_deposed_leader_sets_no_target(unread_after_wait):
    deposed = [leader(2), follower(4)]
    assert await unread_after_wait(a=deposed, b=catching_up(), c=[leader(4, term=2)]) == 5


@pytest.mark.parametrize(
    "first", [follower(4), Unreachable("a", "it is down"), leader(4, connected="a")]
)
async def test_follower_without_a_leader_is_not_awaited(unread_after_wait, first):
    assert await unread_after_wait(a=[first], b=catching_up()) == 8


async def test_dying_follower_ends_the_wait(unread_after_wait):
    answers = [follower(1), Unreachable("b", "it is down"), follower(2), follower(4)]
    assert await unread_after_wait(a=[leader(4)], b=answers) == 2


async def test_stuck_follower_fails_no_fault(unread_after_wait, monkeypatch):
    monkeypatch.setattr(questions, "APPLY_TIMEOUT_S", 0.01)
    assert await unread_after_wait(a=[leader(4)], b=[follower(1)]) == 1


async def test_need_of_a_login_is_reported(monkeypatch):
    nodes = Nodes({"a": [NotAuthenticated("no login")]})
    monkeypatch.setattr(questions, "Client", lambda _: nullcontext(nodes))
    assert not await questions.await_followers([["a"]])


@pytest.mark.slow
def test_fault_waits_for_a_stalled_follower(distlog_cluster):
    nodes = distlog_cluster
    name = "n3" if nodes.leader == "n1" else "n1"
    others = [nodes.address_of(each) for each in nodes.names if each != name]
    # The cluster does not know of this pause, as if the machine were busy.
    stall_end = threading.Timer(STALL_S, nodes._supervisor.signal, (name, signal.SIGCONT))
    with SyncClient(others) as log:
        log.produce(nodes.topic, b"first")
        # A fault waits only for connected followers, and this one may have just started.
        assert [record.value for record in nodes.records(name)] == [b"first"]
        nodes._supervisor.signal(name, signal.SIGSTOP)
        log.produce(nodes.topic, b"last")
    stall_end.start()
    nodes.kill(name)
    stall_end.join()
    assert [record.value for record in nodes.journal(name)] == [b"first", b"last"]


@pytest.mark.slow
def test_fault_asks_only_nodes_that_reach_each_other(monkeypatch):
    with cluster(3, shards=2) as nodes:
        # Otherwise a fault would ask for this topic too.
        _ = nodes.topic
        nodes.pause("n1")
        nodes.isolate("s1n1")
        asked = []
        monkeypatch.setattr(nodes._supervisor, "ask", lambda _, groups: asked.append(groups))
        nodes.kill("n2")
        nodes.kill("s1n2")
        nodes.kill()
    first = [nodes.address_of(name) for name in ("n2", "n3")]
    second = [nodes.address_of(name) for name in ("s1n2", "s1n3")]
    assert asked == [[first, second], [second]]

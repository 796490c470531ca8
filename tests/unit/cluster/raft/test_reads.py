"""Read index: every read ends, and none succeeds without a majority."""

import asyncio

import pytest

from distlog.cluster.raft.messages import Message
from distlog.cluster.raft.read_index import ReadIndex
from distlog.errors import NoLeader
from tests.support.voters import Voters


class Readers:
    """The read indexes of a cluster's voters.  They exchange messages when the test allows it."""

    def __init__(self, cluster: Voters) -> None:
        self.sent: list[tuple[str, str, Message]] = []
        self.by_name = {
            name: ReadIndex(
                cluster[name].raft,
                lambda receiver, message, name=name: self.sent.append((name, receiver, message)),
            )
            for name in cluster.names
        }

    def exchange(self) -> None:
        while self.sent:
            sender, receiver, message = self.sent.pop(0)
            self.by_name[receiver].receive(sender, message)


def led_by_a() -> tuple[Voters, Readers]:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    return cluster, Readers(cluster)


async def test_leader_read_needs_majority_in_its_term() -> None:
    cluster, readers = led_by_a()
    read = asyncio.ensure_future(readers.by_name["a"].wait())
    await asyncio.sleep(0)
    assert not read.done()
    readers.exchange()
    assert await read == cluster["a"].raft.commit_index


async def test_follower_read_waits_for_leaders_index() -> None:
    cluster, readers = led_by_a()
    cluster.propose("a", b"x")
    cluster.tick("a")
    cluster.exchange("a", "c")
    cluster.tick("a")
    read = asyncio.ensure_future(readers.by_name["b"].wait())
    await asyncio.sleep(0)
    readers.exchange()
    readers.by_name["b"].progressed()
    assert not read.done(), "b has not applied what a has committed"
    cluster.settle("a", "b", "c")
    readers.by_name["b"].progressed()
    assert await read <= cluster["b"].raft.last_applied


async def test_lost_request_is_retried() -> None:
    _, readers = led_by_a()
    read = asyncio.ensure_future(readers.by_name["a"].wait())
    await asyncio.sleep(0)
    # No replies: the connections broke, or the voters did not know the term yet.
    readers.sent.clear()
    readers.by_name["a"].ask_again()
    readers.exchange()
    assert await read > 0


async def test_stop_fails_waiting_reads() -> None:
    _, readers = led_by_a()
    reads = [asyncio.ensure_future(readers.by_name[name].wait()) for name in "aab"]
    await asyncio.sleep(0)
    for name in "ab":
        readers.by_name[name].close()
    for read in reads:
        with pytest.raises(NoLeader):
            await read


async def test_read_fails_without_leader() -> None:
    readers = Readers(Voters())
    with pytest.raises(NoLeader):
        await readers.by_name["b"].wait()

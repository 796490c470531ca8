"""Chooses one connection when two nodes have several connections with each other.

Both nodes dial, so two connections can exist at once.  A node that lost its connection also dials
again while the other end still holds the old connection.  Both ends must choose the same connection
without asking each other.  Every greeting carries a number that its sender always counts up
(`attempt`), and these rules decide:

1. If both ends have greeted on two connections, the winner is the connection on which the node with
   the smaller id greeted last.  Both ends know the numbers of that node's greetings.
2. An incoming dial is stale if the same process has greeted later on the current connection.  A
   stale dial is dropped without a response.  Any other dial replaces the current connection at
   once, even a healthy connection: a node that dials has no connection.
3. A node with a current connection does not dial, and drops a dial of its own that finishes
   meanwhile.

A connection that has lost is never read again.  So Raft gets no message of an older connection
after a message of a newer connection.  The greeting of a dead process can win over the greeting of
its successor.  But nobody then answers on that connection, and both sides dial again.
"""

from typing import Protocol

from distlog.cluster.transport.handshake import Greeting


class Greeted(Protocol):
    """The part of a connection that the rules need."""

    @property
    def own(self) -> Greeting | None:
        """The greeting of this end, if it was sent."""

    @property
    def peer(self) -> Greeting | None:
        """The greeting of the far end, if it was received."""


class Pairing[Link: Greeted]:
    """The connections between this node and one peer, from this node's side."""

    def __init__(self, own_id: str, peer_id: str) -> None:
        # Whether this node's numbers decide rule 1.
        self._is_smaller = own_id < peer_id
        # The current connection: both ends have greeted on it.
        self.current: Link | None = None
        # This node's dial, on which the far end has not greeted yet.
        self.dialled: Link | None = None

    @property
    def may_dial(self) -> bool:
        """Whether a new dial of this node could become the current connection."""
        return self.current is None and self.dialled is None

    def is_stale(self, greeting: Greeting) -> bool:
        """Tell whether an incoming dial is older than the current connection (rule 2)."""
        if self.current is None or self.current.peer is None:
            return False
        known = self.current.peer
        return known.incarnation == greeting.incarnation and known.attempt > greeting.attempt

    def dial(self, link: Link) -> None:
        """Register a dial of this node, on which this end has just greeted."""
        assert self.may_dial
        self.dialled = link

    def answer(self, link: Link) -> list[Link]:
        """Register an incoming dial, on which this end has just greeted.

        Returns the connections that lost.
        """
        losers = [self.current] if self.current is not None else []
        # Rule 1: this node's own dial is older than this greeting, so the smaller id drops its
        # dial.
        # The node with the greater id cannot decide yet, because the peer may have answered its
        # dial meanwhile.  That node keeps both connections until the peer has greeted.
        if self._is_smaller and self.dialled is not None:
            losers.append(self.dialled)
            self.dialled = None
        self.current = link
        return losers

    def answered(self, link: Link) -> list[Link]:
        """Register that the far end has greeted on this node's dial.

        Returns the connections that lost, which may include `link`.
        """
        assert link is self.dialled
        self.dialled = None
        if self.current is None:
            self.current = link
            return []
        assert not self._is_smaller, "the smaller id drops its dial when it answers another"
        old = self.current.peer
        new = link.peer
        assert old is not None
        assert new is not None
        if old.incarnation == new.incarnation and new.attempt > old.attempt:
            losers = [self.current]
            self.current = link
            return losers
        return [link]

    def opened(self, link: Link) -> list[Link]:
        """Register that the far end has accepted `link`.  Returns the connections that lost."""
        assert link is self.current
        if self.dialled is None:
            return []
        # The far end accepted `link`.  So it has not answered this node's dial, and must consider
        # that dial stale (rule 2).
        losers = [self.dialled]
        self.dialled = None
        return losers

    def forget(self, link: Link) -> None:
        """Remove `link`, which is closed.  The link may have lost earlier."""
        if self.current is link:
            self.current = None
        if self.dialled is link:
            self.dialled = None

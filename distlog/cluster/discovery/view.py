"""The values of discovery, and the protocol of all backends."""

import logging
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from distlog.base.listeners import Listeners
from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle

logger = logging.getLogger("distlog.discovery")

# The log repeats a lasting error after this time.
REPEAT_S = 60.0


class Liveness(StrEnum):
    """The state of a node, as far as discovery can tell."""

    ALIVE = "alive"
    # The node has been silent for a while, and may come back.
    FAILED = "failed"
    # The node has left permanently, or an operator has said so.
    LEFT = "left"


@dataclass(frozen=True, slots=True)
class NodeDescription:
    """The facts that a node announces about itself."""

    node_id: str
    # Random, made once with the data directory; "" if a backend does not know it.
    directory_id: str
    # HOST:PORT for other nodes and for clients; "" if unknown.
    peer_address: str
    client_address: str
    # "" until the node belongs to a cluster.
    cluster_id: str = ""
    # The number of nodes with which the node would form a cluster; 0 if it forms no cluster.
    expect: int = 0
    version: str = ""
    # Gossip omits the number, because only the nodes of one shard gossip with each other.
    shard: int = 0


@dataclass(frozen=True, slots=True)
class DiscoveredNode:
    """A node as discovery on this node sees it."""

    description: NodeDescription
    status: Liveness
    # The number of the node's process.  A later process has a greater number.
    run: int
    # Clock.monotonic() of this node when the status last changed.
    since: float


@dataclass(frozen=True, slots=True)
class Sighting:
    """A node as a backend finds it, without the time of the last change."""

    description: NodeDescription
    status: Liveness
    run: int


@dataclass(frozen=True, slots=True)
class DiscoverySnapshot:
    """All nodes that discovery sees at one moment."""

    # By node id, including this node.
    members: Mapping[str, DiscoveredNode]
    # Seconds since the view was last confirmed.
    age_s: float
    # Clock.monotonic() of this node, to compare with `since` of a node.
    now: float
    # See `Discovery.is_complete`.
    is_complete: bool = False


NOTHING_SEEN = DiscoverySnapshot({}, float("inf"), 0.0)


class Discovery(Protocol):
    """The protocol of the backends.  All calls happen on the event loop of `start`."""

    # Notified when `members()` has changed.  A backend may notify too often, but never too seldom.
    changed: Listeners[[]]

    async def start(self) -> None:
        """Start the backend.  Raises DistlogError if that is impossible."""

    def members(self) -> Mapping[str, DiscoveredNode]:
        """Return all nodes by node id, including this one.  Never blocks."""

    def age_s(self) -> float:
        """Return the seconds since the view was last confirmed.

        The age grows while the backend's source is unavailable.
        """

    def is_complete(self) -> bool:
        """Tell whether the view should show every running node, because its source has answered.

        Never true for --peers, which observes no nodes.
        """

    def cluster_ids(self) -> Set[str]:
        """Return the clusters that a new node finds, also those whose nodes have the same ids."""

    def conflicts(self) -> Mapping[str, str]:
        """Return the node ids that several running nodes use, each with the problem in words."""

    def unanswered(self) -> Sequence[str]:
        """Return the places at which the view may lack a node.

        These are the configured names and addresses that have not answered, and new Serf agents
        without tags.
        """

    def announce(self, description: NodeDescription) -> None:
        """Tell the others the new description of this node."""

    def forget(self, node_id: str) -> None:
        """Show a failed node as left, because it will not come back."""

    async def leave(self) -> None:
        """Tell the others that this node leaves permanently, then close."""

    async def close(self) -> None:
        """Stop without leaving, because the node may restart.  Others will see it as failed."""


class NodeTracker:
    """The nodes that one backend has found.  Records when they changed, and reports changes."""

    def __init__(self, clock: Clock, changed: Callable[[], None]) -> None:
        """Begin without nodes.  `changed` is called after each complete change."""
        self._clock = clock
        self._changed = changed
        self._members: dict[str, DiscoveredNode] = {}
        self._conflicts: dict[str, str] = {}
        self._throttle = Throttle(REPEAT_S)
        # Whether the source has ever answered, and when it did so last.
        self.is_confirmed = False
        self._confirmed_at = clock.monotonic()

    @property
    def members(self) -> Mapping[str, DiscoveredNode]:
        """Return the present nodes.  A change replaces this mapping."""
        return self._members

    @property
    def conflicts(self) -> Mapping[str, str]:
        return self._conflicts

    def age_s(self) -> float:
        return self._clock.monotonic() - self._confirmed_at

    def confirm(self) -> None:
        """Record that the view is up to date now."""
        self.is_confirmed = True
        self._confirmed_at = self._clock.monotonic()

    def show(self, found: Mapping[str, Sighting]) -> None:
        """Replace the shown nodes by the nodes in `found`."""
        now = self._clock.monotonic()
        before = self._members
        self._members = {
            node_id: _member(each, before.get(node_id), now) for node_id, each in found.items()
        }
        if self._members != before:
            self._changed()

    def show_conflicts(self, found: Mapping[str, str]) -> None:
        """Replace the conflicting node ids by the ids in `found`.

        The log reports each conflict once a minute.
        """
        now = self._clock.monotonic()
        for node_id, problem in found.items():
            if self._throttle.allows(now, node_id):
                logger.error(
                    "two nodes have the same id: stop the wrong one node_id=%s problem=%s",
                    node_id,
                    problem,
                )
        is_new = self._conflicts.keys() != found.keys()
        for node_id in self._conflicts.keys() - found.keys():
            self._throttle.forget(node_id)
        self._conflicts = dict(found)
        if is_new:
            self._changed()


class DiscoveryBase:
    """The common part of all backends: the nodes found so far, and the listeners."""

    def __init__(self, clock: Clock) -> None:
        self.changed: Listeners[[]] = Listeners()
        self._clock = clock
        self._view = NodeTracker(clock, self.changed.notify)
        self._unanswered: Sequence[str] = ()
        self._cluster_ids: Set[str] = frozenset()

    def members(self) -> Mapping[str, DiscoveredNode]:
        return self._view.members

    def age_s(self) -> float:
        return self._view.age_s()

    def is_complete(self) -> bool:
        return self._view.is_confirmed

    def cluster_ids(self) -> Set[str]:
        return self._cluster_ids

    def conflicts(self) -> Mapping[str, str]:
        return self._view.conflicts

    def unanswered(self) -> Sequence[str]:
        return self._unanswered


def _member(found: Sighting, before: DiscoveredNode | None, now: float) -> DiscoveredNode:
    if before is not None and before.status is found.status:
        since = before.since
    else:
        since = now
    return DiscoveredNode(found.description, found.status, found.run, since)


def two_nodes(node_id: str, one: NodeDescription, other: NodeDescription) -> str:
    """Describe the conflict of two running nodes with one id."""
    return (
        f"two nodes have the id {node_id}: one at {one.peer_address} with data directory "
        f"{one.directory_id}, one at {other.peer_address} with data directory "
        f"{other.directory_id}. Stop the one that was started last, and give it another --node-id "
        "and an empty data directory. Keep its old directory, which may be the real member's"
    )

"""The facts about a node that the services report, and that its replicated log does not know."""

from collections.abc import Callable
from dataclasses import dataclass

from distlog.api.log.v1 import log_pb2
from distlog.cluster.discovery.view import NOTHING_SEEN, DiscoveredNode, DiscoverySnapshot
from distlog.server.grpc.admin.about import NOTHING_KNOWN, About


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFacts:
    """The functions that return a node's current facts.  An omitted function reports nothing."""

    # Returns the description of this node; None early in the node's start.
    itself: Callable[[], DiscoveredNode | None] = lambda: None
    # Returns what this node knows of all nodes.
    view: Callable[[], DiscoverySnapshot] = lambda: NOTHING_SEEN
    # Returns facts about the process.
    about: Callable[[], About] = lambda: NOTHING_KNOWN
    # Returns figures for the console.
    vitals: Callable[[], log_pb2.Vitals | None] = lambda: None


NO_FACTS = NodeFacts()

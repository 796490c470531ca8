"""The nodes that discovery sees, for the parts of a node that exist before its backend does.

The backend needs this node's addresses, which are known only once `KnownPeers` listens.  But
`KnownPeers` also uses the addresses that the backend finds.  So both `KnownPeers` and
`NodeDiscovery` get this object, and `NodeDiscovery.start` gives it the backend.
"""

from collections.abc import Callable, Mapping

from distlog.cluster.discovery.view import DiscoveredNode, Discovery, Liveness
from distlog.cluster.replica.replica import Replica
from distlog.state.configuration import NOWHERE, Addresses


class DiscoveredNodes:
    """Answers from the view of the discovery backend.  The view is empty until there is one."""

    def __init__(self, own_id: str, replica: Callable[[], Replica | None]) -> None:
        """Begin without a backend.

        Args:
            replica: Returns the running replica, or None until the cluster is formed.
        """
        self._own_id = own_id
        self._replica = replica
        self.backend: Discovery | None = None

    def members(self) -> Mapping[str, DiscoveredNode]:
        """Return all nodes in the view, by node id."""
        return self.backend.members() if self.backend is not None else {}

    def addresses_of(self, node_id: str) -> Addresses:
        """Return the addresses at which discovery sees another member, or NOWHERE.

        The node must be alive, be in this cluster, and have the data directory that the
        configuration names.
        """
        member = self.members().get(node_id)
        replica = self._replica()
        if member is None or replica is None or node_id == self._own_id:
            return NOWHERE
        description = member.description
        configuration = replica.configuration
        is_that_member = (
            member.status is Liveness.ALIVE
            and description.cluster_id == configuration.cluster_id
            and description.directory_id == configuration.directory_of(node_id)
        )
        if not is_that_member:
            return NOWHERE
        return Addresses(description.peer_address, description.client_address)

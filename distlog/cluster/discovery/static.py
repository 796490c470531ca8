"""The fixed set of nodes in --peers, all of which count as alive.

This backend sends nothing.  It knows only the ids and the peer addresses of the other nodes, and
never reports a node as failed or left.  The connections show whether a node is down.
"""

from collections.abc import Mapping

from distlog.base.runtime import Clock
from distlog.cluster.discovery.view import DiscoveryBase, Liveness, NodeDescription, Sighting

# The run number of the other nodes is unknown.
RUN = 0


class StaticDiscovery(DiscoveryBase):
    """Shows the nodes in the settings.  Only the description of this node can change."""

    def __init__(
        self, own: NodeDescription, peers: Mapping[str, str], *, clock: Clock, run: int
    ) -> None:
        """Take the nodes from the settings.

        Args:
            peers: The peer address HOST:PORT of each node, by node id.
            run: The run number of this node.
        """
        super().__init__(clock)
        self._run = run
        self._own = own
        self._others = {
            node_id: Sighting(
                NodeDescription(node_id, directory_id="", peer_address=address, client_address=""),
                Liveness.ALIVE,
                RUN,
            )
            for node_id, address in sorted(peers.items())
            if node_id != own.node_id
        }

    async def start(self) -> None:
        """Show the nodes."""
        self._show()

    def age_s(self) -> float:
        """Return 0, because the settings are always up to date."""
        return 0.0

    def announce(self, description: NodeDescription) -> None:
        """Show the new description here.  The other nodes use their own settings."""
        self._own = description
        self._show()

    def forget(self, node_id: str) -> None:
        """Do nothing: only the settings change the set."""

    async def leave(self) -> None:
        """Do nothing: only the settings change the set."""

    async def close(self) -> None:
        """Do nothing: nothing runs."""

    def _show(self) -> None:
        own = Sighting(self._own, Liveness.ALIVE, self._run)
        self._view.show({self._own.node_id: own, **self._others})

"""The names of the discovery backends."""

from enum import StrEnum


class Backend(StrEnum):
    """A way to find the other nodes."""

    GOSSIP = "gossip"
    STATIC = "static"
    DNS = "dns"
    SERF = "serf"

    @property
    def works_before_joining(self) -> bool:
        """Tell whether a node can use this backend before the node belongs to a cluster."""
        return self in (Backend.DNS, Backend.SERF)

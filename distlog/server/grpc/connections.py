"""Warns when clients have too many connections: gRPC silently closes those above its limit.

The number of connections comes from gRPC's debugging service (channelz), through an interface that
is not public.  With a gRPC that lacks it, a node does not warn.
"""

import asyncio
import json
import logging
from collections.abc import Callable, Iterator
from typing import Any

from grpc._cython import cygrpc

logger = logging.getLogger("distlog.server.connections")

POLL_INTERVAL_S = 5.0
# The time between two warnings while the limit is reached.
WARNING_INTERVAL_S = 60.0
# Sockets that are listed in one step of the event loop: less than a millisecond.
SOCKETS_PER_STEP = 500


class ConnectionWatch:
    """Warns while a gRPC server of this node is at its limit."""

    def __init__(self, connection_count_max: int, server_ids: set[int]) -> None:
        """Watch some of `listed_server_ids()`.  The limit is for all of them together."""
        self._count_max = connection_count_max
        self._server_ids = server_ids

    @property
    def is_supported(self) -> bool:
        """Whether gRPC lists and describes its connections."""
        return bool(self._server_ids) and hasattr(cygrpc, "channelz_get_socket")

    def socket_ids(self) -> Iterator[list[int]]:
        """Yield the ids of all connections, page by page."""
        if self.is_supported:
            for server_id in self._server_ids:
                yield from _pages(_list_sockets(server_id), "socketRef", "socketId")

    async def run(self) -> None:
        """Warn until the task is cancelled."""
        while self._server_ids:
            is_full = await self.refresh()
            await asyncio.sleep(WARNING_INTERVAL_S if is_full else POLL_INTERVAL_S)

    async def refresh(self) -> bool:
        """Tell whether gRPC closes new connections, and warn if so."""
        counts = [await self._count(server_id) for server_id in self._server_ids]
        if max(counts) < self._count_max // len(counts):
            return False
        logger.warning(
            "the node has reached its connection limit and refuses new clients: connect some to "
            "other nodes, or raise the limit of open files (clients get a quarter of it, at most "
            "10,000) connections=%d limit=%d",
            sum(counts),
            self._count_max,
        )
        return True

    async def _count(self, server_id: int) -> int:
        """Return the number of connections of a server."""
        count = 0
        for sockets in _pages(_list_sockets(server_id), "socketRef", "socketId"):
            count += len(sockets)
            await asyncio.sleep(0)
        return count


# Lists objects from an id on, as JSON.
Listing = Callable[[int], bytes]


def _list_sockets(server_id: int) -> Listing:
    def listing(first: int) -> bytes:
        found: bytes = cygrpc.channelz_get_server_sockets(server_id, first, SOCKETS_PER_STEP)
        return found

    return listing


def listed_server_ids() -> set[int]:
    """Return the ids of the process's gRPC servers, if gRPC lists them.

    gRPC numbers servers at their first listing, in a random order, so an id tells no age.
    """
    if not hasattr(cygrpc, "channelz_get_servers"):
        return set()
    return set().union(*_pages(cygrpc.channelz_get_servers, "server", "serverId"))


def _pages(listing: Listing, name: str, id_name: str) -> Iterator[list[int]]:
    """Yield the ids of all objects under `name`, page by page."""
    first = 0
    is_last = False
    while not is_last:
        page: dict[str, Any] = json.loads(listing(first))
        ids = [int(each.get("ref", each)[id_name]) for each in page.get(name, ())]
        yield ids
        is_last = page.get("end", False) or not ids
        first = max(ids, default=0) + 1

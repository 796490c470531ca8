"""Warns when clients have too many connections: gRPC silently closes those above its limit."""

import asyncio
import logging

from distlog.server.grpc.transport.core import Server

logger = logging.getLogger("distlog.server.connections")

POLL_INTERVAL_S = 5.0
# The time between two warnings while the limit is reached.
WARNING_INTERVAL_S = 60.0


class ConnectionWatch:
    """Warns while the gRPC server of this node is at its limit."""

    def __init__(self, server: Server, connection_count_max: int) -> None:
        self._server = server
        self._count_max = connection_count_max

    async def run(self) -> None:
        """Warn until the task is cancelled."""
        while True:
            is_full = await self.refresh()
            await asyncio.sleep(WARNING_INTERVAL_S if is_full else POLL_INTERVAL_S)

    async def refresh(self) -> bool:
        """Tell whether gRPC closes new connections, and warn if so."""
        count = 0
        for page in self._server.connection_ids():
            count += len(page)
            await asyncio.sleep(0)
        if count < self._count_max:
            return False
        logger.warning(
            "the node has reached its connection limit and refuses new clients: connect some to "
            "other nodes, or raise the limit of open files (clients get a quarter of it, at most "
            "10,000) connections=%d limit=%d",
            count,
            self._count_max,
        )
        return True

"""Gossip: the nodes of a cluster tell each other what they know about all nodes.

    each second   send all rows to up to three peers, which answer with their newer rows;
                  these messages travel with other traffic
    at once       send all rows to a new peer, and to all peers when this node's description changes

Gossip uses the existing connections between the nodes, and needs no other program, port or key.  A
node sees its peers and the nodes that they know, so it sees no node before it belongs to a cluster.
Messages may be lost.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from random import Random

from distlog.base.runtime import Clock
from distlog.cluster.discovery.gossip_table import (
    DEFAULT_SETTINGS,
    ROW_COUNT_MAX,
    GossipSettings,
    GossipTable,
)
from distlog.cluster.discovery.view import DiscoveryBase, NodeDescription

logger = logging.getLogger("distlog.discovery")

# Sends a message to a connected peer.  The last argument says whether the message is urgent.
# Any other message may wait a second or two for other traffic, so that idle nodes wake up less.
Send = Callable[[str, bytes, bool], object]


class GossipDiscovery(DiscoveryBase):
    """Takes part in the gossip for one node."""

    def __init__(
        self,
        own: NodeDescription,
        *,
        connected: Callable[[], Sequence[str]],
        send: Send,
        clock: Clock,
        random: Random,
        run: int,
        settings: GossipSettings = DEFAULT_SETTINGS,
    ) -> None:
        """Prepare the gossip; `start` begins it.

        Args:
            connected: Returns the peers that can receive messages now.
            run: A number above the run numbers of earlier processes, if the clock allows it.

        Raises InvalidRequest if the description is too long for the other nodes.
        """
        super().__init__(clock)
        self._connected = connected
        self._send = send
        self._random = random
        self._settings = settings
        self._table = GossipTable(own, run=run, now=clock.monotonic(), settings=settings)
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self._left_out_count = 0

    # --- Life -------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start to exchange rows."""
        self._show()
        self._broadcast()
        self._schedule()

    async def leave(self) -> None:
        """Tell the connected peers that this node has left, and close.  The peers spread it."""
        self._table.leave()
        self._show()
        self._broadcast()
        await self.close()

    async def close(self) -> None:
        """Stop sending.  The others will see this node as failed."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self) -> None:
        delay_s = self._settings.interval_s * self._random.uniform(0.9, 1.1)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._beat)

    def _beat(self) -> None:
        self._schedule()
        self._table.beat(self._clock.monotonic())
        self._show()
        peers = sorted(self._connected())
        count = min(len(peers), self._settings.peer_count_max)
        message = self._message(wants_answer=True)
        for node_id in self._random.sample(peers, count):
            self._send(node_id, message, False)

    # --- The view ---------------------------------------------------------------------------------

    def age_s(self) -> float:
        return self._table.age_s(self._clock.monotonic())

    def announce(self, description: NodeDescription) -> None:
        """Send the new description to all peers at once.

        Raises InvalidRequest if they could not read it.
        """
        self._table.announce(description)
        self._show()
        self._broadcast()

    def forget(self, node_id: str) -> None:
        if self._table.forget(node_id, self._clock.monotonic()):
            self._show()
            self._broadcast()

    def _show(self) -> None:
        self._view.show(self._table.sightings(self._clock.monotonic()))
        self._view.show_conflicts(self._table.conflicts)

    # --- Peers ------------------------------------------------------------------------------------

    def peer_connected(self, node_id: str) -> None:
        """Send all rows to a new peer, which does the same."""
        if not self._is_closed:
            self._send(node_id, self._message(), True)

    def frame_received(self, node_id: str, payload: bytes) -> None:
        """Read a message.  Raises MalformedGossip: the caller must close the connection."""
        if self._is_closed:
            return
        response = self._table.receive(payload, self._clock.monotonic())
        self._view.confirm()
        self._show()
        if response is not None:
            self._send(node_id, response, False)
        is_first_overflow = self._left_out_count == 0 and self._table.left_out_count > 0
        if is_first_overflow:
            logger.error(
                "discovery ignores some nodes, because there are too many: remove those that are "
                "gone count_max=%d",
                ROW_COUNT_MAX,
            )
        self._left_out_count = self._table.left_out_count

    def _broadcast(self) -> None:
        """Send all rows to every connected peer at once."""
        message = self._message()
        for node_id in self._connected():
            self._send(node_id, message, True)

    def _message(self, *, wants_answer: bool = False) -> bytes:
        return self._table.message(self._clock.monotonic(), wants_answer=wants_answer)

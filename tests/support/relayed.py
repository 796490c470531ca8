"""A second gRPC server that relays to the server under test, and channels that ask for that."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from distlog.api.route import LEADER, ROUTE
from distlog.cluster.pipes import Multiplexer, PipeHub
from distlog.server.grpc.relaying.rights import RelaySettings
from distlog.server.grpc.relaying.target import Relaying


class Wire:
    """The connection from the entry n2 to the target n1.  A frame takes one step of the loop."""

    def __init__(self, **terms: Any) -> None:
        self.entry = Multiplexer(PipeHub(), "n1", lambda data: self._send(self.target, data), str)
        self.target = Multiplexer(PipeHub(), "n2", lambda data: self._send(self.entry, data), str)
        self.at_entry = Relaying(
            self.entry.hub, lambda _: self.entry, lambda: RelaySettings("n2", **terms)
        )
        self.at_target = Relaying(
            self.target.hub, lambda _: None, lambda: RelaySettings("n1", **terms)
        )

    def _send(self, receiver: Multiplexer, payload: bytes) -> None:
        def deliver() -> None:
            if not receiver.is_closed:
                receiver.frame_received(payload)

        asyncio.get_running_loop().call_soon(deliver)

    def close(self) -> None:
        self.entry.close()
        self.target.close()


def routed(channel: Any, route: str = LEADER) -> Any:
    """Add the header to each call of a channel."""

    def call(method: Any, *request: Any, metadata: Any = None, **options: Any) -> Any:
        return method(*request, metadata=(*(metadata or ()), (ROUTE, route)), **options)

    def method_at(plain: Callable[..., Any], *path: Any, **options: Any) -> Any:
        return partial(call, plain(*path, **options))

    for kind in ("unary_unary", "unary_stream", "stream_stream"):
        setattr(channel, kind, partial(method_at, getattr(channel, kind)))
    return channel

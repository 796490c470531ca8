"""Simulated nodes that relay calls, and a client that calls them like a generated stub.

Only gRPC itself is missing: calls begin at the product's `RelayEntry`, in the entry's process.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import grpc
import grpc.aio

from distlog.api.route import ROUTE, member_route
from distlog.api.status import DETAILS_KEY, error_from_status
from distlog.errors import OutcomeUnknown
from distlog.server.grpc.handling.context import Origin, StreamContext, encoded
from distlog.server.grpc.relaying.entry_node import RelayEntry
from distlog.server.grpc.relaying.rights import RelaySettings
from distlog.server.grpc.relaying.target import Relaying, RelayTarget
from distlog.server.grpc.services import Services
from tests.support.simulated_machine import Machine
from tests.support.simulated_shards import SimulatedShards


class Entries:
    """The gRPC servers of all machines."""

    def __init__(self, shards: SimulatedShards) -> None:
        self._shards = shards
        self._servers: dict[str, tuple[RelayEntry, Services]] = {}

    async def add_shard(self, **options: Any) -> None:
        group = self._shards.create(**options)
        group.starting.append(self._serve)
        await group.start()
        await self._shards.ready()

    def _serve(self, machine: Machine) -> None:
        if machine.release is not None:
            return
        node = machine.node
        services = Services(node.replicated_log, random_bytes=bytes, now=self._shards.loop.time)
        relaying = Relaying(node.pipes, node.routes.find, lambda: RelaySettings(machine.node_id))
        target = RelayTarget(relaying, services)
        self._servers[machine.name] = RelayEntry(relaying, services, target), services

    async def call(
        self,
        machine: Machine,
        route: str,
        method: str,
        requests: Iterable[Any],
        take: Callable[[bytes], object] = len,
        timeout_s: float | None = None,
    ) -> None:
        """Call a method of `log.v1.Log`, and pass each response to `take`.

        Raises the call's error, and OutcomeUnknown for a status without a reason.
        """
        context = _Context(route, requests, take, timeout_s)

        async def run(_log: Any) -> None:
            entry, services = self._servers[machine.name]
            path = f"/log.v1.Log/{method}"
            handler = entry.handler_of(path, context.invocation_metadata())
            try:
                response = await handler(None, context)
            except grpc.aio.AbortError:
                raise context.refusal from None
            except Exception:
                # As the real server does.
                raise services.calls.internal_error(path) from None
            if response is not None:
                await context.write(response)

        await machine.ask(run)


class _Context(StreamContext):
    def __init__(self, route: str, requests: Iterable[Any], take: Any, timeout_s: Any) -> None:
        self._requests = (each.SerializeToString() for each in requests)
        self._take = take
        self.invocation_metadata = lambda: ((ROUTE, route),)
        self.time_remaining = lambda: timeout_s
        self.add_done_callback = lambda _callback: None
        self.origin = lambda: Origin(self.time_remaining, self.add_done_callback)
        self.auth_context = dict
        self.peer = lambda: "simulated:client"

    async def read(self) -> Any:
        await asyncio.sleep(0.002)
        return next(self._requests, grpc.aio.EOF)

    async def write(self, response: Any) -> None:
        self._take(encoded(response))

    async def send_initial_metadata(self, _metadata: Any) -> None:
        return

    async def abort(self, code: grpc.StatusCode, text: str, trailers: Any = ()) -> None:
        error = error_from_status(dict(trailers).get(DETAILS_KEY))
        self.refusal = error or OutcomeUnknown(f"{code.name}: {text}")
        raise grpc.aio.AbortError


def route_to(machine: Machine) -> str:
    return member_route(machine.replica.configuration.cluster_id, machine.node_id)

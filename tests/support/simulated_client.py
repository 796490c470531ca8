"""The whole Python client against a simulated cluster, in virtual time.

Calls reach the services of a machine as with `distlog.open`.
They run in the machine's process, and fail when it dies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import grpc

from distlog.client import Client
from distlog.client.transport.nodes import RemoteNode
from distlog.errors import OutcomeUnknown
from distlog.node.embedded.channel import InProcessChannel
from distlog.server.grpc.services import Services
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.simulated_machine import Machine, PowerCut

KINDS = ("unary_unary", "unary_stream", "stream_stream")


def client_of(
    cluster: SimulatedCluster, is_offline: Callable[[], bool] = lambda: False, **options: Any
) -> Client:
    """Return a client with the addresses of `cluster`.  It also reaches the other shards.

    is_offline(): whether the client has no network.  Calls then fail, and streams end with their
        next message.
    """
    machines = {each.address: each for each in cluster.machines.values()}
    client = Client(list(machines), random=Random(cluster.random.getrandbits(64)), **options)
    client.needs_group_thread = False
    client._routing.pool.nodes = Connections(cluster, is_offline)
    return client


class Connections(dict[str, RemoteNode]):
    """A client's connections by address.  It has every machine, also one that is added later."""

    def __init__(self, cluster: SimulatedCluster, is_offline: Callable[[], bool]) -> None:
        self._cluster = cluster
        self._is_offline = is_offline
        self._add_machines()

    def __contains__(self, address: object) -> bool:
        if not super().__contains__(address):
            self._add_machines()
        return super().__contains__(address)

    def _add_machines(self) -> None:
        for machine in self._cluster.all_machines().values():
            if self.get(machine.address) is None:
                in_process: Any = MachineServices(machine, self._is_offline)
                self[machine.address] = RemoteNode(machine.address, None, in_process=in_process)


class MachineServices:
    """The services of whichever node runs on a machine."""

    def __init__(self, machine: Machine, is_offline: Callable[[], bool]) -> None:
        self._machine = machine
        self._is_offline = is_offline
        # While the machine is down, the services of another one supply the serializers.
        logs = (each.log for each in machine.cluster.all_machines().values())
        self._log = machine.log or next(filter(None, logs))
        self._services = self._services_of(self._log)

    def channel(self) -> InProcessChannel:
        services: Any = [self]
        return InProcessChannel(services)

    def service(self, route: Any) -> Any:
        handlers = {kind: self._handler(route, kind) for kind in KINDS}
        return SimpleNamespace(
            response_serializer=self._find(route).response_serializer, **handlers
        )

    def _services_of(self, log: Any) -> Services:
        return Services(log, random_bytes=bytes, now=asyncio.get_running_loop().time)

    def _find(self, route: Any) -> Any:
        return next(filter(None, (each.service(route) for each in self._services.handlers)))

    def _handler(self, route: Any, kind: str) -> Any:
        async def handle(request: Any, context: Any) -> Any:
            async def answer(log: Any) -> Any:
                if log is not self._log:
                    self._services = self._services_of(log)
                    self._log = log
                return await getattr(self._find(route), kind)(request, context)

            async def check_online() -> None:
                if self._is_offline():
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "the client is offline")

            async def write_online(response: Any) -> None:
                await check_online()
                await write(response)

            await check_online()
            if write := getattr(context, "write", None):
                context.write = write_online
            try:
                return await self._machine.ask(answer)
            except (ConnectionRefusedError, OutcomeUnknown, PowerCut) as error:
                await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

        return handle

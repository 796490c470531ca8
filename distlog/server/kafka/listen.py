"""Serves Kafka clients at an address.

Create a `KafkaListener`, and call `start` for each address.  Call `stop` after another node has
taken over leadership, and before the replicated log is closed.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any

from distlog.base.addresses import address_text
from distlog.base.display import os_problem
from distlog.base.runtime import Clock, Network, Worker
from distlog.base.tracing.spans import NO_TRACER, Tracer
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import AddressUnavailable
from distlog.server.common.gate import Gate
from distlog.server.common.quotas import Meters
from distlog.server.common.write_budget import WriteBudget
from distlog.server.kafka.connection import Connections, KafkaConnection
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.fetch_sessions import FetchSessions
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.handling.share_sessions import ShareSessions
from distlog.server.kafka.table import APIS

# The time between two checks for slow clients.
POLL_INTERVAL_S = 1.0
STOP_TIMEOUT_S = 4.0


class KafkaListener:
    """Serves a replicated log to Kafka clients at one or more addresses, with shared limits."""

    def __init__(
        self,
        log: ReplicatedLog,
        *,
        node_id: str,
        gate: Gate,
        budget: WriteBudget,
        clock: Clock,
        worker: Worker,
        random_bytes: Callable[[int], bytes],
        creates_topics: bool = True,
        limits: KafkaLimits | None = None,
        directory: str = "",
        disk_free_size: Callable[[], int] = lambda: 0,
        tracer: Tracer = NO_TRACER,
        meters: Meters | None = None,
    ) -> None:
        """Prepare the port.  `KafkaContext` explains most arguments.

        Args:
            budget: The memory for writes, shared with gRPC.
            meters: The quota meters, shared with gRPC; None: the port has its own meters.
        """
        self.limits = limits or KafkaLimits()
        self.budget = budget
        self.fetch_sessions = FetchSessions(self.limits, random_bytes)
        if meters is None:
            meters = Meters(asyncio.get_running_loop().time)
            log.quotas.follow(meters.use)
        self._context = KafkaContext(
            log=log,
            node_id=node_id,
            gate=gate,
            meters=meters,
            limits=self.limits,
            clock=clock,
            worker=worker,
            tracer=tracer,
            random_bytes=random_bytes,
            creates_topics=creates_topics,
            directory=directory,
            disk_free_size=disk_free_size,
            api_versions={key: (api.first, api.last) for key, api in APIS.items()},
            fetch_sessions=self.fetch_sessions,
            share_sessions=ShareSessions(log, self.limits),
        )
        log.on_role_change(self._role_changed)
        gate.authorizer.changed.append(self._context.wake_fetches)
        gate.users_checked.append(self._users_changed)
        self.stats = self._context.stats
        self._connections = Connections(budget)
        self._servers: list[asyncio.AbstractServer] = []
        # The check of timeouts guards access: it also ends the connections of expired logins.
        self._tasks = gate.tasks.child()

    @property
    def connection_count(self) -> int:
        return len(self._connections.open)

    async def start(self, network: Network, host: str, port: int) -> int:
        """Listen at one more address, and return the port.  For port 0, the system chooses.

        Raises AddressUnavailable.
        """
        connect = partial(KafkaConnection, self._context, self._connections, len(self._servers))
        # localhost can be two addresses, and each would have its own port.
        name = "127.0.0.1" if host == "localhost" else host
        try:
            server = await network.listen(connect, name, port)
        except OSError as error:
            problem = os_problem(error)
            address = address_text(host, port)
            raise AddressUnavailable(address, problem, "--kafka-listen") from None
        self._servers.append(server)
        if not self._tasks:
            self._tasks.start(self._check_timeouts())
        sockets: Any = getattr(server, "sockets", ())
        return int(sockets[0].getsockname()[1])

    async def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Stop reading, finish the received requests within `timeout_s`, and close connections."""
        for server in self._servers:
            server.close()
        self._context.stop()
        for connection in tuple(self._connections.open):
            connection.stop()
        if self._connections.open:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._connections.emptied.wait()
        for connection in tuple(self._connections.open):
            connection.abort()
        self._tasks.cancel()

    def _role_changed(self) -> None:
        self._context.role_changed()
        log = self._context.log
        if log.is_elected and log.shards.is_controller and len(log.transactions.table):
            for connection in tuple(self._connections.open):
                connection.end_if_outdated()

    def _users_changed(self) -> None:
        for connection in tuple(self._connections.open):
            connection.end_wait_if_logged_out()

    async def _check_timeouts(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self._connections.check_timeouts(loop.time())

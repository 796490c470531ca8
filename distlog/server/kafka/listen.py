"""Serves Kafka clients at an address.

Use: `listener = KafkaListener(log, ...)`, `port = await listener.start(network, host, port)`, and at the end `await listener.stop()`, after
another node leads and before the replicated log is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

import numpy as np

from distlog.base.addresses import address_text
from distlog.base.runtime import Clock, Network, Worker
from distlog.base.tracing.spans import NO_TRACER, SERVED, Tracer
from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import AddressUnavailable, DistlogError
from distlog.server.common.deadlines import FIRST_CATCH_UP_S, catch_up
from distlog.server.common.gate import Gate
from distlog.server.common.write_budget import WriteBudget
from distlog.server.kafka import apis, traced
from distlog.server.kafka.acls import AclsService
from distlog.server.kafka.administration import AdministrationService
from distlog.server.kafka.caller import Caller
from distlog.server.kafka.cluster import (
    KafkaClusterService,
    describe_client_quotas,
    list_partition_reassignments,
    list_transactions,
)
from distlog.server.kafka.configs import ConfigService
from distlog.server.kafka.connection import ApiStats, KafkaConnection, Request
from distlog.server.kafka.fetch import FetchService
from distlog.server.kafka.groups import GroupListingService, GroupOffsetsService, MembersService
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.log_dirs import LogDirsService
from distlog.server.kafka.login import LoginService
from distlog.server.kafka.metadata import MetadataService
from distlog.server.kafka.offsets import OffsetsService
from distlog.server.kafka.pacing import Turns
from distlog.server.kafka.produce import ProduceService
from distlog.server.kafka.users import UsersService

logger = logging.getLogger("distlog.kafka.listen")

SCRATCH_SIZE = 1 << 16
# Between two checks for slow clients.
POLL_INTERVAL_S = 1.0
STOP_TIMEOUT_S = 4.0
INCIDENT_ID_SIZE = 6
# Between two log lines about connections that the node has closed.
LOG_INTERVAL_S = 5.0
# The records in an answer to a Fetch while clients leave too many answers unread.
SMALL_FETCH_SIZE = 64 << 10


# Returns an answer without its size.
Reply = Callable[[Request], Awaitable[Sequence[bytes | memoryview]]]
BeginProduce = Callable[[Request, memoryview, bool], Coroutine[Any, Any, None] | None]


class KafkaListener:
    """Serves a replicated log to Kafka's clients at one address."""

    def __init__(
        self,
        log: ReplicatedLog,
        *,
        node_id: str,
        gate: Gate,
        room: WriteBudget,
        clock: Clock,
        worker: Worker,
        random_bytes: Callable[[int], bytes],
        creates_topics: bool = True,
        limits: KafkaLimits | None = None,
        directory: str = "",
        disk_free_size: Callable[[], int] = lambda: 0,
        tracer: Tracer = NO_TRACER,
    ) -> None:
        """gate: checks permissions.  room: for writes, shared with gRPC.  worker: for large batches.

        random_bytes: makes the ids of incidents.  creates_topics: topics are created when clients first ask for them.
        directory: that of the node's data.  disk_free_size(): free bytes on its disk; raises DistlogError.
        """
        self.limits = limits or KafkaLimits()
        self.room = room
        # For reading the bodies of large requests.
        self.turns = Turns()
        self.scratch = np.empty(SCRATCH_SIZE, np.uint8).data
        self.received_size = self.sent_size = self.unread_size = 0
        # By the name of the API.
        self.answered_by_api: defaultdict[str, ApiStats] = defaultdict(ApiStats)
        # Connections that this node has closed, by reason.
        self.refusals: Counter[str] = Counter()
        self._log = log
        self._gate = gate
        self._tracer = tracer
        self._clock = clock
        self._random_bytes = random_bytes
        self._produce = ProduceService(log, gate, self.limits, worker, self.turns, self.failed)
        # Begins a Produce.  The returned coroutine must end before another request of the connection begins.
        self.produce: BeginProduce = self._produce.begin
        if tracer.is_on:
            self.produce = self._produce_traced
        self._fetch = FetchService(log, self.limits, worker)
        self._members = MembersService(log, self.limits)
        self._group_offsets = GroupOffsetsService(log, self.limits, self._members)
        log_dirs = LogDirsService(log, self.limits, directory, disk_free_size)
        # The functions that answer requests other than Produce and Fetch, by the number of the API.
        self._replies: dict[int, Reply] = {
            **_topic_replies(log, node_id, self.limits, worker, creates_topics=creates_topics),
            **_group_replies(log, node_id, self.limits, self._members, self._group_offsets),
            **_security_replies(log, gate, self.limits, self.refused),
            apis.DESCRIBE_LOG_DIRS: log_dirs.describe_log_dirs,
            apis.LIST_PARTITION_REASSIGNMENTS: list_partition_reassignments,
            apis.DESCRIBE_CLIENT_QUOTAS: describe_client_quotas,
            apis.LIST_TRANSACTIONS: list_transactions,
        }
        self._connections: set[KafkaConnection] = set()
        self._server: asyncio.AbstractServer | None = None
        self._looking: asyncio.Task[None] | None = None
        self._logged_at_s = float("-inf")
        # Set while there are no connections.
        self._is_empty = asyncio.Event()

    # --- Life ------------------------------------------------------------------------------------

    async def start(self, network: Network, host: str, port: int) -> int:
        """Listen; return the port, which the system chooses if it was 0.  Raises AddressUnavailable."""
        # localhost can be two addresses, and each would have its own port.
        name = "127.0.0.1" if host == "localhost" else host
        try:
            self._server = await network.listen(lambda: KafkaConnection(self), name, port)
        except OSError as error:
            problem = error.strerror or str(error)
            address = address_text(host, port)
            raise AddressUnavailable(address, problem, "--kafka-listen") from None
        self._looking = asyncio.get_running_loop().create_task(self._look())
        sockets: Any = getattr(self._server, "sockets", ())
        return int(sockets[0].getsockname()[1])

    async def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Read no more requests, answer those that have arrived within `timeout_s`, and close all connections."""
        if self._server is None:
            return
        self._server.close()
        self._fetch.stop()
        self._members.stop()
        for connection in tuple(self._connections):
            connection.end()
        if self._connections:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._is_empty.wait()
        for connection in tuple(self._connections):
            connection.abort()
        if self._looking is not None:
            self._looking.cancel()

    async def _look(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            now_s = loop.time()
            for connection in tuple(self._connections):
                connection.look(now_s)

    # --- Connections -----------------------------------------------------------------------------

    @property
    def connection_count(self) -> int:
        return len(self._connections)

    def opened(self, connection: KafkaConnection) -> bool:
        if len(self._connections) >= self.limits.connection_count_max:
            return False
        self._connections.add(connection)
        self._is_empty.clear()
        return True

    def closed(self, connection: KafkaConnection) -> None:
        self._connections.discard(connection)
        if not self._connections:
            self._is_empty.set()

    def caller_of(self, transport: asyncio.BaseTransport) -> Caller:
        return Caller(self._gate, transport)

    def refused(self, caller: Caller | None, why: str, problem: str) -> None:
        self.refusals[why] += 1
        now_s = self._clock.monotonic()
        if now_s - self._logged_at_s >= LOG_INTERVAL_S:
            self._logged_at_s = now_s
            address = "an unknown address" if caller is None else caller.address
            logger.warning("Kafka client disconnected address=%s problem=%s", address, problem)

    def failed(self, error: BaseException) -> None:
        incident_id = self._random_bytes(INCIDENT_ID_SIZE).hex()
        logger.error(
            "internal error: please report it, with the lines below incident_id=%s",
            incident_id,
            exc_info=error,
        )

    # --- Requests --------------------------------------------------------------------------------

    def _produce_traced(
        self, request: Request, frame: memoryview, is_kept: bool
    ) -> Coroutine[Any, Any, None] | None:
        span = request.span = traced.begin(self._tracer, request)
        if span is None:
            return self._produce.begin(request, frame, is_kept)
        served = SERVED.set(span)
        try:
            rest = self._produce.begin(request, frame, is_kept)
        finally:
            # The next request of this connection is not part of the span.
            SERVED.reset(served)
        return None if rest is None else traced.within(span, rest)

    def commit(self, request: Request) -> Coroutine[Any, Any, None] | None:
        """Begin an OffsetCommit.  The returned coroutine must end before another request of the connection begins."""
        return self._group_offsets.commit(request)

    async def reply(self, request: Request) -> Sequence[bytes | memoryview]:
        if self._gate.authorizer.is_behind and request.api.operation.needs_permission:
            with contextlib.suppress(DistlogError):
                await catch_up(self._log, FIRST_CATCH_UP_S)
        if request.api.key == apis.FETCH:
            is_tight = self.unread_size >= self.limits.unread_size_max
            size_max = SMALL_FETCH_SIZE if is_tight else self.limits.fetch_size_max
            return await self._fetch.reply(request, size_max)
        if self._tracer.is_on:
            # This runs in its own task, so nothing else sees the value.
            request.span = traced.begin(self._tracer, request)
            SERVED.set(request.span)
        if request.api.operation.is_administrative:
            catching_up = catch_up(self._log, self.limits.read_timeout_s)
            await request.caller.begin_administration(catching_up)
        return await self._replies[request.api.key](request)


def _topic_replies(
    log: ReplicatedLog, node_id: str, limits: KafkaLimits, worker: Worker, *, creates_topics: bool
) -> dict[int, Reply]:
    """Return the functions that answer requests about the cluster and its topics."""
    administration = AdministrationService(log, limits)
    offsets = OffsetsService(log, limits, worker)
    cluster = KafkaClusterService(log, node_id, limits)
    metadata = MetadataService(log, node_id, limits, creates_topics=creates_topics)
    configs = ConfigService(log, node_id, limits, creates_topics=creates_topics)
    return {
        apis.API_VERSIONS: cluster.api_versions,
        apis.DESCRIBE_CLUSTER: cluster.describe_cluster,
        apis.INIT_PRODUCER_ID: cluster.init_producer_id,
        apis.METADATA: metadata.reply,
        apis.DESCRIBE_TOPIC_PARTITIONS: metadata.describe_topic_partitions,
        apis.LIST_CONFIG_RESOURCES: metadata.list_config_resources,
        apis.LIST_OFFSETS: offsets.list_offsets,
        apis.OFFSET_FOR_LEADER_EPOCH: offsets.offset_for_leader_epoch,
        apis.CREATE_TOPICS: administration.create_topics,
        apis.CREATE_PARTITIONS: administration.create_partitions,
        apis.DELETE_TOPICS: administration.delete_topics,
        apis.DELETE_RECORDS: administration.delete_records,
        apis.DESCRIBE_CONFIGS: configs.describe,
        apis.ALTER_CONFIGS: configs.alter,
        apis.INCREMENTAL_ALTER_CONFIGS: configs.alter,
    }


def _group_replies(
    log: ReplicatedLog,
    node_id: str,
    limits: KafkaLimits,
    members: MembersService,
    offsets: GroupOffsetsService,
) -> dict[int, Reply]:
    """Return the functions that answer requests about consumer groups, except OffsetCommit."""
    listing = GroupListingService(log, node_id, limits)
    return {
        apis.FIND_COORDINATOR: listing.find_coordinator,
        apis.JOIN_GROUP: members.join,
        apis.SYNC_GROUP: members.sync,
        apis.HEARTBEAT: members.heartbeat,
        apis.LEAVE_GROUP: members.leave,
        apis.OFFSET_FETCH: offsets.fetch,
        apis.OFFSET_DELETE: offsets.delete,
        apis.LIST_GROUPS: listing.list_groups,
        apis.DESCRIBE_GROUPS: listing.describe,
        apis.DELETE_GROUPS: listing.delete,
    }


def _security_replies(
    log: ReplicatedLog,
    gate: Gate,
    limits: KafkaLimits,
    refused: Callable[[Caller | None, str, str], None],
) -> dict[int, Reply]:
    """Return the functions that answer requests about logins, users and ACLs.  refused: as for `LoginService`."""
    login, users = LoginService(gate, limits, refused), UsersService(log, limits)
    acls = AclsService(log, gate, limits)
    return {
        apis.SASL_HANDSHAKE: login.handshake,
        apis.SASL_AUTHENTICATE: login.authenticate,
        apis.DESCRIBE_ACLS: acls.describe,
        apis.CREATE_ACLS: acls.create,
        apis.DELETE_ACLS: acls.delete,
        apis.DESCRIBE_USER_SCRAM_CREDENTIALS: users.describe,
        apis.ALTER_USER_SCRAM_CREDENTIALS: users.alter,
    }

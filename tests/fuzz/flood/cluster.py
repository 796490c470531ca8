"""A simulated cluster that serves both protocols and metrics, with users, rules and clients."""

import asyncio
import contextlib
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple

import grpc
import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.api.login import login_metadata
from distlog.base.config_names import KEY_INDEX
from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.reads.status import SegmentLimits
from distlog.errors import GroupNotFound, QueueNotFound, TopicExists
from distlog.node.embedded.channel import InProcessContext
from distlog.node.logs import LogMemory
from distlog.node.monitoring.monitor import Monitor
from distlog.node.self_report import ProcessFacts
from distlog.records.block import Block
from distlog.security.audit import AuditLog
from distlog.security.logins import Logins
from distlog.security.passwords import Mechanism, credential_of, salted
from distlog.security.policy import Permission
from distlog.security.users import StoredUser
from distlog.server.common.authorization import Authorization, AuthorizationSettings
from distlog.server.grpc.handling import context as contexts
from distlog.server.grpc.services import Services
from distlog.server.kafka.listen import KafkaListener
from distlog.server.kafka.steps.topic_ids import find_uuid
from distlog.state.configs import TopicConfigs
from distlog.state.settings import TopicSettings
from tests.fuzz.flood.draw import IDLE_GROUP, WIDE_TOPIC, Draw, Member
from tests.fuzz.flood.grpc_requests import INDEXED_TOPIC, METHODS, MIRROR_TOPIC, grpc_messages
from tests.fuzz.flood.kafka_requests import KAFKA, KEYS, kafka_frame, versions_of
from tests.support.kafka_protocol import SIZE, read_response, request
from tests.support.mirrored import MIRROR
from tests.support.partitions import partition_named
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.simulated_machine import Machine, SimulatedWorker

KAFKA_PORT = 9092
# The admin may do everything, and the guest nothing.
ADMIN = "admin"
GUEST = "guest"
INDEXED = TopicSettings(configs=TopicConfigs(((KEY_INDEX, "true"),)))
# The spare user and the spare topic exist to be removed.
SPARE = "spare"
PASSWORD = "password"
_SALT = bytes(8)
_SHA_256 = Mechanism.SCRAM_SHA_256
CREDENTIALS = (credential_of(_SHA_256, 4096, _SALT, salted(PASSWORD, _SHA_256, _SALT, 4096)),)
# Virtual time after which a client gives up.
# A request with 100,000 writes in a row may take minutes.
RESPONSE_TIMEOUT_S = 900.0
# A client cancels a call that waits for news after this time.
WAITING_CALL_S = 0.5
WAITING = (
    "Consume",
    "ConsumeStream",
    "ConsumeRecords",
    "ConsumeBatch",
    "Watch",
    "WatchTopic",
    "AttendGroup",
)
# A client joins a group before these requests.
OF_MEMBERS = ("SyncGroup", "Heartbeat", "LeaveGroup", "log.v1.Groups.LeaveGroup")
OF_MEMBERS_OR_OTHERS = ("OffsetCommit", "log.v1.Groups.CommitOffsets", "log.v1.Groups.FetchOffsets")
OF_TRANSACTIONS = (
    *("AddPartitionsToTxn", "AddOffsetsToTxn", "TxnOffsetCommit", "EndTxn", "DescribeTransactions"),
    *("log.v1.Cluster.DescribeTransaction", "log.v1.Cluster.AbortTransaction"),
)


class ServedNode:
    """The ports of one node, built as `distlog serve` builds them."""

    def __init__(self, machine: Machine, random: Random) -> None:
        assert machine.node is not None
        self.machine = machine
        self.log = machine.node.replicated_log
        self.log.peers.kafka_address_of = lambda node_id: f"{node_id}:{KAFKA_PORT}"
        worker = SimulatedWorker(machine)
        random_bytes = random.randbytes
        self.authorization = Authorization(
            self.log.policy,
            AuthorizationSettings(administrators=(ADMIN,)),
            SimpleNamespace(),
            AuditLog(SimpleNamespace(append=len), worker, machine.clock, str),
            random_bytes,
            Logins(self.log.users, worker, random_bytes, allows_plaintext_passwords=True),
        )
        shared = {"gate": self.authorization.gate, "random_bytes": random_bytes, "worker": worker}
        self.grpc = Services(self.log, now=machine.clock.monotonic, **shared)
        self.kafka = KafkaListener(
            self.log,
            node_id=machine.node_id,
            budget=self.grpc.budget,
            clock=machine.clock,
            **shared,
        )
        self.monitor = Monitor(
            ProcessFacts(machine.node, machine.clock, LogMemory()),
            self.grpc,
            with_process=False,
            kafka=self.kafka,
        )


class ServedCluster:
    """The nodes of a started cluster, with the topics, users and rules that generators expect."""

    def __init__(self, cluster: SimulatedCluster, partition_count: int) -> None:
        self.cluster = cluster
        self.partition_count = partition_count
        self.nodes: dict[str, ServedNode] = {}

    async def start(self) -> None:
        for machine in self.cluster.machines.values():
            assert machine.process is not None
            await machine.process.run(self._serve(machine))
        await self.restore()
        ask = (await self.leader()).machine.ask
        for name in (ADMIN, GUEST):
            await ask(lambda log, name=name: log.users.set(StoredUser(name, CREDENTIALS)))
        # With a rule, the cluster denies the guest everything.
        # No generated filter matches this one.
        rule = Permission(ADMIN, "cluster:*", "administer")
        await ask(lambda log: log.policy.change([rule], []))

    async def _serve(self, machine: Machine) -> None:
        node = ServedNode(machine, Random(self.cluster.random.getrandbits(64)))
        node.authorization.start()
        await node.kafka.start(self.cluster.network.host(machine.name), machine.name, KAFKA_PORT)
        self.nodes[machine.name] = node

    async def leader(self) -> ServedNode:
        await self.cluster.loop.until(lambda: self.cluster.leader() is not None)
        return self.nodes[self.cluster.leader().name]

    async def restore(self, metadata: str = "") -> None:
        """Recreate the objects that the generators name, which requests may have deleted.

        `metadata` goes with the idle group's offsets.
        """

        async def restore(log: Any) -> None:
            for topic, count in ((SPARE, 1), (WIDE_TOPIC, self.partition_count)):
                with contextlib.suppress(TopicExists):
                    await log.admin.create_topic(topic, SegmentLimits(), partition_count=count)
                    await log.writes.propose_append(
                        partition_named(topic), Block.from_records([b"first"])
                    )
            with contextlib.suppress(TopicExists):
                await log.admin.create_topic(MIRROR_TOPIC, SegmentLimits(), settings=MIRROR)
            with contextlib.suppress(TopicExists):
                await log.admin.create_topic(INDEXED_TOPIC, SegmentLimits(), settings=INDEXED)
            await log.users.set(StoredUser(SPARE, CREDENTIALS))
            await log.queue_admin.configure("queue", {})
            # A leader that a request has just brought in resets no queue before workers can rejoin.
            await asyncio.sleep(log.queues.rejoin_left_s("queue"))
            log.queues.forget("queue")
            # Requests may have deleted the idle group, and given its name to a queue.
            with contextlib.suppress(QueueNotFound):
                await asyncio.sleep(log.queues.rejoin_left_s(IDLE_GROUP))
                log.queues.forget(IDLE_GROUP)
                await log.queue_admin.delete(IDLE_GROUP)
            with contextlib.suppress(GroupNotFound):
                await log.groups.delete(IDLE_GROUP)
            numbers = range(self.partition_count)
            offsets = [NewOffset(WIDE_TOPIC, number, 0, metadata=metadata) for number in numbers]
            assert not any(await log.groups.offsets.commit(IDLE_GROUP, offsets))

        await (await self.leader()).machine.ask(restore)


class Prepared(NamedTuple):
    """An encoded request."""

    name: str
    # The Kafka request's version; 0 for gRPC.
    version: int
    # One frame of Kafka's protocol, or the messages of a gRPC call.
    messages: Sequence[bytes]


class Client:
    """One client of one node.  It opens its connection to the Kafka port when it needs one."""

    def __init__(self, node: ServedNode, user: str = ADMIN) -> None:
        self._node = node
        self._user = user
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None

    async def prepare(self, name: str, draw: Draw, version: int | None = None) -> Prepared:
        """Run a request's prerequisites, and encode the request.  A `version` of None picks any."""
        if self._user == ADMIN and (
            name in OF_MEMBERS or (name in OF_MEMBERS_OR_OTHERS and draw.flag())
        ):
            group = f"joined-{draw.random.getrandbits(32):x}"
            join = (
                self.join(group, syncs=name != "SyncGroup")
                if name in KAFKA
                else self.member_heartbeat(group)
            )
            draw.member = await join or draw.member
        if self._user == ADMIN and name == "ConsumerGroupDescribe":
            draw.member = await self.consumer_heartbeat(f"joined-{draw.random.getrandbits(32):x}")
        if self._user == ADMIN and name in OF_TRANSACTIONS:
            draw.producer = await self.begin(f"open-{draw.random.getrandbits(32):x}")
        if name not in KAFKA:
            return Prepared(name, 0, grpc_messages(name, draw))
        await self.connect(logs_in=not name.startswith("Sasl"))
        if name == "SaslAuthenticate":
            await self.ask("SaslHandshake", 1, {"mechanism": "SCRAM-SHA-256"})
        version = draw.random.choice(versions_of(name)) if version is None else version
        uuid_of = partial(find_uuid, self._node.log)
        return Prepared(name, version, [kafka_frame(name, version, draw, uuid_of)])

    async def send(self, prepared: Prepared) -> list[bytes]:
        """Send a request, and return its responses; none for a gRPC call that fails."""
        if prepared.name not in KAFKA:
            return await self.call(prepared.name, prepared.messages)
        await self.connect()
        reader, writer = self._streams
        writer.write(prepared.messages[0])
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            return [await reader.readexactly(*SIZE.unpack(await reader.readexactly(SIZE.size)))]

    # --- Kafka's protocol ---

    async def connect(self, *, logs_in: bool = True) -> None:
        if self._streams is not None:
            return
        loop = asyncio.get_running_loop()
        machine = self._node.machine
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        host = machine.cluster.network.host("client")
        await host.connect(lambda: protocol, machine.name, KAFKA_PORT)
        self._streams = reader, asyncio.StreamWriter(protocol._transport, protocol, reader, loop)
        if logs_in:
            await self.ask("SaslHandshake", 1, {"mechanism": "PLAIN"})
            message = f"\0{self._user}\0{PASSWORD}".encode()
            assert not (await self.ask("SaslAuthenticate", 1, {"auth_bytes": message})).error_code

    async def ask(self, name: str, version: int, fields: dict[str, Any]) -> Any:
        """Send a request with these fields, and return the decoded response."""
        (frame,) = await self.send(Prepared(name, version, [request(KEYS[name], version, fields)]))
        return read_response(KEYS[name], version, frame)

    async def consumer_heartbeat(self, group: str) -> Member:
        """Join a group by the consumer protocol, unless the node refuses."""
        fields = {"group_id": group, "member_id": "a", "member_epoch": 0, "topic_partitions": ()}
        wishes = {"rebalance_timeout": timedelta(minutes=1), "subscribed_topic_regex": ".*"}
        answer = await self.ask(
            "ConsumerGroupHeartbeat", 1, fields | wishes | {"subscribed_topic_names": ()}
        )
        return Member(group, "a", answer.member_epoch)

    async def begin(self, transactional_id: str) -> tuple[str, int]:
        """Open a transaction, unless the node refuses; return its id and its producer id."""
        fields = {"transactional_id": transactional_id, "transaction_timeout": timedelta(minutes=1)}
        opened = await self.ask("InitProducerId", 1, fields)
        producer = {"producer_id": opened.producer_id, "producer_epoch": 0, "group_id": "g"}
        await self.ask("AddOffsetsToTxn", 1, fields | producer)
        return transactional_id, opened.producer_id

    async def join(self, group: str, *, syncs: bool = True) -> Member | None:
        """Join a new group as its only member; None if the node refuses."""
        fields = KAFKA["JoinGroup"](Draw(Random(0), 1, 1)) | {"group_id": group}
        joined = await self.ask("JoinGroup", 3, fields)
        member = Member(group, joined.member_id, joined.generation_id)
        code = joined.error_code
        if syncs and not code:
            fields = KAFKA["SyncGroup"](Draw(Random(0), 1, 1, member=member))
            code = (await self.ask("SyncGroup", 3, fields)).error_code
        return None if code else member

    # --- gRPC ---

    async def member_heartbeat(self, group: str) -> Member | None:
        """As `join`, by gRPC."""
        asked = log_pb2.AttendGroupRequest(
            group=group,
            member_id="member",
            number=1,
            session_timeout_ms=10_000,
            release_timeout_ms=1000,
            topics=[WIDE_TOPIC],
        )
        for response in await self.call("log.v1.Groups.AttendGroup", [asked.SerializeToString()]):
            return Member(
                group, "member", log_pb2.AttendGroupResponse.FromString(response).generation
            )
        return None

    async def call(self, name: str, messages: Sequence[bytes]) -> list[bytes]:
        """Run the handler of a call in the node's process, as gRPC's server does.

        Return as `send` does.
        """
        method = METHODS[name]
        process = self._node.machine.process
        handler = self._node.grpc.handlers[f"/{method.containing_service.full_name}/{method.name}"]
        context = StreamContext(self._user, messages)
        task = process.create_task(handler(None, context))
        waits = method.name in WAITING
        await asyncio.wait([task], timeout=WAITING_CALL_S if waits else RESPONSE_TIMEOUT_S)
        if task.cancel():
            assert waits, f"{name} has no response"
            await asyncio.wait([task])
        with contextlib.suppress(grpc.aio.AbortError):
            if not task.cancelled() and (response := task.result()) is not None:
                await context.write(response)
        return context.responses


class StreamContext(InProcessContext, contexts.StreamContext):
    """The context of a call whose requests have all arrived."""

    def __init__(self, user: str, requests: Sequence[bytes]) -> None:
        super().__init__("ipv4:127.0.0.1:50000", login_metadata(user, PASSWORD))
        self._requests = iter(requests)
        self.responses: list[bytes] = []

    async def send_initial_metadata(self, _metadata: Any) -> None:
        return

    async def read(self) -> Any:
        await asyncio.sleep(0)
        return next(self._requests, grpc.aio.EOF)

    async def write(self, response: Any) -> None:
        self.responses.append(contexts.encoded(response))
        await asyncio.sleep(0)

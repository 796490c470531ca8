"""A call that waits ends within a second after its user or its rule is removed."""

import asyncio
from collections.abc import Awaitable
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.api.login import login_metadata
from distlog.client.transport.nodes import RemoteNode
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import NotAuthenticated
from distlog.node.embedded.channel import InProcessChannel
from distlog.security.authorizer import Authorizer
from distlog.security.operations import Operation
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Access
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import QuotaEntity
from tests.compat.kafka_parity.conversation import SCHEMAS, Conversation
from tests.compat.kafka_parity.scenarios import fetching
from tests.compat.kafka_parity.share_scenarios import JOINING, Session
from tests.compat.kafka_parity.wire import encoded
from tests.simulation.consoles import RULES, Console, basic, consoles_of
from tests.support.kafka_recorder import Connection, Port
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, simulated, wait_for_leader
from tests.support.users import user_with

TAKE = "/v1/queues/mail/take"
WAITING = {"topic": "default", "wait_ms": 10_000}
removals = pytest.mark.parametrize("removed", ["user", "rule"])


async def remove_during(log: ReplicatedLog, removed: str, call: Awaitable[Any]) -> Any:
    """Remove alice or her rule while `call` waits, and return the call's result."""
    waiting = asyncio.ensure_future(call)
    await asyncio.sleep(0.6)
    assert not waiting.done(), waiting.result()
    if removed == "user":
        await log.users.remove("alice")
    else:
        await log.policy.change((), RULES[:1])
    return await asyncio.wait_for(waiting, 0.7)


async def one_console(cluster: SimulatedCluster) -> tuple[ReplicatedLog, Console]:
    log = await wait_for_leader(cluster)
    await log.policy.change(RULES, ())
    await log.users.set(user_with("alice", "a password"))
    return log, Console(cluster, cluster.machines["n1"])


@removals
@pytest.mark.parametrize("is_relayed", [False, True])
@run_by(simulated)
async def test_http_take_ends(cluster: SimulatedCluster, *, removed: str, is_relayed: bool) -> None:
    consoles, follower = await consoles_of(cluster)
    log = await wait_for_leader(cluster)
    await log.queue_admin.configure("mail", {})
    console = consoles[follower.name if is_relayed else log.nodes().leader_id]
    taking = console.ask("POST", TAKE, basic("alice"), WAITING)
    assert await remove_during(log, removed, taking) == (401 if removed == "user" else 403)
    await log.writes.propose_append(DEFAULT, block(b"job"))
    _, taken = await console.call("POST", TAKE, basic("bob"), WAITING)
    assert [each["delivery_count"] for each in taken["jobs"]] == [1]


@run_by(simulated, ("n1",))
async def test_take_without_rules_ends_with_its_user_and_settles_for_anybody(
    cluster: SimulatedCluster,
) -> None:
    log, console = await one_console(cluster)
    await log.policy.change((), RULES, may_open=True)
    await log.queue_admin.configure("mail", {"share.auto.offset.reset": "earliest"})
    await log.writes.propose_append(DEFAULT, block(b"job"))
    _, taken = await console.call("POST", TAKE, basic("alice"), WAITING)
    receipts = {"receipts": [taken["jobs"][0]["receipt"]], "action": "accept"}
    assert await console.ask("POST", "/v1/queues/mail/settle", {}, receipts) == 204
    taking = console.ask("POST", TAKE, basic("alice"), WAITING)
    assert await remove_during(log, "user", taking) == 401


@run_by(simulated, ("n1",))
async def test_wait_does_not_begin_for_a_user_who_has_just_gone(cluster: SimulatedCluster) -> None:
    log, console = await one_console(cluster)
    access = Access(console.gate, "take", Operation.WORK, "alice", "")
    access.user = log.users.find("alice")
    await log.users.remove("alice")
    await asyncio.sleep(1)
    with pytest.raises(NotAuthenticated):
        async with access.watched():
            await asyncio.sleep(10)


@removals
@pytest.mark.parametrize("waits_for", ["group", "quota"])
@run_by(simulated, ("n1",))
async def test_grpc_call_ends(cluster: SimulatedCluster, *, removed: str, waits_for: str) -> None:
    log, console = await one_console(cluster)
    handlers = console.services.handlers
    in_process: Any = SimpleNamespace(channel=lambda: InProcessChannel(handlers))
    node = RemoteNode("n1:8400", in_process=in_process)
    login = login_metadata("alice", "a password")
    if waits_for == "quota":
        await log.admin.by_leader(ChangeQuota(QuotaEntity("*"), (10, None, None)))
        record = log_pb2.ProduceRequest(record=bytes(200))
        await node.log.Produce(record, metadata=login)
        call = node.log.Produce(record, metadata=login)
    else:
        attending = log_pb2.AttendGroupRequest(
            group="g", member_id="m", number=1, topics=["default"], session_timeout_ms=30_000
        )
        attending.release_timeout_ms = 30_000
        joined = await node.groups.AttendGroup(attending, metadata=login)
        attending.number = 2
        attending.generation = joined.generation
        attending.held.extend(joined.partitions)
        call = node.groups.AttendGroup(attending, metadata=login)
    with pytest.raises(grpc.aio.AioRpcError) as ended:
        await remove_during(log, removed, call)
    expected = "UNAUTHENTICATED" if removed == "user" else "PERMISSION_DENIED"
    assert ended.value.code().name == expected


class AlicesPort(Port):
    """A Kafka listener whose connections log in as alice."""

    async def connect(self, *, for_login: bool = False) -> Connection:
        connection = await super().connect()
        await connection.call(encoded(SCHEMAS["SaslHandshake"], 1, {"mechanism": "PLAIN"}))
        login = {"auth_bytes": b"\0alice\0a password"}
        await connection.call(encoded(SCHEMAS["SaslAuthenticate"], 1, login))
        return connection

    async def settle(self, api: str) -> None:
        """A node responds after the change."""


async def waiting_request(port: AlicesPort, api: str) -> tuple[int, dict[str, Any]]:
    """Prepare a request that waits for many seconds; return its version and its values."""
    talk = Conversation(port, "", 0, "")
    if api == "ShareFetch":
        member = {"group_id": "s", "member_id": "a"}
        topics = {"subscribed_topic_names": ["default"]}
        await talk.call("ShareGroupHeartbeat", 1, **JOINING | member | topics)
        session = Session(await talk.uuid_of("default"))
        return 2, session.fetching(**member) | {"max_wait_ms": 20_000}
    if api == "JoinGroup":
        joining = {
            "group_id": "g",
            "session_timeout_ms": 20_000,
            "rebalance_timeout_ms": 20_000,
            "protocol_type": "consumer",
            "protocols": [{"name": "p", "metadata": b""}],
        }
        await talk.call("JoinGroup", 3, **joining)
        return 3, joining
    return 11, fetching({"default": [0]}, 0) | {"max_wait_ms": 20_000, "min_bytes": 1}


@removals
@pytest.mark.parametrize("api", ["Fetch", "throttled Fetch", "ShareFetch", "JoinGroup"])
@run_by(simulated, ("n1",))
async def test_kafka_request_ends(cluster: SimulatedCluster, *, removed: str, api: str) -> None:
    log, _ = await one_console(cluster)
    authorizer = Authorizer()
    await follow_policy(log.policy, authorizer, is_strict=True)
    port = AlicesPort(cluster.machines["n1"], authorizer)
    await port.start()
    name = api.removeprefix("throttled ")
    version, values = await waiting_request(port, name)
    request = encoded(SCHEMAS[name], version, values)
    connection = await port.connect()
    if name != api:
        await log.admin.by_leader(ChangeQuota(QuotaEntity("*"), (None, 1, None)))
        await log.writes.propose_append(DEFAULT, block(b"record"))
        assert b"record" in await connection.call(request)
    response = await remove_during(log, removed, connection.call(request))
    assert bool(response) == (removed == "rule")
    denials = {Code.TOPIC_AUTHORIZATION_FAILED, Code.GROUP_AUTHORIZATION_FAILED}
    if response and api != "ShareFetch":
        assert denials & set(port.error_counts())
    await port.listener.stop(0)

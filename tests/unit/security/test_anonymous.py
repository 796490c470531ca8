"""With TLS, an anonymous client gets only the calls that need no permission."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import grpc
import pytest

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.base.runtime import ThreadWorker
from distlog.security.files import DiskFileReader
from distlog.security.logins import Logins
from distlog.security.policy import Action, Permission, Policy
from distlog.server.common.authorization import OPEN_WARNING, Authorization, AuthorizationSettings
from distlog.server.common.gate import NoAudit
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import QuotaEntity
from tests.support import grpc_server as grpc_serving
from tests.support import kafka_server as kafka_serving
from tests.support.authorizers import knows_policy
from tests.support.kafka_protocol import Key
from tests.support.one_node import OneNode, on_node
from tests.support.running import run_by
from tests.unit.security.operation_calls import CALLS, LISTED, NAME, Ports, is_denied, text_of

# With certificates no task watches for a lockout, which the end of the gRPC port would wait for.
TLS = AuthorizationSettings(is_encrypted=True, takes_certificates=True)
ONLY_CERTIFICATES = replace(TLS, needs_certificates=True)


class ClosableAudit(NoAudit):
    async def close(self, timeout_s: float) -> bool:
        return True


@asynccontextmanager
async def authorized(
    node: OneNode, settings: AuthorizationSettings
) -> AsyncIterator[Authorization]:
    worker = ThreadWorker("passwords")
    audit: Any = ClosableAudit()
    logins = Logins(node.log.users, worker, bytes)
    authorization = Authorization(node.log.policy, settings, DiskFileReader(), audit, bytes, logins)
    authorization.start()
    try:
        async with asyncio.timeout(120):
            await kafka_serving.until(lambda: knows_policy(authorization.authorizer))
            yield authorization
    finally:
        await authorization.stop()
        worker.close()


@run_by(on_node)
async def test_every_call_of_both_protocols_is_denied(node: OneNode) -> None:
    async with (
        authorized(node, TLS) as authorization,
        grpc_serving.serving(node, gate=authorization.gate) as grpc_port,
        kafka_serving.serving(node, gate=authorization.gate) as kafka_port,
    ):
        ports = Ports(node, grpc_port.channel, await kafka_port.connect())
        await ports.reset(())
        node.put_rules(())
        # As in 0.3.0, everybody may see that there are no quotas.
        describe = next(each for each in CALLS if each.method == Key.DESCRIBE_CLIENT_QUOTAS)
        assert not is_denied(await ports.send(describe))
        await node.log.admin.by_leader(ChangeQuota(QuotaEntity("other"), (1, None, None)))
        before = ports.state()
        for call in CALLS:
            response = await ports.send(call)
            if not is_denied(response):
                assert call.lists or set(call.operation.rights) <= set(LISTED), call
                assert NAME not in text_of(response), call
            assert (ports.state(), node.log.policy.current) == (before, Policy()), call
        servers = log_pb2_grpc.LogStub(grpc_port.channel).GetServers
        assert (await servers(log_pb2.GetServersRequest())).cluster_id


@pytest.mark.parametrize(
    ("settings", "rules", "is_allowed"),
    [
        (TLS, (), False),
        (TLS, (Permission("alice", "*", "*"),), False),
        (TLS, (Permission("alice", "*", "*"), Permission("*", NAME, "consume")), True),
        (AuthorizationSettings(is_encrypted=True, allows_anonymous=True), (), True),
        (AuthorizationSettings(), (), True),
    ],
)
@run_by(on_node)
async def test_anonymous_clients_need_rule_or_setting(
    node: OneNode,
    *,
    settings: AuthorizationSettings,
    rules: tuple[Permission, ...],
    is_allowed: bool,
) -> None:
    node.add_user("alice", "a password")
    node.put_rules(rules)
    async with authorized(node, settings) as authorization:
        assert authorization.authorizer.is_allowed("", Action.CONSUME, NAME) == is_allowed
        assert authorization.authorizer.is_allowed("alice", Action.CONSUME, NAME)


@run_by(on_node)
async def test_anonymous_rights_do_not_depend_on_users(node: OneNode) -> None:
    async with authorized(node, TLS) as authorization:
        is_allowed = partial(authorization.authorizer.is_allowed, action=Action.PRODUCE, topic=NAME)
        assert not is_allowed("")
        node.add_user("alice", "a password")
        assert not is_allowed("")
        await node.log.users.remove("alice")
        assert not is_allowed("")
        assert not authorization.gate.admits_all
        assert is_allowed("admin"), "a certificate still needs no rule"


@run_by(on_node)
async def test_tls_node_warns_of_missing_rules(
    node: OneNode, *, caplog: pytest.LogCaptureFixture
) -> None:
    async with authorized(node, replace(TLS, is_reachable=True)):
        assert caplog.messages == [OPEN_WARNING]


@run_by(on_node)
async def test_nameless_certificate_has_rights_until_first_user(node: OneNode) -> None:
    await node.append(b"one")
    async with (
        authorized(node, ONLY_CERTIFICATES) as authorization,
        grpc_serving.serving(node, gate=authorization.gate) as port,
    ):
        log: Any = log_pb2_grpc.LogStub(port.channel)
        stream = log.ConsumeStream(log_pb2.ConsumeRequest())
        await stream.read()
        node.add_user("alice", "a password")
        assert await stream.code() == grpc.StatusCode.PERMISSION_DENIED
        await node.log.users.remove("alice")
        assert await log.Consume(log_pb2.ConsumeRequest()).code() == grpc.StatusCode.OK

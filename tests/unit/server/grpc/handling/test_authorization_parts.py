"""A node's policy has only one source, and a missing policy is reported where that matters."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from distlog.base.runtime import SystemClock, ThreadWorker
from distlog.security.audit import AuditLog
from distlog.security.certificates import CLIENT
from distlog.security.files import DiskFileReader
from distlog.security.issue import Authority, general_name
from distlog.security.policy import Action, Permission
from distlog.security.rotated_file import RotatedFile
from distlog.server.common.authorization import TWO_POLICIES, Authorization, AuthorizationSettings
from tests.support.kafka_server import until
from tests.support.one_node import OneNode, on_node

ROOT = Permission("root", "*", "*")


def authorized(
    tmp_path: Path,
    settings: AuthorizationSettings,
    body: Callable[[Authorization, OneNode], Awaitable[None]],
) -> None:
    async def run(node: OneNode) -> None:
        policy = node.log.policy
        worker = ThreadWorker("audit")
        lines = RotatedFile(str(tmp_path / "audit.log"), size_max=1 << 20, count_max=2)
        audit = AuditLog(lines, worker, SystemClock(), str)
        authorization = Authorization(
            policy, settings, DiskFileReader(), audit, lambda size: bytes(size)
        )
        try:
            await body(authorization, node)
        finally:
            await authorization.stop()
            worker.close()

    on_node(run)


def with_file(tmp_path: Path) -> AuthorizationSettings:
    path = tmp_path / "policy.csv"
    path.write_text("p, root, *, *\n")
    return AuthorizationSettings(policy_path=str(path))


def test_file_wins_over_replicated_policy(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    eve = Permission("eve", "*", "*")

    async def body(authorization: Authorization, node: OneNode) -> None:
        def allowed() -> list[str]:
            is_allowed = authorization.authorizer.is_allowed
            return [each for each in ("", "eve", "root") if is_allowed(each, Action.CONSUME, "x")]

        node.put_rules((eve,))
        authorization.start()
        await until(lambda: node.log.policy.has_caught_up)
        assert allowed() == ["root"]
        node.log.policy.set_stale(False)
        assert caplog.messages == []
        # Only a node without the file can have made this change.
        node.put_rules((eve, Permission("*", "*", "*")))
        assert allowed() == ["root"]
        assert caplog.messages == [TWO_POLICIES]

    authorized(tmp_path, with_file(tmp_path), body)


@pytest.mark.parametrize("is_reachable", [False, True])
def test_reachable_node_warns_of_missing_policy(
    tmp_path: Path, is_reachable: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def run(node: OneNode) -> None:
        policy = node.log.policy
        worker = ThreadWorker("audit")
        lines = RotatedFile(str(tmp_path / "audit.log"), size_max=1 << 20, count_max=2)
        authorization = Authorization(
            policy,
            AuthorizationSettings(is_reachable=is_reachable),
            DiskFileReader(),
            AuditLog(lines, worker, SystemClock(), str),
            lambda size: bytes(size),
        )
        authorization.start()
        for _ in range(3):
            await asyncio.sleep(0)
            node.put_rules(())
        await authorization.stop()
        worker.close()

    on_node(run)
    warnings = [record.getMessage() for record in caplog.records]
    assert len(warnings) == (1 if is_reachable else 0)
    assert all("distlog acl add" in each for each in warnings)


def certificate(*names: str, unit: str = "") -> bytes:
    """Return a PEM certificate with the first name as CN and the others as hosts."""
    now = datetime.now(UTC)
    authority = Authority.new("ca", now, now + timedelta(days=1))
    hosts = [general_name(name) for name in names[1:]]
    return authority.sign(names[0], hosts, [CLIENT], now, authority.end, unit).certificate


def node_certificate() -> bytes:
    now = datetime.now(UTC)
    authority = Authority.new("ca", now, now + timedelta(days=1))
    return authority.node("n1", ["localhost"], now, authority.end).certificate


@pytest.mark.parametrize(
    ("name", "pem", "is_node"),
    [
        ("URI:distlog://node/{node}", node_certificate(), True),
        ("URI:distlog://node/{node}", certificate("distlog://node/n1"), False),
        ("CN:node-{node}", certificate("node-n1", "localhost"), True),
        ("CN:{node}", certificate("alice", "n1"), False),
        ("DNS:{node}.log.example", certificate("x", "localhost", "n1.log.example"), True),
        ("OU:{node}", certificate("x", unit="n1"), True),
        ("OU:nodes", certificate("n1", unit="nodes"), False),
        ("any", node_certificate(), False),
        ("", node_certificate(), False),
    ],
)
def test_node_is_identified_by_certificate(
    tmp_path: Path, name: str, pem: bytes, is_node: bool
) -> None:
    """As on the peer port, a name of this kind counts at any position, and similar names do not."""

    async def body(authorization: Authorization, node: OneNode) -> None:
        assert authorization.gate.is_node(pem, "n1") is is_node
        assert not authorization.gate.is_node(pem, "n2")
        assert not authorization.gate.is_node(pem, "")

    authorized(tmp_path, AuthorizationSettings(node_name=name), body)

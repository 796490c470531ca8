"""Rules and quotas that can match nobody are refused, or cause a warning."""

import asyncio

import pytest

from distlog.cli.admin import acl, quota
from distlog.errors import InvalidRequest
from distlog.security.audit import AuditLog
from distlog.security.files import DiskFileReader
from distlog.security.policy import Permission, RoleMembership
from distlog.security.unmatched_names import quota_warnings, subject_warnings
from distlog.server.common.authorization import Authorization, AuthorizationSettings
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import QuotaEntity
from tests.support.commands import parsed
from tests.support.grpc_server import Serving, serve
from tests.support.one_node import InlineWorker, OneNode, StoppedClock, on_node
from tests.support.running import run_by

GROUP_QUOTA = ChangeQuota(QuotaEntity("oidc-group:batch"), (1000, None, None))


def test_doubtful_names_are_found():
    assert subject_warnings(["*", "not yet a user", "oidc-group:a", "oidc:a:b"]) == []
    assert quota_warnings([("*", "*"), ("ANONYMOUS", ""), ("", "app")], {"writers"}) == []
    assert len(subject_warnings(["app-*", "app-*", "oidc:*", "User:alice"])) == 3
    for subject, client_id, words in (
        ("oidc:app-*", "", "no pattern"),
        ("", "app-*", "exact client id"),
        ("group:workers", "", "not to a group"),
        ("writers", "", "is a role"),
        ("anonymous", "", "the quota for ANONYMOUS"),
        ("alice ", "", "printable"),
    ):
        (warning,) = quota_warnings([(subject, client_id)], {"writers"})
        assert words in warning


@run_by(serve)
async def test_commands_warn_and_a_stored_group_quota_can_go(server: Serving, *, capsys):
    async def warned(command, arguments: str) -> str:
        address = f"127.0.0.1:{server.port}"
        namespace = parsed(command, None, *arguments.split(), "--server", address)
        if command is acl and namespace.command == "add":
            namespace.rules = acl.rules_of(namespace)
        await command.act(namespace)
        return capsys.readouterr().err

    with pytest.raises(InvalidRequest, match="not to a group"):
        await warned(quota, "set --subject oidc-group:batch --producer-byte-rate 1")
    with pytest.raises(InvalidRequest, match="not to a group"):
        server.node.log.quotas.check(GROUP_QUOTA)
    await server.node.log.admin.by_leader(GROUP_QUOTA)
    assert "'oidc-group:batch' limits nobody" in await warned(quota, "list")
    assert await warned(quota, "remove --subject oidc-group:batch") == ""
    assert await warned(acl, "add * * *") == ""
    assert await warned(acl, "add newcomer --role writers") == ""
    assert "warning: 'app-*' is no pattern" in await warned(acl, "add app-* produce a")
    assert "'app-*' is no pattern" in await warned(acl, "list")
    assert "'team-*' is no pattern" in await warned(acl, "add alice --role team-*")
    assert "the ACL rules for *" in await warned(acl, "add ANONYMOUS consume a")
    assert "is a role" in await warned(quota, "set --subject writers --producer-byte-rate 1")


def test_node_logs_each_doubtful_name_once(caplog):
    async def body(node: OneNode) -> None:
        audit = AuditLog(None, InlineWorker(), StoppedClock(0), str)
        settings = AuthorizationSettings(administrators=("ops-*", "*"))
        authorization = Authorization(node.log.policy, settings, DiskFileReader(), audit, bytes)
        node.log.quotas.follow(authorization.quotas_changed)
        authorization.start()
        await asyncio.sleep(0)
        rules = [Permission("admin", "*", "*"), Permission("app-*", "*", "*")]
        rules.append(RoleMembership("alice", "team-*"))
        node.put_rules(rules)
        await node.log.admin.by_leader(GROUP_QUOTA)
        node.put_rules(rules)
        assert not authorization.authorizer.is_allowed("app-1", "produce", "default")
        await authorization.stop()

    on_node(body)
    for name in ("'ops-*'", "'app-*'", "'team-*'", ":batch'", "is not everybody"):
        assert caplog.text.count(name) == 1, name

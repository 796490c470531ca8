"""A node warns once when no administrator can log in with a password."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from distlog.errors import DescriptorsExhausted
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import PolicyEnforcer
from distlog.security.lockout import LOCKOUT_WARNING, watch_for_lockout
from distlog.security.logins import Logins
from distlog.security.policy import Permission, Policy, RoleMembership, Rule
from tests.support.one_node import OneNode, on_node
from tests.unit.security.fake_worker import Worker

ROOT = Permission("root", "*", "*")
Step = Callable[[Authorizer, OneNode], object]


def watch(*steps: Step, is_encrypted: bool = True, **settings: Any) -> None:
    """Run each step, and let the check after it end."""

    async def body(node: OneNode) -> None:
        authorizer = Authorizer(administrators=["rescue"])
        logins = Logins(node.log.users, Worker(), bytes, **settings)  # type: ignore[arg-type]
        watching = asyncio.create_task(
            watch_for_lockout(authorizer, logins, is_encrypted=is_encrypted, delay_s=0)
        )
        for step in steps:
            step(authorizer, node)
            for _ in range(20):
                await asyncio.sleep(0)
        assert not watching.done()
        watching.cancel()

    on_node(body)


def having(rules: Sequence[Rule], *names: str) -> Step:
    def step(authorizer: Authorizer, node: OneNode) -> None:
        authorizer.replace(PolicyEnforcer(Policy(rules)))
        for name in names:
            node.add_user(name, "password")

    return step


@pytest.mark.parametrize(
    ("step", "settings", "warns"),
    [
        (having([]), {}, False),
        (having([ROOT]), {}, True),
        (having([ROOT], "alice"), {}, True),
        (having([ROOT], "alice", "root"), {}, False),
        (having([ROOT], "rescue"), {}, False),
        (having([ROOT, RoleMembership("alice", "root")], "alice"), {}, False),
        (having([Permission("*", "cluster:*", "administer")]), {}, False),
        (having([ROOT], "root"), {"is_encrypted": False}, True),
        (
            having([ROOT], "root"),
            {"is_encrypted": False, "allows_plaintext_passwords": True},
            False,
        ),
        (lambda authorizer, node: None, {}, False),
    ],
)
def test_warns_only_without_an_administrator(
    step: Step, settings: dict[str, bool], warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    watch(step, **settings)
    assert caplog.messages == ([LOCKOUT_WARNING] if warns else [])


def test_warns_once_for_each_lockout(caplog: pytest.LogCaptureFixture) -> None:
    other = Permission("other", "*", "*")
    watch(having([ROOT]), having([ROOT], "alice"), having([ROOT], "root"), having([other]))
    assert caplog.messages == [LOCKOUT_WARNING] * 2


def test_check_outlasts_shortage_of_descriptors(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: object) -> None:
        raise DescriptorsExhausted(path="casbin")

    monkeypatch.setattr(PolicyEnforcer, "decide", refuse)
    watch(having([ROOT]), lambda authorizer, node: monkeypatch.undo())
    assert LOCKOUT_WARNING in caplog.messages

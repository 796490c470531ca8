"""`distlog acl`: the rules it sends, its output, and the arguments it refuses before connecting."""

import json
from pathlib import Path

import pytest

from distlog.cli.admin import acl
from distlog.client import Rule
from distlog.errors import ConfigurationInvalid
from tests.support.commands import parsed
from tests.support.grpc_server import Serving, serve
from tests.support.running import run_by


def rules(tmp_path: Path, *arguments: str) -> list[Rule]:
    return acl.rules_of(parsed(acl, None, *arguments))


def test_rules_come_from_arguments(tmp_path: Path) -> None:
    assert rules(tmp_path, "add", "alice", "produce,consume", "orders-*") == [
        Rule("alice", "orders-*", "produce"),
        Rule("alice", "orders-*", "consume"),
    ]
    assert rules(tmp_path, "remove", "bob", "--role", "writers") == [Rule("bob", role="writers")]


def test_rules_come_from_file_in_list_format(tmp_path: Path) -> None:
    path = tmp_path / "policy.csv"
    path.write_text('# all of them\np, "a,b", *, *\n\ng, bob, writers\n')
    found = rules(tmp_path, "add", "--file", str(path))
    assert found == [Rule("a,b", "*", "*"), Rule("bob", role="writers")]
    path.write_text("\n".join(map(acl.rule_line, found)))
    assert rules(tmp_path, "add", "--file", str(path)) == found


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (("add",), "give SUBJECT ACTION TOPIC"),
        (("add", "alice"), "give SUBJECT ACTION TOPIC"),
        (("add", "alice", "produce"), "give SUBJECT ACTION TOPIC"),
        (("add", "alice", "produce", "--role", "x"), "give only SUBJECT --role ROLE"),
        (("add", "--role", "x"), "give only SUBJECT --role ROLE"),
        (("add", "alice", "produce", "x", "--file", "y"), "a --file with rules"),
    ],
)
def test_exactly_one_rule_source_is_required(
    tmp_path: Path, arguments: tuple[str, ...], problem: str
) -> None:
    with pytest.raises(ConfigurationInvalid, match=problem):
        rules(tmp_path, *arguments)


@pytest.mark.parametrize(
    ("text", "problem"),
    [("p, a, b", "line 1"), ("# none", "no ACL rules"), ("p,a,b,c\nx", "line 2")],
)
def test_empty_or_invalid_rule_file_is_refused(tmp_path: Path, text: str, problem: str) -> None:
    path = tmp_path / "policy.csv"
    path.write_text(text)
    with pytest.raises(ConfigurationInvalid, match=problem):
        rules(tmp_path, "add", "--file", str(path))


@run_by(serve)
async def test_changes_and_current_rules_are_printed(
    server: Serving, *, capsys: pytest.CaptureFixture[str]
) -> None:
    address = f"127.0.0.1:{server.port}"

    async def said(*arguments: str) -> str:
        place = ("--server", address)
        namespace = parsed(acl, None, *arguments, *place)
        if namespace.command != "list":
            namespace.rules = acl.rules_of(namespace)
        await acl.act(namespace)
        return capsys.readouterr().out

    assert await said("list") == "# there are no ACL rules: everybody may do everything\n"
    added = await said("add", "*", "*", "*")
    assert added == "added 1; the policy has 1 rule\n"
    assert json.loads(await said("add", "bob", "--role", "writers", "--json")) == {
        "added": 1,
        "rules": 2,
    }
    assert await said("list") == "p, *, *, *\ng, bob, writers\n"
    assert json.loads(await said("list", "--json")) == {
        "rules": [
            {"subject": "*", "topic": "*", "action": "*"},
            {"subject": "bob", "role": "writers"},
        ]
    }
    assert await said("remove", "bob", "--role", "writers") == (
        "removed 1; the policy has 1 rule\n"
    )
    assert await said("remove", "*", "*", "*", "--open") == (
        "removed 1; there are no ACL rules: everybody may do everything\n"
    )


def test_deny_applies_to_every_action(tmp_path: Path) -> None:
    denials = [Rule("bob", "pay", "deny-produce"), Rule("bob", "pay", "deny-consume")]
    assert rules(tmp_path, "add", "bob", "produce,consume", "pay", "--deny") == denials
    assert rules(tmp_path, "remove", "bob", "deny-produce,deny-consume", "pay") == denials
    for arguments in (
        ("bob", "deny-produce,consume", "pay"),
        ("bob", "--role", "staff", "--deny"),
        ("--file", "policy.csv", "--deny"),
    ):
        with pytest.raises(ConfigurationInvalid, match="--deny"):
            rules(tmp_path, "add", *arguments)

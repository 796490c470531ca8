"""Manage the ACL rules of a cluster: who may do what with which topic and consumer group."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

from distlog.cli.common.arguments import add_action
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import print_warning
from distlog.errors import ConfigurationInvalid
from distlog.security.policy import DENY
from distlog.security.policy_rows import parse_rows, spelling_problem
from distlog.security.unmatched_names import (
    is_for_anonymous,
    looks_like_pattern,
    subject_warnings,
    void_denial_problem,
)

if TYPE_CHECKING:
    from distlog.client import Client, Rule

EXAMPLES = (
    "distlog acl add admin administer '*'     # the first rule; from now on, everything without "
    "a rule is denied",
    "distlog acl add alice produce,consume 'orders-*'",
    "distlog acl add alice consume group:workers     # a consumer group; group:work* for several",
    "distlog acl add alice produce 'transaction:billing-*'     # Kafka's transactional ids",
    "distlog acl add bob --role writers       # bob may do what the role writers may do",
    "distlog acl add intern consume salaries --deny     # wins over every permission",
    "distlog acl list > policy.csv            # to restore it: distlog acl add --file policy.csv",
)
FILE_SIZE_MAX = 1 << 20
NO_POLICY = "there are no ACL rules: everybody may do everything"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="command", required=True, metavar="ACTION")
    add = add_action(
        actions,
        "add",
        "add ACL rules; existing ones stay as they are",
        EXAMPLES[1],
        EXAMPLES[2],
    )
    _add_rules(add)
    remove = add_action(
        actions, "remove", "remove rules", "distlog acl remove alice produce 'orders-*'"
    )
    _add_rules(remove)
    remove.add_argument(
        "--open",
        action="store_true",
        help=(
            "also remove the last rules, and the protection that a policy file has left; then "
            "everybody may do everything"
        ),
    )
    add_action(
        actions,
        "list",
        "show the ACL rules in the format of a policy file",
        "distlog acl list > policy.csv",
    )


def _add_rules(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "subject",
        nargs="?",
        metavar="SUBJECT",
        help="the principal: a user, a certificate's subject, a role, or * for everybody",
    )
    parser.add_argument(
        "action",
        nargs="?",
        metavar="ACTION,...",
        help="produce, consume, describe, create, administer, or * for all of them",
    )
    parser.add_argument(
        "topic",
        nargs="?",
        metavar="TOPIC",
        help=(
            "a topic, or a prefix followed by *; group:NAME for a consumer group; transaction:ID "
            "for a transactional id; schema:NAME for a schema subject; topic:* "
            "for all topics; cluster:* for the cluster; * for everything"
        ),
    )
    parser.add_argument(
        "--deny",
        action="store_true",
        help=f"the rule denies the actions, whatever others allow; lists show it as {DENY}ACTION",
    )
    parser.add_argument("--role", metavar="ROLE", help="give SUBJECT this role, instead of a rule")
    parser.add_argument(
        "--file",
        metavar="FILE",
        help=(
            "read the rules from this file, or - for standard input. Its lines are "
            "`p, SUBJECT, TOPIC, ACTION` and `g, SUBJECT, ROLE`"
        ),
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help=(
            "change the rules even if you can then no longer change them yourself, or if the "
            "principal of a deny rule looks wrong"
        ),
    )


def run(namespace: argparse.Namespace) -> int:
    # Check the arguments before calling the cluster.
    namespace.rules = [] if namespace.command == "list" else rules_of(namespace)
    asyncio.run(act(namespace))
    return 0


async def act(namespace: argparse.Namespace) -> None:
    """Change or list the rules, and print the result."""
    await print_action(namespace, ACTIONS[namespace.command])


async def add_rules(client: Client, namespace: argparse.Namespace) -> ActionResult:
    change = await client.change_policy(add=namespace.rules, force=namespace.force)
    warn_of_subjects(namespace.rules)
    fields = {"added": change.added_count, "rules": change.rule_count}
    return fields, f"added {change.added_count}; {state(change.rule_count)}"


async def remove_rules(client: Client, namespace: argparse.Namespace) -> ActionResult:
    change = await client.change_policy(
        remove=namespace.rules, may_open=namespace.open, force=namespace.force
    )
    fields = {"removed": change.removed_count, "rules": change.rule_count}
    return fields, f"removed {change.removed_count}; {state(change.rule_count)}"


def warn_of_subjects(rules: Iterable[Rule]) -> None:
    doubtful = (rule for rule in rules if not is_for_anonymous(rule.subject, rule.action))
    names = (name for rule in doubtful for name in (rule.subject, rule.role))
    for warning in subject_warnings(names):
        print_warning(warning)


def state(rule_count: int) -> str:
    if not rule_count:
        return NO_POLICY
    return "the policy has 1 rule" if rule_count == 1 else f"the policy has {rule_count} rules"


async def list_rules(client: Client, namespace: argparse.Namespace) -> ActionResult:
    rules = await client.policy()
    warn_of_subjects(rules)
    lines = [rule_line(rule) for rule in rules] or [f"# {NO_POLICY}"]
    return {"rules": [rule_fields(rule) for rule in rules]}, "\n".join(lines)


ACTIONS: dict[str, Callable[[Client, argparse.Namespace], Awaitable[ActionResult]]] = {
    "add": add_rules,
    "remove": remove_rules,
    "list": list_rules,
}


def rules_of(namespace: argparse.Namespace) -> list[Rule]:
    """Return the rules that the arguments name.

    Raises ConfigurationInvalid if the arguments name no rule, or name rules in two ways.
    """
    from distlog.client import Rule

    command = f"distlog acl {namespace.command}"
    subject = namespace.subject
    action = namespace.action
    topic = namespace.topic
    if namespace.deny and (namespace.file is not None or namespace.role is not None):
        raise ConfigurationInvalid("--deny", f"needs SUBJECT ACTION TOPIC; a file has {DENY}ACTION")
    if namespace.file is not None:
        if subject or namespace.role:
            raise ConfigurationInvalid(command, "specify one rule, or a --file with rules")
        return read_rules(namespace.file)
    if namespace.role is not None:
        if not subject or action:
            raise ConfigurationInvalid(command, "give only SUBJECT --role ROLE")
        return [Rule(subject, role=namespace.role)]
    if namespace.command == "remove" and namespace.open and not subject:
        return []
    if not (subject and action and topic):
        raise ConfigurationInvalid(
            command, "give SUBJECT ACTION TOPIC, SUBJECT --role ROLE, or --file FILE"
        )
    actions = action.split(",")
    if namespace.deny:
        actions = [DENY + each.removeprefix(DENY) for each in actions]
    if len({each.startswith(DENY) for each in actions}) > 1:
        raise ConfigurationInvalid(command, f"{action} both denies and allows: use --deny for all")
    adds_denial = namespace.command == "add" and actions[0].startswith(DENY)
    if adds_denial and not namespace.force and (problem := void_denial_problem(subject)):
        raise ConfigurationInvalid(command, f"{problem}. Pass --force if that is the exact name")
    return [Rule(subject, topic, each) for each in actions]


def read_rules(path: str) -> list[Rule]:
    """Return the rules of a policy file.  Raises ConfigurationInvalid, OSError."""
    from distlog.client import Rule

    if path == "-":
        data = sys.stdin.buffer.read(FILE_SIZE_MAX + 1)
    else:
        with open(path, "rb") as file:
            data = file.read(FILE_SIZE_MAX + 1)
    if len(data) > FILE_SIZE_MAX:
        raise ConfigurationInvalid("--file", f"{path} is larger than {FILE_SIZE_MAX} bytes")
    rules = []
    for _, (kind, subject, *values) in parse_rows(data, "--file", path):
        rules.append(Rule(subject, *values) if kind == "p" else Rule(subject, role=values[0]))
    if not rules:
        raise ConfigurationInvalid("--file", f"{path} has no ACL rules")
    return rules


def rule_line(rule: Rule) -> str:
    """Return a rule as a line of a policy file."""
    subject = _quoted(rule.subject, is_forced=looks_like_pattern(rule.subject))
    if rule.role:
        return f"g, {subject}, {_quoted(rule.role)}"
    return f"p, {subject}, {_quoted(rule.topic)}, {rule.action}"


def _quoted(value: str, *, is_forced: bool = False) -> str:
    """Quote a value as in CSV if it contains a special character."""
    if not (is_forced or any(each in value for each in ',"#') or spelling_problem(value)):
        return value
    doubled = value.replace('"', '""')
    return f'"{doubled}"'


def rule_fields(rule: Rule) -> dict[str, str]:
    """Return the JSON fields of a rule."""
    if rule.role:
        return {"subject": rule.subject, "role": rule.role}
    return {"subject": rule.subject, "topic": rule.topic, "action": rule.action}

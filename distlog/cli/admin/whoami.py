"""Show who you are to the cluster: your principal, token groups, ACL rules and quotas.

This needs no permission, so it also explains why other commands are denied.
"""

from __future__ import annotations

import argparse
import asyncio
from dataclasses import asdict
from typing import TYPE_CHECKING

from distlog.base.display import printable, time_text
from distlog.cli.admin.acl import rule_fields, rule_line
from distlog.cli.admin.quota import quota_table
from distlog.cli.common.arguments import ACTION_TIMEOUT_S, add_server_argument, add_timeout_argument
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import print_warning

if TYPE_CHECKING:
    from distlog.client import Client, Identity

EXAMPLES = ("distlog whoami --token-file token",)
LABEL_WIDTH = 9


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_server_argument(parser)
    add_timeout_argument(parser, ACTION_TIMEOUT_S)
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(namespace: argparse.Namespace) -> int:
    asyncio.run(print_action(namespace, describe))
    return 0


async def describe(client: Client, namespace: argparse.Namespace) -> ActionResult:
    """Return the caller's identity twice: as the fields for --json, and as text."""
    identity = await client.whoami()
    if namespace.token_file and identity.login != "token":
        print_warning("the node ignores your token, because it has no --oidc-issuer")
    if namespace.user and identity.login != "password":
        print_warning("the node ignores your password, because the cluster has no users")
    login = identity.login
    if identity.whole_subject:
        login += f", with the whole subject {printable(identity.whole_subject)}"
    if identity.expires_ms is not None:
        login += f", until {time_text(identity.expires_ms)}"
    sections = {
        "subject": [printable(identity.subject) or "anonymous"],
        "login": [login],
        "groups": list(map(printable, identity.groups)),
        "rules": _rule_lines(identity),
        "quotas": quota_table(identity.quotas).splitlines() if identity.quotas else [],
    }
    indent = "\n" + " " * LABEL_WIDTH
    lines = [
        label.ljust(LABEL_WIDTH) + (indent.join(values) or "none")
        for label, values in sections.items()
    ]
    fields = {**asdict(identity), "rules": list(map(rule_fields, identity.rules))}
    return fields, "\n".join(lines)


def _rule_lines(identity: Identity) -> list[str]:
    lines = list(map(rule_line, identity.rules))
    if identity.is_administrator:
        return ["you may do everything, as one of --acl-administrators", *lines]
    if identity.needs_no_rule:
        return ["you may do everything, because the cluster has no ACL rules"]
    if identity.has_own_model:
        return ["unknown, because the node has --acl-model: see its --acl-policy"]
    return lines or ["none, so everything is denied: ask an administrator for `distlog acl add`"]

"""Limit the bytes that clients write and read, and their share of a node's time.

A quota is for a principal (--subject), a client id, or both. The name * stands for each one without
a quota of its own. Each node slows down the clients that exceed their limits, whether they use
gRPC, Kafka's protocol or HTTP.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from distlog.base.display import printable, size_text
from distlog.cli.common.arguments import add_action
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import print_warning, table
from distlog.cli.common.units import size
from distlog.errors import ConfigurationInvalid, DistlogError
from distlog.security.unmatched_names import quota_warnings

if TYPE_CHECKING:
    from distlog.client import Client, ClientQuota, QuotaUsage

NONE = "none"
LIMITS = ("producer_byte_rate", "consumer_byte_rate", "request_percentage")
HEADINGS = ("SUBJECT", "CLIENT ID", "WRITES", "READS", "TIME")
NO_QUOTAS = "# there are no quotas, so the nodes meter nobody"
EXAMPLES = (
    "distlog quota set --subject alice --producer-byte-rate 5MiB --consumer-byte-rate 20MiB",
    "distlog quota set --subject '*' --request-percentage 25   # for each other principal",
    "distlog quota usage                                       # who uses what",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="command", required=True, metavar="ACTION")
    setting = add_action(actions, "set", "set limits, and keep the others", *EXAMPLES[:2])
    removal = "distlog quota remove --subject alice"
    for each in (setting, add_action(actions, "remove", "remove all limits of a quota", removal)):
        each.add_argument(
            "--subject",
            metavar="NAME",
            default="",
            help=(
                "the principal, as in ACL rules; ANONYMOUS for unauthenticated clients, * for each "
                "principal"
            ),
        )
        each.add_argument(
            "--client-id", metavar="ID", default="", help="as clients name it; * for each id"
        )
    for flag, what in (("--producer-byte-rate", "write"), ("--consumer-byte-rate", "read")):
        setting.add_argument(
            flag, type=byte_rate, metavar="SIZE|none", help=f"bytes to {what} in a second, as 5MiB"
        )
    setting.add_argument(
        "--request-percentage",
        type=percentage,
        metavar="N|none",
        help="share of a node's time; 100 is its whole core",
    )
    add_action(actions, "list", "show the quotas", "distlog quota list")
    add_action(actions, "usage", "show who uses what, and who is slowed down", EXAMPLES[2])


def byte_rate(text: str) -> int:
    """Parse bytes per second; `none` is 0."""
    return 0 if text == NONE else size(text.removesuffix("/s"))


def percentage(text: str) -> float:
    """Parse a percentage above 0; `none` is 0."""
    with contextlib.suppress(ValueError):
        value = float(text.removesuffix("%"))
        if 0 < value < math.inf:
            return value
    if text == NONE:
        return 0.0
    raise argparse.ArgumentTypeError(f"must be a number above 0, or {NONE}, not {text!r}")


def run(namespace: argparse.Namespace) -> int:
    if namespace.command in ("set", "remove") and not (namespace.subject or namespace.client_id):
        raise ConfigurationInvalid("--subject", "or --client-id is required; * stands for each")
    if namespace.command == "set" and all(getattr(namespace, each) is None for each in LIMITS):
        problem = "name --producer-byte-rate, --consumer-byte-rate or --request-percentage"
        raise ConfigurationInvalid("distlog quota set", problem)
    asyncio.run(act(namespace))
    return 0


async def act(namespace: argparse.Namespace) -> None:
    """Run the action, and print its result."""
    await print_action(namespace, result_of)


async def result_of(client: Client, namespace: argparse.Namespace) -> ActionResult:
    """Run the action; return its result for --json, and as text.

    After a change, the result is the new list of quotas.
    """
    if namespace.command == "usage":
        usage = await client.quota_usage()
        text = table(("NODE", *HEADINGS, "THROTTLED"), list(map(_usage_cells, usage)))
        if not usage and not await client.list_quotas():
            text = NO_QUOTAS
        return {"usage": list(map(asdict, usage))}, text
    if namespace.command != "list":
        # The action `remove` has no flags for limits, so it sets all of them to 0.
        limits: dict[str, Any] = {each: getattr(namespace, each, 0) for each in LIMITS}
        await client.set_quota(subject=namespace.subject, client_id=namespace.client_id, **limits)
    quotas = await client.list_quotas()
    roles: set[str] = set()
    if namespace.command == "set":
        # A node with a policy file does not show its rules.  It writes the warnings to its own log.
        with contextlib.suppress(DistlogError):
            roles = {rule.role for rule in await client.policy() if rule.role}
    for warning in quota_warnings([(each.subject, each.client_id) for each in quotas], roles):
        print_warning(warning)
    return {"quotas": list(map(asdict, quotas))}, quota_table(quotas) if quotas else NO_QUOTAS


def quota_table(quotas: Sequence[ClientQuota]) -> str:
    return table(HEADINGS, list(map(_quota_cells, quotas)))


def _rate_text(rate: float) -> str:
    return f"{size_text(int(rate))}/s"


def _percentage_text(value: float) -> str:
    """Return a percentage with three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:g} %"


# The formatter for each of LIMITS.
FORMATS: tuple[Callable[[float], str], ...] = (_rate_text, _rate_text, _percentage_text)


def _names(quota: ClientQuota) -> list[str]:
    return [printable(quota.subject) or "-", printable(quota.client_id) or "-"]


def _quota_cells(quota: ClientQuota) -> list[str]:
    limits = zip(FORMATS, (getattr(quota, each) for each in LIMITS), strict=True)
    return _names(quota) + [text(limit) if limit else "-" for text, limit in limits]


def _usage_cells(usage: QuotaUsage) -> list[str]:
    used = usage.write_rate, usage.read_rate, round(usage.time_percentage, 1)
    cells = [usage.node_id, *_names(usage.quota)]
    for text, value, name in zip(FORMATS, used, LIMITS, strict=True):
        limit = getattr(usage.quota, name)
        cells.append(f"{text(value)} of {text(limit)}" if limit else text(value))
    share = usage.throttled_percentage
    return [*cells, f"{math.ceil(share)} % of the time" if share else "no"]

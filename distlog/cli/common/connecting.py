"""Opens a client for the cluster at `--server`."""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import TYPE_CHECKING, Any

from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.arguments import server_addresses
from distlog.cli.common.terminal import print_note, print_waiting
from distlog.errors import ConfigurationInvalid, DistlogError, NoLeader, Unreachable
from distlog.security.key_files import read_password

if TYPE_CHECKING:
    from grpc import ChannelCredentials

    from distlog.client import Client

# The result of an action for --json, and as text.
ActionResult = tuple[dict[str, Any], str]
# A cluster that is just starting may take this long for its first answer.
FIRST_CONTACT_TIMEOUT_S = 5.0
FIRST_CONTACT_PAUSE_S = 0.2
# After this long without success, a command says what it waits for.  An election is over by then.
SILENCE_MAX_S = 3.0
# Longer than an attempt and a pause.  A longer gap between two failures begins a new series.
SERIES_GAP_S = 8.0


@asynccontextmanager
async def connected(
    namespace: argparse.Namespace,
    *,
    timeout_s: float,
    first_contact_timeout_s: float = FIRST_CONTACT_TIMEOUT_S,
) -> AsyncIterator[Client]:
    """Open a client for the cluster at `--server`; close it at the end.

    `timeout_s` is the deadline of each call.  Raises Unreachable if no node answers at first within
    that time, or within `first_contact_timeout_s` if that is shorter.  See `reach`.
    """
    addresses = server_addresses(namespace)
    identity = identity_of(namespace)
    # Imported here, so that a mistake in the flags is reported without loading gRPC.
    from distlog.client import Client

    waiting = WaitNotice(asyncio.get_running_loop().time)
    async with Client(
        addresses,
        timeout_s=timeout_s,
        random=Random(),
        **identity,
        on_retry=waiting.failed,
    ) as client:
        await reach(client, timeout_s, first_contact_timeout_s)
        yield client


@asynccontextmanager
async def connected_to_shard(
    namespace: argparse.Namespace, *, timeout_s: float, changes_members: bool = False
) -> AsyncIterator[Client]:
    """As `connected`, for calls about the nodes of the shard in `--shard`.

    Raises ConfigurationInvalid if there is no such shard, or if a change may be meant for another.
    """
    async with connected(namespace, timeout_s=timeout_s, first_contact_timeout_s=0) as client:
        from distlog.client.admin import at_shard, routing_of

        routing = routing_of(client)
        shard = namespace.shard or CONTROLLER
        if shard not in (CONTROLLER, *routing.shards.by_number):
            problem = f"there is no shard {shard}: see `distlog shard list`"
            raise ConfigurationInvalid("--shard", problem)
        found = map(routing.shard_at, server_addresses(namespace))
        given = {each for each in found if each is not None}
        if namespace.shard is None and changes_members and given and CONTROLLER not in given:
            problem = f"is required, because --server lists nodes of shard {min(given)}"
            raise ConfigurationInvalid("--shard", problem)
        yield at_shard(client, shard)


async def print_action(
    namespace: argparse.Namespace,
    action: Callable[[Client, argparse.Namespace], Awaitable[ActionResult]],
) -> None:
    """Run the action, and print its result."""
    async with connected(namespace, timeout_s=namespace.timeout) as client:
        fields, text = await action(client, namespace)
    print(json.dumps(fields, indent=2) if namespace.json else text)


class WaitNotice:
    """Prints one line about the cause if a command has to wait for long."""

    def __init__(self, now: Callable[[], float]) -> None:
        """Begin without a failure.  `now` is a monotonic clock, in seconds."""
        self._now = now
        # When the current series of failures began, and the time of the last failure.
        self._began_at = float("-inf")
        self._failed_at = float("-inf")
        self._has_warned = False

    def failed(self, error: DistlogError) -> None:
        """Record a failure after which there may be another attempt."""
        if type(error) is NoLeader:
            self.waits(f"for a leader: {error.problem}")
        else:
            self.waits(f"after an error: {error}")

    def waits(self, cause: str) -> None:
        """Record that the command still waits.  `cause` continues the word "waiting"."""
        now = self._now()
        if now - self._failed_at > SERIES_GAP_S:
            self._began_at = now
        self._failed_at = now
        if now - self._began_at >= SILENCE_MAX_S and not self._has_warned:
            self._has_warned = True
            print_waiting(cause)


def tls_credentials_of(namespace: argparse.Namespace) -> ChannelCredentials | None:
    """Return the credentials from `--tls-ca`, `--tls-cert` and `--tls-key`; None without them.

    Raises ConfigurationInvalid.
    """
    ca = namespace.tls_ca
    cert = namespace.tls_cert
    key = namespace.tls_key
    if not (ca or cert or key):
        return None
    # Imported here, because most commands need no certificates.
    from distlog.client.tls import tls_credentials

    return tls_credentials(ca or "", cert or "", key or "")


def identity_of(namespace: argparse.Namespace) -> dict[str, Any]:
    """Return the arguments of a `Client` for encryption and login.  Raises ConfigurationInvalid."""
    user = namespace.user or ""
    path = namespace.password_file
    if bool(user) != bool(path):
        flag, other = ("--password-file", "--user") if user else ("--user", "--password-file")
        raise ConfigurationInvalid(flag, f"is required with {other}")
    if user and namespace.token_file:
        problem = "exclude each other: give one of them, and check their variables"
        raise ConfigurationInvalid("--user and --token-file", problem)
    return {
        "credentials": tls_credentials_of(namespace),
        "user": user,
        "password": read_password("--password-file", path) if path else "",
        "token_file": namespace.token_file,
        "insecure_passwords": namespace.insecure_passwords,
    }


async def reach(client: Client, timeout_s: float, retry_for_s: float) -> None:
    """Return when a node answers, whether there is a leader or not.

    Silent nodes get a second, longer attempt even after `retry_for_s`: a distant node or a slow
    name server needs more time than the client's first question has.
    """
    from distlog.client.admin import routing_of
    from distlog.client.node_admin import connect_to_any
    from distlog.client.transport.connections import SILENCE_MIN_S

    loop = asyncio.get_running_loop()
    began_at = loop.time()
    deadline = began_at + min(timeout_s, retry_for_s)
    may_be_distant = True
    is_noted = False
    while True:
        try:
            await client.servers()
        except Unreachable as error:
            if may_be_distant and SILENCE_MIN_S <= loop.time() - began_at < timeout_s:
                may_be_distant = False
                wait_s = min(timeout_s, FIRST_CONTACT_TIMEOUT_S)
                if await connect_to_any(routing_of(client), wait_s):
                    continue
            if loop.time() >= deadline:
                raise
            if not is_noted:
                print_note(f"waiting for the cluster: {error}")
                is_noted = True
        else:
            return
        await asyncio.sleep(FIRST_CONTACT_PAUSE_S)

"""A follower that cannot apply entries: its console passes on no outdated login, and soon it refuses all logins and reads."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from distlog.cluster.replica.staleness import LAG_MAX_S, LEADERLESS_S
from distlog.errors import NoLeader, NotLeader
from distlog.node.config import load
from distlog.node.console_port import ConsoleInterfaces, ConsolePort
from distlog.security.authorizer import Authorizer
from distlog.security.logins import Logins
from distlog.security.policy import Permission
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate
from distlog.server.grpc.services import Services
from distlog.server.http.gateway import Caller
from tests.support.fake_users import user_with
from tests.support.partitions import DEFAULT
from tests.support.secured_server import RecordedAudit
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, followers, led, log_of, records_of, simulated
from tests.support.virtual_loop import VirtualClock
from tests.unit.security.fake_worker import Worker

RECORDS = "/v1/topics/default/records"
RULES = [Permission(name, "*", "*") for name in ("alice", "bob", "rescue")]


def basic(name: str) -> dict[str, str]:
    return {"authorization": f"Basic {b64encode(f'{name}:a password'.encode()).decode()}"}


class Console:
    """The console of a machine, without a socket.  The user `rescue` is from the node's settings."""

    def __init__(self, cluster: SimulatedCluster, machine: Machine) -> None:
        log, authorizer, random_bytes = log_of(machine), Authorizer(), Random(1).randbytes
        self._following = asyncio.create_task(
            follow_policy(log.policy, authorizer, is_strict=False, users=log.users)
        )
        worker: Any = Worker()
        local_users = [user_with("rescue", "a password")]
        logins = Logins(
            log.users, worker, random_bytes, takes_open_passwords=True, local_users=local_users
        )
        self.audit = RecordedAudit()
        gate = Gate(authorizer, self.audit, random_bytes, logins=logins)
        self.services = Services(log, random_bytes=random_bytes, now=cluster.loop.time, gate=gate)
        config, node = load({"node_id": machine.name}, {}), machine.node
        interfaces = ConsoleInterfaces(VirtualClock(cluster.loop), worker, worker)
        assert node is not None
        self._app = ConsolePort(config, node, gate, self.services, interfaces)._server.app
        self.cookie: dict[str, str] = {}

    async def ask(self, method: str, path: str, login: dict[str, str], body: Any = None) -> int:
        """Return the status of a request, and keep the cookie that it sets."""
        headers = {"host": "localhost", "content-type": "application/json", **login}
        scope = {
            "type": "http",
            "method": method,
            "path": path,
            "raw_path": path.encode(),
            "query_string": b"",
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            "state": {"tls": None, "connection": SimpleNamespace(trust=lambda: None)},
        }
        sent: list[Any] = []

        async def receive() -> Any:
            return {"type": "http.request", "body": json.dumps(body).encode()}

        async def send(message: Any) -> None:
            sent.append(message)

        await self._app(scope, receive, send)
        if cookie := dict(sent[0]["headers"]).get(b"set-cookie"):
            self.cookie = {"cookie": cookie.decode().partition(";")[0]}
        return int(sent[0]["status"])

    async def log_in(self, name: str) -> int:
        return await self.ask("POST", "/v1/session", {}, {"user": name, "password": "a password"})


async def consoles_of(cluster: SimulatedCluster) -> tuple[dict[str, Console], Machine]:
    """Add users and rules; return the consoles, and a follower at which alice has logged in."""
    log = await led(cluster)
    await log.policy.change(RULES, ())
    for name in ("alice", "bob"):
        await log.users.set(user_with(name, "a password"))
    consoles = {name: Console(cluster, each) for name, each in cluster.machines.items()}
    follower = followers(cluster)[0]
    await asyncio.sleep(1)
    for name in ("rescue", "bob", "alice"):
        assert await consoles[follower.name].log_in(name) == 200
    return consoles, follower


async def fill(cluster: SimulatedCluster, machine: Machine) -> None:
    """Fill a follower's disk, and return when it has stopped applying entries."""
    machine.disk.capacity, log = machine.disk.used, await led(cluster)
    while log.status().applied_index - log_of(machine).status().applied_index < 20:
        await log.propose_append(DEFAULT, block(bytes(20_000)))


@pytest.mark.parametrize("change", ["removed", "new password"])
def test_leader_refuses_an_outdated_login(change: str) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        consoles, follower = await consoles_of(cluster)
        console, log = consoles[follower.name], await led(cluster)
        await fill(cluster, follower)
        if change == "removed":
            await log.users.remove("alice")
        else:
            await log.users.set(user_with("alice", "another password"))
        for login in (basic("alice"), console.cookie):
            assert await console.ask("POST", RECORDS, login, "alice") == 401
            assert await console.ask("POST", "/v1/topics", login, {"name": "hers"}) in (401, 503)
            assert await console.ask("GET", "/v1/groups", login) == 401
        assert log.partition_counts() == {"default": 1}
        notes = consoles[log.nodes().leader_id].audit.notes
        assert {(each["subject"], each["outcome"]) for each in notes} == {("alice", "DENIED")}
        for name in ("bob", "rescue"):
            assert await console.ask("POST", RECORDS, basic(name), name) == 201
        written = [each for each in await records_of(log) if any(each)]
        assert written == [b'"bob"', b'"rescue"']

    simulated(story)


def test_stale_follower_refuses_logins_and_reads_until_it_catches_up() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        consoles, follower = await consoles_of(cluster)
        console, log = consoles[follower.name], log_of(follower)
        await fill(cluster, follower)
        await asyncio.sleep(LAG_MAX_S - 3)
        assert await console.ask("GET", "/v1/topics", console.cookie) == 200
        assert log.readiness().is_ready
        await asyncio.sleep(3)
        assert "refuses logins and reads" in log.readiness().text
        assert not log.readiness().is_ready
        assert await console.log_in("bob") == 503
        for login in (basic("alice"), basic("rescue"), console.cookie, {}):
            for path in (RECORDS, "/v1/topics", "/v1/cluster"):
                assert await console.ask("GET", path, login) == 503
        calls, caller = console.services.calls.unary, Caller("alice", "")
        with pytest.raises(NoLeader, match="behind its leader"):
            await calls["log.v1.Log.Consume"](b"", caller)
        with pytest.raises(NotLeader):
            await calls["log.v1.Log.Produce"](b"", caller)
        follower.disk.capacity = None
        assert await cluster.wait_until(lambda: log.readiness().is_ready, "caught up")
        assert await console.ask("GET", "/v1/topics", console.cookie) == 200

    simulated(story)


def test_stale_follower_serves_without_a_leader_but_not_in_an_election() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        consoles, follower = await consoles_of(cluster)
        console, policy = consoles[follower.name], log_of(follower).policy
        await fill(cluster, follower)
        await asyncio.sleep(LAG_MAX_S + 1)
        seen = [policy.is_stale]
        policy.changed.append(lambda: seen.append(policy.is_stale))
        others = set(cluster.machines) - {follower.name}
        cluster.network.partition([follower.name], others)
        assert await cluster.wait_until(lambda: not log_of(follower).has_leader, "no leader")
        await asyncio.sleep(LEADERLESS_S - 1)
        assert seen == [True]
        await asyncio.sleep(1.5)
        for path in ("/v1/topics", "/v1/cluster"):
            assert await console.ask("GET", path, basic("bob")) == 200
        cluster.network.heal()
        assert await cluster.wait_until(lambda: log_of(follower).has_leader, "a leader")
        await asyncio.sleep(0.5)
        assert seen == [True, False, True]

    simulated(story)


def test_full_follower_of_an_idle_cluster_is_not_stale() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        consoles, follower = await consoles_of(cluster)
        follower.disk.capacity = follower.disk.used
        await asyncio.sleep(2 * LAG_MAX_S)
        assert await consoles[follower.name].ask("GET", "/v1/topics", basic("bob")) == 200

    simulated(story)

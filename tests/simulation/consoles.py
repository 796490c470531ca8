"""The consoles of a simulated cluster with users and rules."""

import asyncio
import json
from base64 import b64encode
from collections.abc import Sequence
from random import Random
from types import SimpleNamespace
from typing import Any

from distlog.node.config import load
from distlog.node.console_port import ConsoleInterfaces, ConsolePort
from distlog.node.self_report import Vitals
from distlog.security.authorizer import Authorizer
from distlog.security.logins import Logins
from distlog.security.policy import Permission
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate
from distlog.server.grpc.admin.node_facts import NodeFacts
from distlog.server.grpc.services import Services
from distlog.server.http.limits import ConsoleLimits
from tests.support.partitions import DEFAULT
from tests.support.secured_server import RecordedAudit
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, followers, log_of, wait_for_leader
from tests.support.tokens import tokens_of
from tests.support.users import user_with
from tests.support.virtual_loop import VirtualClock
from tests.unit.security.fake_worker import Worker

RULES = [Permission(name, "*", "*") for name in ("alice", "bob", "rescue")]


def basic(name: str) -> dict[str, str]:
    return {"authorization": f"Basic {b64encode(f'{name}:a password'.encode()).decode()}"}


class Console:
    """The console of a machine, without a socket.

    The user `rescue` is from the node's settings.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        machine: Machine,
        limits: ConsoleLimits | None = None,
        local_names: Sequence[str] = ("rescue",),
        *,
        has_issuer: bool = False,
        **settings: str,
    ) -> None:
        log = log_of(machine)
        authorizer = Authorizer()
        random_bytes = Random(1).randbytes
        self._following = asyncio.create_task(
            follow_policy(log.policy, authorizer, is_strict=False, users=log.users)
        )
        worker: Any = Worker()
        local_users = [user_with(name, "a password") for name in local_names]
        self.clock = VirtualClock(cluster.loop)
        logins = Logins(
            log.users,
            worker,
            random_bytes,
            allows_plaintext_passwords=True,
            local_users=local_users,
            tokens=tokens_of(self.clock) if has_issuer else None,
            clock=self.clock,
        )
        self.audit = RecordedAudit()
        self.gate = Gate(authorizer, self.audit, random_bytes, logins=logins)
        config = load({"node_id": machine.name, **settings}, {})
        node = machine.node
        assert node is not None
        vitals = Vitals(config, node, self.gate, self.clock, credentials=None, disk_size=lambda: 0)
        self.services = Services(
            log,
            random_bytes=random_bytes,
            now=cluster.loop.time,
            gate=self.gate,
            facts=NodeFacts(vitals=vitals.read),
        )
        # Every advertised address can be reached.
        network: Any = SimpleNamespace(connect=lambda *_: asyncio.sleep(0))
        interfaces = ConsoleInterfaces(VirtualClock(cluster.loop), worker, network)
        port = ConsolePort(config, node, self.gate, self.services, interfaces, limits)
        self._app = port._server.app
        self.cookie: dict[str, str] = {}

    async def ask(self, method: str, path: str, login: dict[str, str], body: Any = None) -> int:
        """Return the status of a request."""
        return (await self.call(method, path, login, body))[0]

    async def call(
        self, method: str, url: str, login: dict[str, str], body: Any = None
    ) -> tuple[int, Any]:
        """Return the status and the JSON or the events of a request."""
        status, parts = await self.fetch(method, url, login, body)
        return status, parts if len(parts) > 1 else json.loads(parts[0] or "null")

    async def fetch(
        self, method: str, url: str, login: dict[str, str], body: Any = None
    ) -> tuple[int, list[bytes]]:
        """Return the status and the parts of a response, and keep the cookie that it sets."""
        path, _, query = url.partition("?")
        headers = {"host": "localhost", "content-type": "application/json", **login}
        connection = SimpleNamespace(trust=lambda: None, abort=lambda: None, interrupt=lambda: None)
        scope = {
            "type": "http",
            "method": method,
            "path": path,
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            "state": {"tls": None, "connection": connection},
        }
        sent: list[Any] = []

        async def receive() -> Any:
            return {"type": "http.request", "body": json.dumps(body).encode()}

        async def send(message: Any) -> None:
            sent.append(message)

        await self._app(scope, receive, send)
        if cookie := dict(sent[0]["headers"]).get(b"set-cookie"):
            self.cookie = {"cookie": cookie.decode().partition(";")[0]}
        return int(sent[0]["status"]), [each.get("body", b"") for each in sent[1:]]

    async def log_in(self, name: str) -> int:
        return await self.ask("POST", "/v1/session", {}, {"user": name, "password": "a password"})


async def consoles_of(cluster: SimulatedCluster) -> tuple[dict[str, Console], Machine]:
    """Add users and rules; return the consoles, and a follower at which alice has logged in."""
    log = await wait_for_leader(cluster)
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
    machine.disk.capacity = machine.disk.used
    log = await wait_for_leader(cluster)
    while log.status().applied_index - log_of(machine).status().applied_index < 20:
        await log.writes.propose_append(DEFAULT, block(bytes(20_000)))

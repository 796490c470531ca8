"""Nodes for tests: their addresses, a topic for each test, and faults to inject."""

from __future__ import annotations

import os
import re
import signal
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from distlog.base.shard_roles import CONTROLLER
from distlog.errors import InvalidRequest, NodeNotReady, Unreachable
from distlog.state.ids import SHARD_COUNT_MAX
from distlog.testing.supervisor import Supervisor

if TYPE_CHECKING:
    from distlog.client import Record

# The value of a setting.  Durations also take a timedelta.
Setting = str | int | float | bool | timedelta

# Tests kill processes but cut no power.  Written data survives a kill, so no test waits for fsync.
SETTINGS = {
    "durability": "os",
    "http_listen": "none",
    "console_listen": "none",
    "log_format": "text",
}
# For several nodes.  Elections should be quick, but the machine may be busy with other tests.
CLUSTER_SETTINGS = {
    "election_timeout_min_s": "0.3",
    "election_timeout_max_s": "0.6",
    "heartbeat_interval_s": "0.08",
}
# Characters that topic names cannot contain, and how much of a test's name to use.
UNUSUAL = re.compile(r"[^A-Za-z0-9._-]+")
PREFIX_LENGTH_MAX = 100
# How long the first fault of a test tries to create the test's topic.
EARLY_TOPIC_TIMEOUT_S = 10.0


class Cluster:
    """One or more nodes with the names n1, n2 and so on.

    With several shards, those are the nodes of shard 0.  Shard 1 has s1n1, s1n2 and so on.

    The context managers `node` and `cluster` create a Cluster, and close it.

    Attributes:
        names (tuple[str, ...]): The names of the nodes.
        shards (tuple[tuple[str, ...], ...]): The names of the nodes of each shard.
    """

    def __init__(self, node_count: int, *, shards: int = 1, **settings: Setting) -> None:
        """Start the nodes.

        Args:
            node_count: The number of nodes of each shard.
            shards: The number of shards.
            settings: Keys of the configuration file of `distlog serve`, with their values.

        Raises:
            NodeNotReady: A node did not start.  The error has the last lines of its log.
        """
        if not hasattr(node_count, "__index__"):
            raise TypeError(f"node_count must be a whole number, not {node_count!r}")
        if not hasattr(shards, "__index__"):
            raise TypeError(f"shards must be a whole number, not {shards!r}")
        if not 1 <= shards <= SHARD_COUNT_MAX:
            raise InvalidRequest("shards", f"must be from 1 to {SHARD_COUNT_MAX}, not {shards}")
        self.shards = tuple(_names(shard, node_count) for shard in range(shards))
        self.names = tuple(name for names in self.shards for name in names)
        own = SETTINGS | (CLUSTER_SETTINGS if node_count > 1 else {})
        self._settings = own | {name: _text(name, value) for name, value in settings.items()}
        # By node name and purpose.  A socket that is bound but does not listen reserves its port:
        # the system gives it to nobody else, but the node can still use it.
        self._ports = {(name, use): _bound() for name in self.names for use in (*USES, RELAY)}
        self._places = {key: port.getsockname() for key, port in self._ports.items()}
        if not _can_share(self._places["n1", "listen"]):
            # On macOS a reserved port would keep the node out too, so release the ports.
            for port in self._ports.values():
                port.close()
        self._running: set[str] = set()
        self._paused: set[str] = set()
        self._isolated: set[str] = set()
        # The nodes that have lost their files, and have not joined again yet.
        self._wiped: set[str] = set()
        self._has_tls = "tls_cert" in settings
        self._has_relays = len(self.names) > 1 and not self._has_tls
        self._topic = ""
        self._topic_prefix = "test"
        # Whether a test has begun, and has injected no fault yet.
        self._is_before_faults = False
        self._supervisor = Supervisor()
        try:
            if self._has_relays:
                self._start_relays()
            self.restart()
        except BaseException:
            self.close()
            raise

    # --- For clients ---

    @property
    def address(self) -> str:
        """The address for `distlog.Client`: HOST:PORT, or several separated by commas."""
        return self._addresses("listen")

    def address_of(self, name: str) -> str:
        """Return one node's address for `distlog.Client`.  The address never changes.

        Args:
            name: The name of a node, such as "n1".

        Raises:
            InvalidRequest: No node has that name.
        """
        self._chosen([name])
        return self._address(name, "listen")

    @property
    def kafka_address(self) -> str:
        """The address for Kafka clients: their bootstrap.servers."""
        return self._addresses("kafka_listen")

    @property
    def topic(self) -> str:
        """An empty topic that nobody else uses.  In pytest, each test has its own topic."""
        self._create_topic(timeout_s=None)
        return self._topic

    def renew_topic(self, prefix: str) -> None:
        """Change `topic` to a new topic, whose name begins with `prefix`.

        Args:
            prefix: Any text.  Characters that a topic's name cannot have become "-".
        """
        if not isinstance(prefix, str):
            raise TypeError(f"prefix must be a str, not {prefix!r}")
        self._topic = ""
        self._topic_prefix = UNUSUAL.sub("-", prefix).strip("-")[:PREFIX_LENGTH_MAX]
        self._is_before_faults = True

    @property
    def leader(self) -> str:
        """The name of the leader of shard 0.  Reading it waits while there is no leader."""
        # An isolated leader needs a moment to notice that it has lost its majority.
        deposed = sorted(self._isolated) if len(self.shards[CONTROLLER]) > 1 else []
        return str(self._ask("leader", self.address, deposed))

    def records(self, name: str, topic: str | None = None) -> list[Record]:
        """Return the records that one node has itself, one partition after the other.

        If the node reaches a majority, the call first waits until the node has all acknowledged
        records.  Otherwise the node may lack the last ones.

        Args:
            name: The name of a node, such as "n1".
            topic: The name of a topic; by default `topic`.

        Raises:
            InvalidRequest: No node has that name.
            Unreachable: The node is down or paused, or it does not catch up.
        """
        # The client loads gRPC, which tests with other clients do not need.
        from distlog.testing.own_records import own_records

        address = self.address_of(name)
        if name not in self._running - self._paused:
            state = "paused" if name in self._paused else "down"
            raise Unreachable(address, f"{name} is {state}")
        return own_records(
            address,
            self._shard_of(name),
            self.topic if topic is None else topic,
            catches_up=self._reaches_majority(name),
        )

    # --- Failures ---

    def kill(self, *names: str) -> None:
        """Kill the named nodes, like a crash.  Without names, kill all nodes.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name.
        """
        for name in self._begin_fault(names):
            self._kill(name)

    def wipe(self, name: str) -> None:
        """Kill a node and delete its files, like the loss of its disk.  `restart` brings it back.

        Args:
            name: The name of a node, such as "n1".

        Raises:
            InvalidRequest: No node has that name, no majority would keep its files, or the nodes
                use TLS.
        """
        if self._has_tls:
            raise InvalidRequest("name", "a wiped node joins again only without TLS")
        self._begin_fault([name])
        members = self.shards[self._shard_of(name)]
        intact = set(members) - self._wiped - {name}
        if 2 * len(intact) <= len(members):
            problem = f"{name} could never join again, because no majority would keep its files"
            raise InvalidRequest("name", problem)
        self._erase(name)

    def restart(self, *names: str) -> None:
        """Start the named nodes again with their files.  Kill them first if they run.

        Without names, start all nodes that do not run.
        Returns when the nodes are ready for clients, but does not wait for a node that reaches no
        majority.  A wiped node joins as a new member, and the call returns when that node has
        caught up and votes.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name, or a wiped node reaches no majority.
            NodeNotReady: A node did not start.  The error has the last lines of its log.
        """
        if names:
            chosen = self._chosen(names)
        else:
            chosen = [name for name in self.names if name not in self._running]
        self._start([name for name in chosen if name not in self._wiped])
        for name in chosen:
            if name in self._wiped:
                self._rejoin(name)

    def pause(self, *names: str) -> None:
        """Freeze the named nodes, like a machine that hangs.  Without names, freeze all nodes.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name.
        """
        for name in self._begin_fault(names):
            if name in self._running:
                self._supervisor.signal(name, signal.SIGSTOP)
                self._paused.add(name)

    def resume(self, *names: str) -> None:
        """Continue the named nodes after `pause`.  Without names, continue all nodes.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name.
        """
        for name in self._chosen(names):
            if name in self._paused:
                self._supervisor.signal(name, signal.SIGCONT)
                self._paused.remove(name)

    def isolate(self, *names: str) -> None:
        """Cut each named node off from all other nodes.  Without names, isolate all nodes.

        Clients still reach an isolated node.  The isolation lasts until `heal`, also across a
        restart.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name, there is only one node, or the nodes use TLS.
        """
        if not self._has_relays:
            raise InvalidRequest("names", "isolation needs several nodes without TLS")
        self._set_isolated(self._isolated.union(self._begin_fault(names)))

    def heal(self, *names: str) -> None:
        """End the isolation of the named nodes.  Without names, heal all nodes.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name.
        """
        self._set_isolated(self._isolated.difference(self._chosen(names)))

    def close(self) -> None:
        """Kill all nodes, and remove their files."""
        self._supervisor.close()
        for port in self._ports.values():
            port.close()

    def _begin_fault(self, names: Sequence[str]) -> Sequence[str]:
        """Return the chosen nodes.  Create the test's topic first, while a majority can."""
        chosen = self._chosen(names)
        if self._is_before_faults and not self._has_tls:
            self._is_before_faults = False
            # Nodes that need a login refuse this.  Their tests do not use `topic`.
            with suppress(NodeNotReady):
                self._create_topic(EARLY_TOPIC_TIMEOUT_S)
        return chosen

    def _create_topic(self, timeout_s: float | None) -> None:
        if not self._topic:
            name = f"{self._topic_prefix}-{os.urandom(4).hex()}"
            self._ask("create_topic", self.address, name, timeout_s)
            self._topic = name

    def _ask(self, question: str, *arguments: object) -> Any:
        return self._supervisor.ask({"ask": question, "arguments": arguments})

    def _start(self, names: Sequence[str]) -> None:
        started = {}
        try:
            for name in names:
                self._kill(name)
                started[name] = self._supervisor.start(name, self._settings_of(name))
                self._running.add(name)
            awaited = {name: started[name] for name in started if self._reaches_majority(name)}
            self._supervisor.wait_until_ready(awaited)
        finally:
            for descriptor in started.values():
                os.close(descriptor)

    def _kill(self, name: str) -> None:
        if name in self._running:
            self._supervisor.kill(name)
            self._running.remove(name)
            self._paused.discard(name)

    def _erase(self, name: str) -> None:
        self._kill(name)
        self._supervisor.ask({"wipe": name})
        self._wiped.add(name)

    def _rejoin(self, name: str) -> None:
        """Replace a wiped member by a new node of the same name, as an operator would."""
        if not self._reaches_majority(name):
            problem = f"{name} needs a majority to join: first heal, resume or restart the others"
            raise InvalidRequest("names", problem)
        try:
            self._ask("remove_member", self.address, self._shard_of(name), name)
            self._start([name])
            self._ask("await_vote", self.address_of(name))
        except NodeNotReady:
            # The next restart begins again.
            self._erase(name)
            raise
        self._wiped.remove(name)

    def _start_relays(self) -> None:
        ports = {}
        for name in self.names:
            _, relay_port = self._places[name, RELAY]
            _, peer_port = self._places[name, "peer_listen"]
            ports[name] = (relay_port, peer_port)
        self._supervisor.ask({"relay": ports})

    def _set_isolated(self, names: set[str]) -> None:
        if names != self._isolated:
            self._supervisor.ask({"isolate": sorted(names)})
            self._isolated = names

    def _reaches_majority(self, name: str) -> bool:
        members = self.shards[self._shard_of(name)]
        voting = self._running.intersection(members) - self._paused - self._isolated - self._wiped
        return name not in self._isolated and 2 * len(voting) > len(members)

    def _shard_of(self, name: str) -> int:
        return next(number for number, names in enumerate(self.shards) if name in names)

    def _chosen(self, names: Sequence[str]) -> Sequence[str]:
        unknown = [name for name in names if name not in self.names]
        if unknown:
            known = ", ".join(self.names)
            raise InvalidRequest("names", f"{unknown[0]!r} is not one of {known}")
        return names or self.names

    def _addresses(self, use: str) -> str:
        return ",".join(self._address(name, use) for name in self.names)

    def _address(self, name: str, use: str) -> str:
        host, port = self._places[name, use]
        return f"{host}:{port}"

    def _peer_address(self, name: str) -> str:
        return self._address(name, RELAY if self._has_relays else "peer_listen")

    def _settings_of(self, name: str) -> dict[str, str]:
        own = {use: self._address(name, use) for use in USES} | {"node_id": name}
        shard = self._shard_of(name)
        members = self.shards[shard]
        if name in self._wiped:
            own["join"] = ",".join(self.address_of(each) for each in members if each != name)
            own["peer_advertise"] = self._peer_address(name)
        elif len(members) > 1:
            peers = (f"{each}={self._peer_address(each)}" for each in members)
            own["peers"] = ",".join(peers)
        elif len(self.shards) > 1:
            # Otherwise a single node does not open its peer port.
            own["bootstrap"] = "true"
            own["peer_advertise"] = self._peer_address(name)
        if shard != CONTROLLER:
            first = (self._peer_address(each) for each in self.shards[0])
            own["shard"] = str(shard)
            own["first_shard"] = ",".join(first)
        return own | self._settings


# The settings with a port.
USES = ("listen", "peer_listen", "kafka_listen")
# The further port of each node, at which its relay listens.
RELAY = "relay"


@contextmanager
def node(*, shards: int = 1, **settings: Setting) -> Iterator[Cluster]:
    """Run one node during the `with` block.

    Args:
        shards: The number of shards, each of one node.
        settings: Keys of the configuration file of `distlog serve`, with their values.

    Returns:
        A context manager that gives the running `Cluster`, and removes it at the end.

    Raises:
        NodeNotReady: A node did not start.  The error has the last lines of its log.
    """
    with cluster(1, shards=shards, **settings) as found:
        yield found


@contextmanager
def cluster(node_count: int = 3, *, shards: int = 1, **settings: Setting) -> Iterator[Cluster]:
    """Run a cluster during the `with` block.

    Args:
        node_count: The number of nodes of each shard.
        shards: The number of shards.  To spread new topics over them, add `default_shards="all"`.
        settings: Keys of the configuration file of `distlog serve`, with their values.

    Returns:
        A context manager that gives the running `Cluster`, and removes it at the end.

    Raises:
        NodeNotReady: A node did not start.  The error has the last lines of its log.
    """
    found = Cluster(node_count, shards=shards, **settings)
    try:
        yield found
    finally:
        found.close()


def _names(shard: int, node_count: int) -> tuple[str, ...]:
    prefix = f"s{shard}" if shard != CONTROLLER else ""
    return tuple(f"{prefix}n{number}" for number in range(1, node_count + 1))


def _text(name: str, value: Setting) -> str:
    if isinstance(value, timedelta):
        seconds = str(value.total_seconds()).removesuffix(".0")
        # An age has its unit in the value, and other durations have it in the name.
        return seconds if name.endswith("_s") else f"{seconds}s"
    return str(value).lower() if isinstance(value, bool) else str(value)


def _bound() -> socket.socket:
    """Return a socket with an unused port of this machine."""
    found = socket.socket()
    found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    found.bind(("127.0.0.1", 0))
    return found


def _can_share(place: tuple[str, int]) -> bool:
    """Tell whether a node can bind the address of a socket from `_bound`."""
    with socket.socket() as second:
        second.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            second.bind(place)
        except OSError:
            return False
    return True

"""Nodes for tests: their addresses, their records, and faults to inject."""

from __future__ import annotations

import posix
import signal
import socket
import sys
import time
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from distlog.base.shard_roles import CONTROLLER
from distlog.errors import InvalidRequest, TopicNotFound, Unreachable
from distlog.state.ids import SHARD_COUNT_MAX
from distlog.state.shards.placement_text import parse_placement
from distlog.testing.fresh_topic import FreshTopic
from distlog.testing.supervisor import Supervisor

if TYPE_CHECKING:
    from distlog.client import NewRecord, Record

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
# With one of these settings, the test itself says how its nodes form a cluster.
FORMING = frozenset(("bootstrap", "expect", "join", "peers", "serf_join"))
# A fault waits this long if the nodes need TLS or a login, and so do not show their progress.
# A leader holds the commit of the last write back for 5 ms.
COMMIT_WAIT_S = 0.01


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
        # Whether the nodes of each shard find each other by Serf, and not by a list of peers.
        self._has_serf = settings.get("discovery") == "serf" and FORMING.isdisjoint(settings)
        if "serf_listen" in settings and node_count > 1:
            # The agents' ports are then unknown, so they cannot join each other.
            self._has_serf = False
        self._uses = (*USES, "serf_listen") if self._has_serf else USES
        uses = (*self._uses, RELAY)
        # By node name and purpose.  A socket that is bound but does not listen reserves its port:
        # the system gives it to nobody else, but the node can still use it.
        self._ports = {(name, use): _bound() for name in self.names for use in uses}
        self._bound_addresses = {key: port.getsockname() for key, port in self._ports.items()}
        if not _can_share(self._bound_addresses["n1", "listen"]):
            # On macOS a reserved port would keep the node out too, so release the ports.
            for port in self._ports.values():
                port.close()
        self._running: set[str] = set()
        self._paused: set[str] = set()
        # The side of each node that is cut off.  Only nodes of one side reach each other, and all
        # nodes without an entry are on one side.
        self._sides: dict[str, int] = {}
        # The nodes that have lost their files, and have not joined again yet.
        self._wiped: set[str] = set()
        self._has_tls = "tls_cert" in settings
        self._has_relays = len(self.names) > 1 and not self._has_tls
        self._supervisor = Supervisor()
        self._topic = FreshTopic(
            self._supervisor, self.address, self._can_change_topics, has_tls=self._has_tls
        )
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
        """An empty topic that nobody else uses.  In pytest, each test has its own topic.

        The first use of this property creates the topic.  That may happen during an outage.
        """
        return self._topic.use()

    def renew_topic(self, prefix: str) -> None:
        """Change `topic` to a new topic, whose name begins with `prefix`.

        Args:
            prefix: Any text.  Characters that a topic's name cannot have become "-".
        """
        if not isinstance(prefix, str):
            raise TypeError(f"prefix must be a str, not {prefix!r}")
        self._topic.renew(prefix)

    @property
    def leader(self) -> str:
        """The name of the leader of shard 0.  Reading it waits while there is no leader."""
        # A leader that is cut off needs a moment to notice that it has lost its majority.
        members = self.shards[CONTROLLER]
        minority = [name for name in members if not _is_majority(self._side_of(name), members)]
        has_successor = len(minority) < len(members)
        deposed = [name for name in minority if has_successor or name in self._sides]
        return str(self._supervisor.ask("leader", self.address, deposed))

    # --- One node ---

    def records(self, name: str, topic: str | None = None) -> list[Record]:
        """Return the records of one node's own replica, one partition after the other.

        If a topic spans several shards, a node has only the partitions of its own shard.

        The call waits until a restarted node answers.  If the node reaches a majority, the call
        also waits until the node has all acknowledged records.

        Without a majority, the result has only the records that the node knows to be committed.
        After a restart, the node may know of none; `journal` shows the records on its disk.  If
        the node has no majority and does not know the topic, the result is empty.

        Args:
            name: The name of a node, such as "n1".
            topic: The name of a topic; by default `topic`.

        Raises:
            InvalidRequest: No node has that name.
            TopicNotFound: The node reaches a majority, and the topic does not exist.
            Unreachable: The node is down or paused, or it does not catch up.
        """
        # The client loads gRPC, which tests with other clients do not need.
        from distlog.testing.one_node import own_records

        return own_records(
            self._live_address(name),
            self.topic if topic is None else topic,
            catches_up=self._reaches_majority(name),
        )

    def journal(self, name: str, topic: str | None = None) -> list[NewRecord]:
        """Return the records on one node's disk, committed or not, one partition after the other.

        The node may run, or be paused or down.  The call does not wait for replication.

        The result has the records of Raft's journal, and the older ones that a checkpoint has
        moved to the topic's log.  They have no offsets, because only a commit assigns those.
        The journal also holds writes that are refused when they are applied, such as a duplicate
        batch.  Records that were trimmed, deleted or moved to another shard stay in the result
        until the node's next checkpoint.

        Args:
            name: The name of a node, such as "n1".
            topic: The name of a topic; by default `topic`.

        Raises:
            InvalidRequest: No node has that name.
            TopicNotFound: No node has the topic on its disk.
        """
        self._chosen([name])
        wanted = self.topic if topic is None else topic
        records = self._on_disk(name, wanted)
        if records is not None:
            return records
        others = (self._on_disk(each, wanted) for each in self.names if each != name)
        if wanted != self._topic.name and all(each is None for each in others):
            raise TopicNotFound(wanted)
        return []

    def produce_once(
        self,
        name: str,
        value: bytes,
        *,
        topic: str | None = None,
        key: bytes | None = None,
        partition: int = 0,
        timeout_s: float | timedelta = 30.0,
    ) -> int:
        """Make one attempt to write a record at one node, without a redirect or a retry.

        Args:
            name: The name of a node, such as "n1".
            value: The value of the record.
            topic: The name of a topic; by default `topic`.
            key: The key of the record.  It does not choose the partition.
            partition: The number of the partition.
            timeout_s: How long to wait for the acknowledgement.

        Returns:
            The offset of the acknowledged record.

        Raises:
            InvalidRequest: No node has that name.
            NotLeader: Another node leads.  Nothing was written.
            NoLeader: The node knows no leader.  Nothing was written.
            OutcomeUnknown: The node has not acknowledged the record, but its journal may have it.
            Unreachable: The node is down or paused.  Nothing was written.
        """
        from distlog.api.log.v1 import log_pb2
        from distlog.client import arguments
        from distlog.testing.one_node import write_once

        address = self._live_address(name)
        request = log_pb2.ProduceRequest(
            record=arguments.bytes_of(value),
            topic=self.topic if topic is None else arguments.topic_name(topic),
            key=arguments.key_of(key),
            partition=arguments.whole_number("partition", partition),
        )
        return write_once(address, request, arguments.duration_s("timeout_s", timeout_s))

    def log_tails(self) -> str:
        """Return the last lines of each node's log.  pytest shows them for a failed test."""
        parts = []
        for name in self.names:
            state = self._fault_of(name) or ("cut off" if name in self._sides else "running")
            parts.append(f"--- {name} ({state}) ---\n{self._supervisor.log_tail(name)}")
        return "\n".join(parts)

    # --- Failures ---

    def kill(self, *names: str) -> None:
        """Kill the named nodes, like a crash.  Without names, kill all nodes.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name.
        """
        chosen = self._chosen(names)
        self._begin_fault(chosen)
        for name in chosen:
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
        self._chosen([name])
        members = self.shards[self._shard_of(name)]
        if not _is_majority(set(members) - self._wiped - {name}, members):
            problem = f"{name} could never join again, because no majority would keep its files"
            raise InvalidRequest("name", problem)
        self._begin_fault([name])
        self._erase(name)

    def restart(self, *names: str) -> None:
        """Start the named nodes again with their files.  Kill them first if they run.

        Without names, start all nodes that do not run.
        The call waits until the nodes are ready for clients, except for nodes that reach no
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
            chosen = [name for name in self.names if name not in self._running - self._wiped]
        self._start([name for name in chosen if name not in self._wiped])
        for name in chosen:
            if name not in self._wiped:
                continue
            if not self._reaches_majority(name):
                problem = "needs a majority to join: first heal, resume or restart the others"
                raise InvalidRequest("names", f"{name} {problem}")
            self._rejoin(name)
        self._topic.update()

    def pause(self, *names: str) -> None:
        """Freeze the named nodes, like a machine that hangs.  Without names, freeze all nodes.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name.
        """
        chosen = self._chosen(names)
        self._begin_fault(chosen)
        for name in chosen:
            if name in self._running:
                # First, so that `resume` knows of the pause even if this call is interrupted.
                self._paused.add(name)
                self._supervisor.signal(name, signal.SIGSTOP)

    def resume(self, *names: str) -> None:
        """Resume the named nodes after `pause`.  Without names, resume all nodes.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name.
        """
        for name in self._chosen(names):
            if name in self._paused:
                self._supervisor.signal(name, signal.SIGCONT)
                self._paused.remove(name)
        self._topic.update()

    def isolate(self, *names: str) -> None:
        """Disconnect each named node from all other nodes.  Without names, isolate all nodes.

        Clients still reach an isolated node.  The isolation lasts until `heal`, also across a
        restart.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name, there is only one node, or the nodes use TLS.
        """
        self._require_relays("names")
        first = max(self._sides.values(), default=0) + 1
        alone = {name: side for side, name in enumerate(self._chosen(names), first)}
        self._begin_fault(alone)
        self._set_sides(self._sides | alone)

    def split(self, *groups: Iterable[str]) -> None:
        """Partition the network, so that each node reaches only the nodes of its own group.

        The nodes that are in no group form one more group.  The split replaces all earlier splits
        and isolations.  Clients still reach every node.  The split lasts until `heal`, also across
        a restart.

        Args:
            groups: Names of nodes, such as `["n1", "n2"]`.

        Raises:
            InvalidRequest: No node has such a name, a name occurs twice, there would be only one
                group, or the nodes use TLS.
        """
        self._require_relays("groups")
        if any(isinstance(group, str) for group in groups):
            raise TypeError('each group must be a list of names, as in split(["n1", "n2"])')
        listed = [list(group) for group in groups]
        named = [name for group in listed for name in group]
        self._chosen(named)
        if len(named) != len(set(named)):
            raise InvalidRequest("groups", "a node can be in only one group")
        rest = [name for name in self.names if name not in named]
        _largest, *others = sorted(filter(None, [rest, *listed]), key=len, reverse=True)
        if not others:
            raise InvalidRequest("groups", "a split needs at least two groups")
        sides = {name: side for side, group in enumerate(others, 1) for name in group}
        self._begin_fault(sides)
        self._set_sides(sides)
        self._topic.update()

    def heal(self, *names: str) -> None:
        """End the isolation of the named nodes.  Without names, heal all nodes.

        After a `split`, the named nodes join the group that was the largest in that split.

        Args:
            names: Names of nodes, such as "n1".

        Raises:
            InvalidRequest: No node has such a name.
        """
        healed = self._chosen(names)
        self._set_sides({name: side for name, side in self._sides.items() if name not in healed})
        self._topic.update()

    def repair(self) -> None:
        """Undo all faults and membership changes.  The pytest fixtures do this before each test.

        Afterwards all nodes run, vote and can reach each other, even if an earlier call was
        interrupted.  They keep their addresses and records.  A node that was removed joins again,
        and a member that a test has added is removed unless it still runs.

        If a majority of the voters is permanently lost, all nodes start empty, with a warning.
        With TLS or authentication, the members stay as they are.

        Raises:
            NodeNotReady: A node did not start.  The error has the last lines of its log.
        """
        self._supervisor.request({"cancel": "questions"})
        self._set_sides({})
        self._running = set(self._supervisor.request({"show": "running"}))
        for name in self._paused:
            self._supervisor.signal(name, signal.SIGCONT)
        self._paused.clear()
        stopped = [name for name in self.names if name not in self._running | self._wiped]
        with self._launched(stopped) as started:
            # A node that is no longer a member never becomes ready, so ask for the members first.
            has_majority = all(map(self._erase_non_voters, range(len(self.shards))))
            if has_majority:
                kept = {name: started[name] for name in started if name not in self._wiped}
                self._supervisor.wait_until_ready(kept)
        if not has_majority:
            self._start_empty()
        for name in self.names:
            if name in self._wiped:
                self._rejoin(name)
        self._topic.update()

    def close(self) -> None:
        """Kill all nodes, and remove their files."""
        self._supervisor.close()
        for port in self._ports.values():
            port.close()

    def _begin_fault(self, lost: Collection[str]) -> None:
        """Prepare for a fault that stops these nodes, or cuts them off."""
        if self._keeps_majorities_without(()) and not self._keeps_majorities_without(lost):
            self._topic.prepare_outage()
        self._await_commit()

    def _keeps_majorities_without(self, lost: Collection[str]) -> bool:
        return all(
            any(_is_majority(self._voting_with(name).difference(lost), names) for name in names)
            for names in (self.shards[shard] for shard in self._topic_shards())
        )

    def _await_commit(self) -> None:
        """Let the followers learn of the test's last write, before a fault cuts them off."""
        groups: dict[tuple[int, int | None], list[str]] = {}
        for name in self.names:
            if not self._fault_of(name):
                shard_and_side = (self._shard_of(name), self._sides.get(name))
                groups.setdefault(shard_and_side, []).append(self.address_of(name))
        with_followers = [each for each in groups.values() if len(each) > 1]
        if not with_followers:
            return
        if self._has_tls or not self._supervisor.ask("await_followers", with_followers):
            time.sleep(COMMIT_WAIT_S)

    def _can_change_topics(self) -> bool:
        return all(map(self._has_majority, self._topic_shards()))

    def _topic_shards(self) -> list[int]:
        """Return the shards that take part in creating a topic."""
        placement = parse_placement(self._settings.get("default_shards", str(CONTROLLER)))
        return [
            shard
            for shard in range(len(self.shards))
            if shard == CONTROLLER or placement is None or shard in placement
        ]

    def _on_disk(self, name: str, topic: str) -> list[NewRecord] | None:
        from distlog.testing.journal_records import journal_records

        data_dir = self._settings.get("data_dir", str(self._supervisor.directory / name))
        journal_dir = self._settings.get("journal_dir")
        return journal_records(data_dir, journal_dir, topic, is_running=name in self._running)

    def _start(self, names: Sequence[str]) -> None:
        with self._launched(names) as started:
            awaited = {name: started[name] for name in started if self._reaches_majority(name)}
            self._supervisor.wait_until_ready(awaited)

    @contextmanager
    def _launched(self, names: Sequence[str]) -> Iterator[dict[str, int]]:
        """Start nodes, and give the descriptor of each that reports when it is ready."""
        with ExitStack() as descriptors:
            started = {}
            for name in names:
                self._kill(name)
                started[name] = self._supervisor.start(name, self._settings_of(name))
                descriptors.callback(posix.close, started[name])
                self._running.add(name)
            yield started

    def _kill(self, name: str) -> None:
        self._supervisor.request({"kill": name})
        self._running.discard(name)
        self._paused.discard(name)

    def _erase(self, name: str) -> None:
        self._kill(name)
        self._wiped.add(name)
        self._supervisor.request({"wipe": name})

    def _rejoin(self, name: str) -> None:
        """Replace a wiped member by a new node of the same name, as an operator would."""
        removal = "remove_member", self.address, self._shard_of(name), name
        if name in self._running:
            # An interrupted attempt has left this node.  It may vote already, and the removal may
            # need that vote.  Or it may join only after this removal.
            self._supervisor.ask(*removal)
        self._erase(name)
        self._supervisor.ask(*removal)
        with self._launched([name]) as started:
            self._supervisor.wait_until_ready(started)
        self._supervisor.ask("await_vote", self.address_of(name))
        self._wiped.remove(name)

    def _erase_non_voters(self, shard: int) -> bool:
        """Prepare the nodes that have lost their vote to join again; False without a majority."""
        if self._has_tls or len(self.names) == 1:
            # The test process has no certificate, and a single node has no port for peers.
            return True
        names = self.shards[shard]
        intact = {name: self.address_of(name) for name in names if name not in self._wiped}
        if not intact:
            return False
        own = {name: name in self._running for name in names}
        voters = self._supervisor.ask("reset_members", self.address, shard, own, intact)
        if voters:
            for name in intact.keys() - voters:
                self._erase(name)
        return voters is None or len(voters) > 0

    def _start_empty(self) -> None:
        for name in self.names:
            self._erase(name)
        self._wiped.clear()
        self._topic.forget()
        self._start(self.names)
        problem = "a test has destroyed the majority of the voters, so the nodes have started empty"
        warnings.warn(problem, RuntimeWarning, stacklevel=3)

    def _start_relays(self) -> None:
        ports = {}
        for name in self.names:
            _, relay_port = self._bound_addresses[name, RELAY]
            _, peer_port = self._bound_addresses[name, "peer_listen"]
            ports[name] = (relay_port, peer_port)
        self._supervisor.request({"relay": ports})

    def _require_relays(self, field: str) -> None:
        if not self._has_relays:
            raise InvalidRequest(field, "isolation needs several nodes without TLS")

    def _set_sides(self, sides: Mapping[str, int]) -> None:
        if self._has_relays:
            self._supervisor.request({"sides": sides})
            self._sides = dict(sides)

    def _side_of(self, name: str) -> set[str]:
        """Return a node, and the nodes that it can reach."""
        return {each for each in self.names if self._sides.get(each) == self._sides.get(name)}

    def _voting_with(self, name: str) -> set[str]:
        return (self._side_of(name) & self._running) - self._paused - self._wiped

    def _reaches_majority(self, name: str) -> bool:
        return _is_majority(self._voting_with(name), self.shards[self._shard_of(name)])

    def _has_majority(self, shard: int) -> bool:
        live = [name for name in self.shards[shard] if not self._fault_of(name)]
        if any(map(self._reaches_majority, live)):
            return True
        # The test may have changed the members.  Nodes that it has started itself count as up.
        for name in live:
            voters = self._supervisor.ask("voters", self.address_of(name))
            added = set(voters).difference(self.names) if name not in self._sides else set()
            if _is_majority(self._voting_with(name) | added, voters):
                return True
        return False

    def _fault_of(self, name: str) -> str:
        """Return "down" or "paused"; "" for a node that answers."""
        if name not in self._running:
            return "down"
        return "paused" if name in self._paused else ""

    def _live_address(self, name: str) -> str:
        address = self.address_of(name)
        if fault := self._fault_of(name):
            raise Unreachable(address, f"{name} is {fault}")
        return address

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
        host, port = self._bound_addresses[name, use]
        return f"{host}:{port}"

    def _peer_address(self, name: str) -> str:
        return self._address(name, RELAY if self._has_relays else "peer_listen")

    def _settings_of(self, name: str) -> dict[str, str]:
        own = {use: self._address(name, use) for use in self._uses} | {"node_id": name}
        shard = self._shard_of(name)
        members = self.shards[shard]
        if self._has_serf:
            own["serf_join"] = ",".join(self._address(each, "serf_listen") for each in members)
        if name in self._wiped:
            own["join"] = ",".join(self.address_of(each) for each in members if each != name)
            own["peer_advertise"] = self._peer_address(name)
        elif len(members) > 1 and self._has_serf:
            own["expect"] = str(len(members))
            own["peer_advertise"] = self._peer_address(name)
        elif len(members) > 1:
            peers = (f"{each}={self._peer_address(each)}" for each in members)
            own["peers"] = ",".join(peers)
        elif len(self.shards) > 1 or self._has_serf:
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

    If the block fails, the last lines of each node's log go to standard error.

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
    except GeneratorExit, KeyboardInterrupt, SystemExit:
        raise
    except BaseException:
        # pytest's own failures are no `Exception`.
        sys.stderr.write(f"{found.log_tails()}\n")
        raise
    finally:
        found.close()


def _is_majority(nodes: set[str], voters: Collection[str]) -> bool:
    return 2 * len(nodes.intersection(voters)) > len(voters)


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


def _can_share(address: tuple[str, int]) -> bool:
    """Tell whether a node can bind the address of a socket from `_bound`."""
    with socket.socket() as second:
        second.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            second.bind(address)
        except OSError:
            return False
    return True

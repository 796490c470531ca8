"""A simulated machine for a node.

The machine can lose power, pause, have wrong clocks, and have a slow or full disk.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from distlog.client.transport.connections import CONNECT_TIMEOUT_S
from distlog.cluster.discovery.view import NodeDescription
from distlog.cluster.raft.pysyncobj_adapter import RaftSettings
from distlog.cluster.raft.rules import complete_rules
from distlog.cluster.reads.read_replicas import NO_OFFER
from distlog.cluster.replica.replica import ReplicaSettings
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import DiskFailed, DistlogError, OutcomeUnknown, StorageFull, Unreachable
from distlog.node.node import Node
from distlog.node.settings import MemberIdentity, NodeInterfaces, NodeSettings
from tests.support.released import Release
from tests.support.simulated_calls import SimulatedServer, released_server
from tests.support.simulated_disk import SimulatedDisk
from tests.support.simulated_process import Process
from tests.support.virtual_loop import VirtualClock

if TYPE_CHECKING:
    from tests.support.simulated_cluster import SimulatedCluster

CLIENT_PORT = 8400
PEER_PORT = 8401
HAND_OVER_TIMEOUT_S = 1.0
# More than the cost of a simulation's largest entry, but small in memory.
RESERVE_SIZE = 1 << 20
# The disk that each worker waits for, by the end of its name.
DISK_OF_WORKER = {
    "journal": "journal",
    "checkpoint": "data",
    "mark": "data",
    "write": "data",
    "check": "data",
}
DISKS = ("journal", "data")


class PowerCut(BaseException):
    """Raised by a disk operation during which the machine loses power."""


class SimulatedWorker:
    """A worker thread that takes virtual time: one job after the other, none after a crash."""

    def __init__(self, machine: Machine, name: str = "") -> None:
        self._machine = machine
        self._calls_store = name.endswith("object-store")
        self._disk = DISK_OF_WORKER.get(name.rpartition("-")[2], "")
        self._incarnation = machine.incarnation
        # Nothing waits for a mark.  With a generator of its own, its writes change no other delay.
        is_mark = name.endswith("-mark")
        self._random = Random(machine.incarnation) if is_mark else machine.cluster.random
        # The jobs that wait for a disk that hangs, in order.
        self._stuck: deque[Callable[[], None]] = deque()
        self._loop = asyncio.get_running_loop()
        self._free_at = 0.0

    def submit(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = self._loop.create_future()
        delay_s = self._machine.disk_delay_s(self._random) + self._machine.extra_delay_s(self._disk)
        self._free_at = max(self._free_at, self._loop.time()) + delay_s
        self._machine.busy_until = max(self._machine.busy_until, self._free_at)
        self._loop.call_at(self._free_at, self._arrive, partial(self._run, future, function, args))
        return future

    def _arrive(self, job: Callable[[], None]) -> None:
        self._stuck.append(job)
        if len(self._stuck) == 1:
            self._run_unless_hanging()

    def _run_unless_hanging(self) -> None:
        if self._disk in self._machine.hanging_disks:
            self._loop.call_later(0.1, self._run_unless_hanging)
            return
        while self._stuck:
            self._stuck.popleft()()

    def submit_all(self, actions: list[Any], thread_count: int) -> asyncio.Future[Any]:
        # Threads finish in any order, so no action may rely on an earlier one.
        ordered = actions if thread_count == 1 else actions[::-1]
        return self.submit(lambda: [action() for action in ordered])

    def sync(self, file: Any) -> asyncio.Future[Any]:
        return self.submit(file.sync)

    def _run(self, future: asyncio.Future[Any], function: Callable[..., Any], args: Any) -> None:
        if self._machine.incarnation != self._incarnation or future.cancelled():
            return
        if self._calls_store and self._machine.cluster.is_store_hanging:
            self._loop.call_later(0.1, self._run, future, function, args)
            return
        try:
            future.set_result(function(*args))
        except PowerCut:
            return
        except Exception as error:
            future.set_exception(error)

    def close(self) -> None:
        return


class Machine:
    """A node's machine.  After a power cut it restarts with the data that its disk kept."""

    def __init__(self, cluster: SimulatedCluster, name: str, node_id: str = "") -> None:
        """Create a machine.  Its node has the id `node_id`, or by default the machine's name."""
        self.cluster = cluster
        self.name = name
        self.node_id = node_id or name
        # How the node enters the cluster: as part of the fixed set, by bootstrapping, by joining,
        # or through discovery.
        self.way = "fixed"
        self.disk = SimulatedDisk()
        self.clock = VirtualClock(cluster.loop)
        # The error of the wall clock when the next node starts.
        self.clock_error_ms = 0
        self.node: Node | None = None
        # The process of the node that runs, or ran last.
        self.process: Process | None = None
        # Counts starts and crashes.  Everything from an older incarnation is dead.
        self.incarnation = 0
        self.slow_disk = False
        # If set, each job of a disk takes exactly this time.
        self.steady_delay_s: float | None = None
        # The disks whose syncs do not return, by their names in DISKS.
        self.hanging_disks: set[str] = set()
        # For each very slow disk, the range of seconds that a sync takes.
        self.sync_times_s: dict[str, tuple[float, float]] = {}
        # When the last job of its workers ends, on the loop's clock, unless a disk hangs.
        self.busy_until = 0.0
        # A test has destroyed durable data on this disk, so the node may lack it.
        self.is_disk_damaged = False
        # The version of the next node that starts here; None: this version.
        self.release: Release | None = None

    @property
    def log(self) -> ReplicatedLog | None:
        return None if self.node is None else self.node.replicated_log

    @property
    def replica(self) -> Any:
        return None if self.node is None else self.node.replica

    @property
    def address(self) -> str:
        return f"{self.name}:{CLIENT_PORT}"

    def disk_delay_s(self, random: Random) -> float:
        if self.steady_delay_s is not None:
            return self.steady_delay_s
        delay = 0.0002 + 0.003 * random.random() ** 3
        if self.slow_disk or random.random() < 0.01:
            delay += 0.2 * random.random()
        return delay

    def extra_delay_s(self, disk: str) -> float:
        if disk not in self.sync_times_s:
            return 0.0
        return self.cluster.random.uniform(*self.sync_times_s[disk])

    # --- Lifecycle --------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start a node on the existing disk.

        If the disk is full, the node may refuse and stay down.
        """
        if self.process is not None and not self.process.is_dead:
            # Another start is already in progress.
            return
        cluster = self.cluster
        self.incarnation += 1
        cluster.counts["starts"] += 1
        cluster.network.host_up(self.name)
        self.process = cluster.loop.start_process()
        cluster.network.contexts[self.name] = self.process.context
        error_ms = cluster.random.randint(-cluster.clock_error_max_ms, cluster.clock_error_max_ms)
        self.clock.wall_start_ms = 1_700_000_000_000 + error_ms
        self.clock.wall_start_ms += self.clock_error_ms
        await self.process.run(self._start(self.incarnation))

    async def _start(self, incarnation: int) -> None:
        cluster = self.cluster
        random = Random(cluster.random.getrandbits(64))
        settings = self._settings()
        rules = cluster.rules
        make_ports: Any = NodeInterfaces
        make_node: Any = Node
        make_server: Any = SimulatedServer
        if release := self.release:
            make_ports = release.find("NodeInterfaces")
            make_node = release.find("Node")
            make_server = partial(released_server, release.find("SimulatedServer"), release.level)
            settings = release.translated(settings)
            assert rules is complete_rules, "a release has its own rules"
            rules = release.find("complete_rules")
        ports = make_ports(
            disk=self.disk,
            clock=self.clock,
            random=random,
            network=cluster.host(cluster.network, self.name),
            make_worker=lambda name: SimulatedWorker(self, name),
            ask_members=self._ask_members,
            ask_node=self._ask_node,
            remove_member=self._remove_member,
            resolve=self._resolve,
            programs=await cluster.serf.serve(self.name) if cluster.serf else None,
            **({"object_store": cluster.stores[self.name]} if self.name in cluster.stores else {}),
            **({"tracer": cluster.tracer} if cluster.tracer else {}),
        )
        try:
            node = make_node(settings, ports, rules=rules)
            self.node = node
            log = node.replicated_log
            if release and not hasattr(log.reads, "await_commit"):
                # Today's services call it, and also serve the logs of releases.
                log.reads.await_commit = partial(asyncio.sleep, 0)
            self._watch(node, incarnation)
            for callback in cluster.starting:
                callback(self)
            await node.start(self.address)
            for callback in cluster.started:
                callback(self)
            self._server = make_server(node.replicated_log, random)
            await self._server.listen(cluster.network.host(self.name), self.name, CLIENT_PORT)
        except PowerCut:
            return
        except StorageFull, DiskFailed:
            if self.disk.capacity is None:
                raise
            cluster.counts["starts refused by a full disk"] += 1
            self._end(self.disk.kill())

    def _settings(self) -> NodeSettings:
        cluster = self.cluster
        is_fixed = self.way == "fixed"
        members = [cluster.machines[name] for name in cluster.names] if is_fixed else [self]
        # If all nodes have the same configuration, each also finds itself in the list.
        others = cluster.join_names or [
            each.name for each in cluster.machines.values() if cluster.expect or each is not self
        ]
        return NodeSettings(
            node_id=self.node_id,
            data_dir="data",
            peer_listen=(self.name, PEER_PORT),
            peers={each.node_id: (each.name, PEER_PORT) for each in members},
            bootstrap=self.way == "bootstrap",
            listens_first=self.way in ("bootstrap", "none"),
            join=tuple((name, CLIENT_PORT) for name in others) if self.way == "join" else (),
            expect=cluster.expect if self.way in ("join", "alone") else 0,
            first_shard=tuple((name, PEER_PORT) for name in cluster.first_shard),
            dead_after_s=cluster.dead_after_s,
            discovery=cluster.discovery,
            reserve_size=cluster.reserve_size,
            durability=cluster.durability_of(self.name),
            copy_rate_max=cluster.copy_rate_max,
            scrub=cluster.scrub,
            read_offer=cluster.read_offers.get(self.name, NO_OFFER),
            replica=ReplicaSettings(
                raft=RaftSettings(
                    heartbeat_interval_s=cluster.heartbeat_interval_s,
                    in_flight_size_max=cluster.in_flight_size_max,
                ),
                checkpoint_interval_s=cluster.checkpoint_interval_s,
                checkpoint_journal_size=cluster.checkpoint_journal_size,
            ),
            replicated_log=cluster.replicated_log,
        )

    async def _ask_members(self, address: tuple[str, int]) -> dict[str, str]:
        """Ask a node for the member list."""
        log = (await self._reached(address)).log
        assert log is not None
        members = log.status(with_topics=False).members
        return {member.node_id: member.peer_address for member in members}

    async def _ask_node(
        self, address: tuple[str, int], known_as: str = ""
    ) -> tuple[NodeDescription, int]:
        """Ask a node for its identity."""
        machine = await self._reached(address)
        node: Any = machine.node
        itself = node.discovery.itself()
        if itself is None:
            raise ConnectionRefusedError(f"{machine.name} is about to start")
        if self.release is None:
            # As on the wire, the fields that a released node lacks get their defaults.
            return NodeDescription(**asdict(itself.description)), itself.run
        return itself.description, itself.run

    async def _remove_member(self, address: tuple[str, int], member: MemberIdentity) -> None:
        """Ask the leader to remove a member."""
        asked = await self._reached(address)
        try:
            await asked.ask(
                lambda log: log.admin.remove_member(
                    member.node_id, cluster_id=member.cluster_id, directory_id=member.directory_id
                )
            )
        except ConnectionRefusedError as error:
            raise Unreachable(addresses=asked.name, problem=str(error)) from None

    async def _resolve(self, _name: str) -> list[str]:
        if self.cluster.lacks_name_server:
            raise OSError("the name server does not answer")
        machines = self.cluster.machines.values()
        listed = self.cluster.always_listed
        return [each.name for each in machines if each.node is not None or each.name in listed]

    async def _reached(self, address: tuple[str, int]) -> Machine:
        """Return the node at an address, over a connection that carries only this request."""
        host, port = address
        probes: list[asyncio.BaseTransport] = []

        class Probe(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                probes.append(transport)

        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await self.cluster.network.host(self.name).connect(Probe, host, port)
        for probe in probes:
            probe.close()
        machine = self.cluster.all_machines()[host]
        if machine.log is None:
            raise ConnectionRefusedError(f"{host} is down")
        return machine

    def _watch(self, node: Node, incarnation: int) -> None:
        cluster = self.cluster
        log = node.replicated_log
        attach = log.attach

        attached = 0

        def watched_attach(replica: Any) -> None:
            nonlocal attached
            attach(replica)
            attached += 1
            if attached > 1:
                cluster.counts["copied states"] += 1
            cluster.watch.begin(self, replica)
            logs = [each.log for each in replica.state_machine.partitions()]
            if any(log.has_set_aside for log in logs) and not self.is_disk_damaged:
                cluster.watch.fail(f"{self.name} lacks a segment that a checkpoint has promised")

        log.attach = watched_attach  # type: ignore[method-assign]
        log.on_role_change(lambda: cluster.note_role(self))
        node.failed.add_done_callback(lambda done: self._failed(incarnation, done))

    def _failed(self, incarnation: int, done: asyncio.Future[None]) -> None:
        if incarnation == self.incarnation and not done.cancelled():
            error = done.exception()
            # The end of the loop cancels a checkpoint that is in progress, which stops its node.
            is_teardown = self.cluster.loop.has_ended and isinstance(error, asyncio.CancelledError)
            if not isinstance(error, PowerCut) and not is_teardown:
                self.cluster.watch.fail(f"{self.name} stopped itself: {error!r}")

    async def stop(self) -> None:
        """Stop cleanly, as a process does."""
        incarnation = self.incarnation
        node = self.node
        process = self.process
        if node is None or process is None:
            return
        await process.run(self._stop(incarnation, node))
        if self.incarnation == incarnation:
            self._end(self.disk.kill())

    async def _stop(self, incarnation: int, node: Node) -> None:
        try:
            await node.hand_over(HAND_OVER_TIMEOUT_S)
            if self.incarnation == incarnation:
                node.replicated_log.refuse_new()
                await self._server.stop()
            if self.incarnation == incarnation:
                await node.stop()
        except PowerCut:
            return

    async def ask(self, question: Callable[[ReplicatedLog], Awaitable[Any]]) -> Any:
        """Run a request in the node's process.

        Raises the node's error, or OutcomeUnknown if it dies meanwhile.
        """
        log = self.log
        process = self.process
        if log is None or process is None:
            raise ConnectionRefusedError(f"{self.name} is down")

        async def answer() -> Any:
            try:
                asked = question(log)
            except DistlogError as error:
                # The node confirms an immediate refusal before a client sees it.
                raise await log.writes.confirmed_refusal(error) from None
            return await asked

        task = process.create_task(answer())
        try:
            await asyncio.wait([task, process.died], return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                return task.result()
            raise OutcomeUnknown(cause=f"{self.name} is gone")
        finally:
            task.cancel()

    # --- Faults -----------------------------------------------------------------------------------

    def crash(self) -> None:
        """Lose power now.  Each unsynced page, size and name survives or not, independently.

        In a cluster without power cuts, this and the methods below only end the process.
        """
        if self.node is not None:
            self._die(self._crashed_disk(self.disk))

    def kill(self) -> None:
        """End the process with -9: its connections close, and the disk keeps all writes."""
        if self.node is not None:
            self.cluster.network.kill(self.name)
            self._die(self.disk.kill())

    def crash_within(self, operation_count: int) -> None:
        """Lose power within a disk operation, the given number of operations from now."""
        remaining = operation_count
        disk = self.disk
        incarnation = self.incarnation

        def hook(_operation: str, _path: str) -> None:
            nonlocal remaining
            remaining -= 1
            if remaining == 0 and incarnation == self.incarnation:
                self._die(self._crashed_disk(disk))
            if remaining <= 0:
                raise PowerCut

        disk.hook = hook

    def crash_at_callback(self, callback_count: int) -> None:
        """Lose power in place of a callback of the event loop, `callback_count` from now."""
        if self.node is not None and self.process is not None:
            self.process.interrupt_after(callback_count, self.crash)

    def _crashed_disk(self, disk: SimulatedDisk) -> SimulatedDisk:
        if not self.cluster.power_cuts:
            self.cluster.network.kill(self.name)
            return disk.kill()
        survivor = disk.crash(self.cluster.random)
        self.cluster.counts["lost pages"] += survivor.lost_page_count
        return survivor

    def _die(self, disk: SimulatedDisk) -> None:
        self.cluster.counts["crashes"] += 1
        if self.cluster.watch.is_unsynced(self.name):
            self.cluster.counts["crashes with unsynced promises"] += 1
        node = self._end(disk)
        if node is not None:
            node.abandon()

    def _end(self, disk: SimulatedDisk) -> Node | None:
        self.incarnation += 1
        node = self.node
        self.node = None
        self.disk = disk
        self.cluster.network.host_down(self.name)
        self.cluster.network.contexts.pop(self.name, None)
        if self.process is not None:
            self.process.die()
        return node

    def pause(self) -> None:
        """Pause the process.  Its connections stay up, and its peers' messages wait."""
        if self.node is not None and self.process is not None:
            self.process.pause()

    def resume(self) -> None:
        if self.process is not None:
            self.cluster.loop.resume(self.process)

    def fill_disk(self, left: int) -> None:
        """Fill the disk except for the given number of bytes, as another program might."""
        self.disk.capacity = self.disk.used + left

    def mend_disks(self) -> None:
        """Let the disks answer at once again.  A slow job that has begun keeps its duration."""
        self.hanging_disks.clear()
        self.sync_times_s.clear()

    def free_disk(self) -> None:
        self.disk.capacity = None

    def wipe(self) -> None:
        """Lose the disk of a machine that is stopped."""
        assert self.node is None
        self.disk = SimulatedDisk()
        self.cluster.watch.add(self.name)

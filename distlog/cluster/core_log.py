"""The core of a node: topics, their reads and writes, and the node's role.

    writes                 appends records
    reads                  reads records, and describes topics
    admin                  changes topics and members
    policy, users, quotas  access control
    shards                 the other shards, and the cluster metadata

Deliberately absent: groups, transactions, queues, schemas, keys, Kafka's producers, moves,
retention, compaction, archiving and backups.  `ReplicatedLog` adds them, and an import contract
keeps them out of this file.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from distlog.base.listeners import Listeners
from distlog.base.object_store.interface import ObjectStore
from distlog.base.runtime import Clock, Worker
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.access.access import ReplicatedPolicy, ReplicatedUsers
from distlog.cluster.access.quotas import ReplicatedQuotas
from distlog.cluster.admin import ClusterAdmin
from distlog.cluster.peers import Peers
from distlog.cluster.reads.read_replicas import ReadReplicas
from distlog.cluster.reads.remote_reads import RemoteReads
from distlog.cluster.reads.status import (
    ClusterNodes,
    KnownNode,
    NodeReport,
    Readiness,
    describe_node,
    readiness_of,
)
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import STOP_RETRY_DELAY_S, Attachment
from distlog.cluster.replica.delegation import DelegatedWrite
from distlog.cluster.replica.isolation import Isolation
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replica.proposals import Proposals
from distlog.cluster.replica.replica import Replica
from distlog.cluster.replica.staleness import Staleness
from distlog.cluster.shards.gate import ShardGate
from distlog.cluster.shards.links import Links
from distlog.cluster.shards.shards import Shards
from distlog.cluster.writes import Writes
from distlog.errors import ShuttingDown
from distlog.storage.journal.durability import Durability


@dataclass(frozen=True, slots=True)
class Host:
    """The parts of a node that lie above its log."""

    # Returns the nodes that the cluster waits for before it can form.
    waiting_for: Callable[[], Sequence[str]]
    # Returns a progress message while the node opens its files; otherwise "".
    opening: Callable[[], str]
    # Returns the `NodeReport` fields about the node's files: `copy` and `scrub`.
    files_status: Callable[[], dict[str, Any]]
    # See `ClusterAdmin.leave`.
    leave: Callable[[], Awaitable[None]]
    # Returns the settings that must be equal on all shards: a value or a digest for each flag.
    shared_settings: Callable[[], dict[str, str]]
    # Returns the `MemberStatus.copy_stall` of a node.
    copy_stall: Callable[[str], str]


@dataclass(frozen=True, slots=True)
class Feature:
    """The calls by which one part of the log follows the life of its node."""

    # Gets each new replica before it starts: when the cluster has formed, and after a snapshot.
    attach: Callable[[Replica], None] = lambda _replica: None
    # Runs once per heartbeat interval, if `ticks_if` returns True.
    tick: Callable[[], None] = lambda: None
    ticks_if: Callable[[], bool] = lambda: True
    # Gets the term, whenever this node learns that it leads.
    elected: Callable[[int], None] = lambda _term: None
    # Returns the node's readiness, with the part's own problem if it has one.
    readiness: Callable[[Readiness], Readiness] = lambda readiness: readiness
    # Forgets what the part knew as leader.  The tasks of the term are cancelled already.
    stop_leading: Callable[[], None] = lambda: None
    close: Callable[[], None] = lambda: None


class CoreLog:
    """The topics of a cluster, on one node."""

    def __init__(
        self,
        *,
        node_id: str,
        clock: Clock,
        read_worker: Worker,
        settings: ReplicatedLogSettings,
        durability: Durability,
        peers: Peers,
        links: Links,
        host: Host,
        store: ObjectStore | None,
        make_store_worker: Callable[[], Worker],
    ) -> None:
        """Create a detached log, which refuses requests with NoLeader until `attach`."""
        attachment = Attachment(node_id, peers.addresses_of, self._not_ready)
        self._attachment = attachment
        self._durability = durability.value
        self._host = host
        self.peers = peers
        self.links = links
        self.clock = LeaderClock(clock)
        self.has_object_store = store is not None
        self.read_replicas = ReadReplicas(peers.offer_of)
        self._staleness = Staleness()
        self._isolation = Isolation()
        # Whether the other nodes committed without this node's slow journal at the last tick.
        self._is_left_behind = False
        # The term at the last change of leadership.
        self._term = 0
        self._role_changed: Listeners[[]] = Listeners()

        remote = RemoteReads(store, make_store_worker, self.clock)
        reads = TopicReads(
            attachment, read_worker, remote, self._isolation, settings.waiting_reads_max
        )
        self.reads = reads
        gate = ShardGate(settings.shard, attachment, links, self.clock)
        writes = Writes(attachment, self.clock, settings, gate)
        self.writes = writes
        self.shards = Shards(
            attachment=attachment,
            writes=writes,
            reads=reads,
            links=links,
            gate=gate,
            clock=self.clock,
            settings=settings,
            shared_settings=host.shared_settings,
        )
        self.shards.changed.append(self._role_changed.notify)
        self.admin = ClusterAdmin(
            attachment, writes, peers, self.shards, settings.topic_defaults, host.leave
        )
        self.policy = ReplicatedPolicy(writes.execute, reads.confirm, self.admin.by_leader)
        self._follow_shard_state()
        self.shards.changed.append(self._follow_shard_state)
        self.users = ReplicatedUsers(writes.execute, reads.confirm)
        self.quotas = ReplicatedQuotas()
        shards = self.shards
        # In the order of their calls.  Later ticks depend on the state of the shard.
        self._features = [
            Feature(attach=writes.attach),
            Feature(attach=lambda _replica: reads.wake_all()),
            Feature(attach=self.policy.attach),
            Feature(attach=self.users.attach),
            Feature(attach=self.quotas.attach),
            Feature(attach=shards.attach, tick=shards.tick, stop_leading=shards.stop),
            Feature(tick=lambda: self.read_replicas.tick(attachment.replica.raft)),
        ]

    def _follow_shard_state(self) -> None:
        own = self.shards.own
        self.policy.set_closed(None if own.serves_clients else own.message)

    def _not_ready(self) -> str:
        missing = ", ".join(self._host.waiting_for()) or "its configuration"
        return self._host.opening() or f"the cluster is not formed yet: waiting for {missing}"

    # --- Lifecycle -----------------------------------------------------------------------------

    def attach(self, replica: Replica) -> None:
        """Serve a replica that has not started yet.

        Call it when the cluster has formed, or this node has replaced its state machine.
        """
        self._attachment.attached = replica
        self._attachment.detached_because = ""
        for feature in self._features:
            feature.attach(replica)

    def detach(self, why: str) -> None:
        """Refuse everything with NoLeader, and say why, until the next `attach`."""
        self._attachment.detached_because = why
        self._stop_leading()
        self.writes.proposals.abandon(why, self._attachment.refusal)
        # The replica must not call back while it stops.
        self._attachment.replica.detach_service()
        self._attachment.attached = None

    def refuse_new(self) -> None:
        """Refuse new writes and waits, and fail waiting readers and group requests.

        Writes in flight continue.
        """
        self._attachment.is_closing = True
        self._stop_leading()
        self.reads.tails.fail(ShuttingDown(retry_delay_s=STOP_RETRY_DELAY_S))
        self._role_changed.notify()

    def close(self) -> None:
        """Fail all pending writes.  Those that are already proposed get OutcomeUnknown."""
        self.refuse_new()
        for feature in self._features:
            feature.close()
        if self._attachment.attached is not None:
            cause = "this node stopped before the append was committed"
            self.writes.proposals.abandon(cause, self._attachment.refusal)

    def _stop_leading(self) -> None:
        self._attachment.term_tasks.cancel()
        for feature in self._features:
            feature.stop_leading()

    # --- Calls from the replica ----------------------------------------------------------------

    @property
    def proposals(self) -> Proposals:
        return self.writes.proposals

    @property
    def has_readers(self) -> bool:
        """Whether readers wait at this node for new records."""
        return self.reads.tails.has_readers

    def applied(self) -> None:
        """Answer the callers whose commands were applied, and wake the readers of changed logs."""
        self.writes.proposals.answer()
        self.reads.wake_changed()

    def ticked(self) -> None:
        """Run the periodic work of all parts."""
        for feature in self._features:
            if feature.ticks_if():
                feature.tick()
        if self._staleness.tick(self._attachment.replica.raft, self.clock.monotonic()):
            self.policy.set_stale(self._staleness.is_stale)
            self._role_changed.notify()
        if self._isolation.tick(self._attachment.replica.raft, self.clock.monotonic()):
            self.reads.tails.interrupt()
        if self._attachment.replica.disk_watch.is_left_behind != self._is_left_behind:
            self._is_left_behind = not self._is_left_behind
            self._role_changed.notify()

    def leadership_changed(self) -> None:
        """Handle a change of the leader, the term or this node's readiness.

        If this node no longer leads, fail its pending proposals and group requests.  In any case,
        call the `on_role_change` callbacks.
        """
        raft = self._attachment.replica.raft
        if not raft.is_leader or raft.term != self._term:
            self._stop_leading()
        self._term = raft.term
        if not raft.is_leader:
            cause = "leadership was lost before the append was committed"
            self.writes.proposals.abandon(cause, self._attachment.refusal)
        else:
            for feature in self._features:
                feature.elected(raft.term)
        self.shards.own.update()
        self._role_changed.notify()

    async def execute_delegated(self, request: DelegatedWrite) -> int:
        """As `ClusterAdmin.execute`."""
        return await self.admin.execute(request)

    # --- Role and status -----------------------------------------------------------------------

    @property
    def attached(self) -> Replica | None:
        """The replica whose state may be read; None before the first one, and between two."""
        return self._attachment.attached

    @property
    def is_leader(self) -> bool:
        """Tell whether this node takes writes."""
        return self._attachment.is_leader

    @property
    def is_elected(self) -> bool:
        """Tell whether this node is the leader, though it may take no writes yet."""
        return self._attachment.attached is not None and self._attachment.attached.raft.is_leader

    @property
    def has_leader(self) -> bool:
        """Tell whether this node is a ready leader, or has recently heard from the leader."""
        return self._attachment.attached is not None and self._attachment.attached.raft.is_led

    @property
    def is_cut_off(self) -> bool:
        """Tell whether this node has had no leader for longer than an election takes."""
        return self._isolation.is_cut_off

    def on_role_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the leader, the term or this node's readiness changes.

        The callback runs on the event loop.
        """
        self._role_changed.append(callback)

    @property
    def cluster_id(self) -> str:
        """The id of the cluster.  Raises NoLeader while this node has no state."""
        return self._attachment.replica.configuration.cluster_id

    @property
    def level(self) -> int:
        """The cluster level that this node has applied.  Raises NoLeader while it has no state."""
        return self._attachment.state.level

    def nodes(self) -> ClusterNodes:
        """Return the members and the leader as this node knows them.

        A node that is cut off gives the last addresses of the members that it has lost, because
        its clients may still reach them.  If it knows the leader of another shard, it does not:
        that leader can tell the clients which members are alive.

        Raises NoLeader while this node has no state.
        """
        address_of = self.peers.kafka_address_of
        if self.is_cut_off and not self._knows_any_leader():
            address_of = self.peers.last_kafka_address_of
        raft = self._attachment.replica.raft
        members = self._attachment.replica.configuration.members
        leader = raft.leader_id or ""
        reached = {self._attachment.node_id, *raft.replicas.reachable}
        return ClusterNodes(
            leader,
            raft.term,
            tuple(
                KnownNode(
                    node_id=each,
                    is_leader=each == leader,
                    connected=each in reached,
                    kafka_address=address_of(each),
                    lost_kafka_address=self.peers.lost_kafka_address_of(each),
                    rack=self.peers.offer_of(each).rack,
                    spreads_reads=self.peers.offer_of(each).spreads,
                )
                for each in members
            ),
        )

    def _knows_any_leader(self) -> bool:
        return any(self.links.view(shard).leader_id for shard in self.shards.cluster_ids())

    def nodes_by_shard(self) -> dict[int, ClusterNodes]:
        """As `nodes`, for all shards.

        A node cannot tell a dead shard from a cut link.  If it is in touch with shard 0, it takes a
        silent shard for dead.  Otherwise it names the last leaders that it knew.
        """
        found = {self.shards.number: self.nodes()}
        is_lost = self.is_cut_off or self.links.is_silent(CONTROLLER)
        has_lost_controller = is_lost and not self.links.view(CONTROLLER).leader_id
        for shard in self._attachment.state.shards.by_number.keys() - found.keys():
            view = (
                self.links.last_led_view(shard) if has_lost_controller else self.links.view(shard)
            )
            members = tuple(
                KnownNode(
                    node_id=each.node_id,
                    is_leader=each.node_id == view.leader_id,
                    connected=each.connected,
                    kafka_address=each.kafka_address if each.connected else "",
                    lost_kafka_address=each.kafka_address or each.lost_kafka_address,
                    rack=each.rack,
                    spreads_reads=each.spreads_reads,
                )
                for each in view.nodes
            )
            found[shard] = ClusterNodes(view.leader_id, view.term, members)
        return found

    def status(self, *, with_topics: bool = True) -> NodeReport:
        """Describe this node and its view of the other members, from local state only.

        Args:
            with_topics: Include the topics.  That is slow if there are many; `topic_pages` returns
                them in pages.
        """
        has_state = self._attachment.attached is not None
        topics = self.reads.topics() if with_topics and has_state else ()
        status = describe_node(
            self._attachment.node_id,
            self._attachment.attached,
            self.peers.addresses_of,
            topics,
            self._durability,
            bool(self._attachment.detached_because),
        )
        offer_of = self.peers.offer_of
        stall_of = self._host.copy_stall
        members = tuple(
            replace(each, rack=offer_of(each.node_id).rack, copy_stall=stall_of(each.node_id))
            for each in status.members
        )
        return replace(status, members=members, **self._host.files_status())

    def readiness(self) -> Readiness:
        """Say whether this node serves its clients, and if not, why."""
        readiness = readiness_of(
            self._attachment.attached,
            is_stopping=self._attachment.is_closing,
            is_stale=self._staleness.is_stale,
            opening=self._host.opening(),
            detached_because=self._attachment.detached_because,
            waiting_for=self._host.waiting_for(),
            copy=self._host.files_status().get("copy"),
        )
        for feature in self._features:
            readiness = feature.readiness(readiness)
        own = self.shards.own
        if own.serves_clients or not readiness.is_ready:
            return readiness
        problem = own.message
        if self.shards.is_data_shard and (cause := self.links.problem(CONTROLLER) or own.stall):
            problem += f"; shard 0: {cause}"
        return Readiness("forming", False, problem)

"""The shards as the rest of a node sees them: `ReplicatedLog.shards`."""

from collections.abc import Callable

from distlog.base.runtime import Clock
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replica.replica import Replica
from distlog.cluster.shards.contacts import ShardReport
from distlog.cluster.shards.fetcher import MetadataFetcher
from distlog.cluster.shards.gate import AWAIT_RECORDS, RETRY_DELAY_S, ShardGate
from distlog.cluster.shards.links import Links, Method, Origin
from distlog.cluster.shards.owners import Owners
from distlog.cluster.shards.placement import Placement
from distlog.cluster.shards.polls import POLL, Poll, PollReply
from distlog.cluster.shards.publisher import MetadataPublisher
from distlog.cluster.shards.recovery import ShardRecovery
from distlog.cluster.shards.registration import RegistrationClient
from distlog.cluster.shards.states import ShardState, message_of
from distlog.cluster.shards.usage import Usage, UsageMeter
from distlog.cluster.writes import Writes
from distlog.errors import InvalidRequest, OutcomeUnknown, ShardUnavailable
from distlog.state.shards.table import NEXT_IMAGE
from distlog.state.topics import Topic

CATCH_UP_S = 3.0

# Returns the number of the last metadata record for the caller's shard.
LAST_RECORD = Method("LastOrder", type(None), int)


class Shards:
    """One node's part in a cluster of shards.  Without shards, it does nothing."""

    def __init__(
        self,
        *,
        attachment: Attachment,
        writes: Writes,
        reads: TopicReads,
        links: Links,
        gate: ShardGate,
        clock: Clock,
        settings: ReplicatedLogSettings,
        shared_settings: Callable[[], dict[str, str]],
    ) -> None:
        self._attachment = attachment
        self._reads = reads
        self.links = links
        self.number = settings.shard
        self.is_controller = self.number == CONTROLLER
        self.is_data_shard = not self.is_controller
        self.own = gate.own
        # A copy of `own.is_sharded`, which requests read often.
        self.is_sharded = self.own.is_sharded
        # Notified when the own state, or the table of shards, may have changed.
        self.changed = self.own.changed
        self.changed.append(self._own_changed)
        self._contacts = gate.contacts
        self._waiting = gate.waiting
        self._gate = gate
        # A retired shard ends these tasks before the end of the term.
        tasks = attachment.term_tasks.child()
        self._tasks = tasks
        self._publisher = MetadataPublisher(
            tasks, attachment, writes, links, clock, gate, shared_settings
        )
        registration = RegistrationClient(attachment, writes, links)
        self.meter = UsageMeter(attachment, clock)
        usage = self.meter.usage
        self.recovery = ShardRecovery(
            tasks, attachment, writes, links, clock, gate, self._publisher, registration, usage
        )
        self._fetcher = MetadataFetcher(
            tasks, attachment, writes, links, clock, shared_settings, self.own, registration, usage
        )
        self.owners = Owners(attachment, reads, links)
        self.placement = Placement(
            lambda: attachment.state, self.is_unavailable, self.usage_of, settings.default_shards
        )
        links.serve(POLL, self._answer_poll, is_open=True)
        links.serve(LAST_RECORD, self._answer_last_record)
        links.serve(AWAIT_RECORDS, self._answer_await)

    # --- Life ------------------------------------------------------------------------------------

    def attach(self, replica: Replica) -> None:
        """Follow the state of a new replica."""
        table = replica.state_machine.shards
        table.changed.append(self.own.table_changed)
        table.progressed.append(self._contacts.progress.notify)
        replica.state_machine.topic_deleted.append(self._topic_deleted)
        self.own.table_changed()

    def _topic_deleted(self, topic: Topic) -> None:
        if self.is_sharded:
            self.placement.remember(topic)

    def _own_changed(self) -> None:
        self.is_sharded = self.own.is_sharded
        self._contacts.progress.notify()

    def tick(self) -> None:
        """Call it on every node."""
        self.own.tick()
        if not self._attachment.is_leader:
            return
        self.meter.tick()
        if self.own.state is ShardState.RETIRED:
            self._tasks.cancel()
            self.stop()
        elif self.is_sharded:
            (self._publisher if self.is_controller else self._fetcher).tick()
            self.recovery.tick()

    def stop(self) -> None:
        """Forget the work of a leader."""
        self.meter.stop()
        self._waiting.clear()
        self._contacts.clear()
        self.own.stop_leading()

    # --- For requests ----------------------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        """The id that clients see, which is that of shard 0.  Raises NoLeader if unknown."""
        replica = self._attachment.replica
        if self.is_controller:
            return replica.configuration.cluster_id
        first = replica.state_machine.shards.by_number.get(CONTROLLER)
        if first is None:
            raise no_leader(message_of(self.number, ShardState.REGISTERING))
        return first.cluster_id

    def removed_cluster_ids(self) -> list[str]:
        """Return the ids of the last groups whose removal this node has applied."""
        replica = self._attachment.attached
        return [] if replica is None else list(replica.state_machine.shards.removed_ids)

    def cluster_ids(self) -> dict[int, str]:
        """Return the id of each shard's group, by number; none before this node has a state."""
        replica = self._attachment.attached
        known = {} if replica is None else replica.state_machine.shards.by_number
        return {number: info.cluster_id for number, info in known.items()}

    @property
    def data_shards(self) -> list[int]:
        """The numbers of all shards but shard 0; none while this node has no state."""
        return sorted(self.cluster_ids().keys() - {CONTROLLER})

    def require_current(self) -> None:
        """Raise ShardUnavailable unless this shard can vouch for its cluster metadata."""
        if self.own.state is not ShardState.ACTIVE:
            raise ShardUnavailable(self.own.message, RETRY_DELAY_S, shard=self.number)

    def require_controller(self) -> None:
        """On a data shard, raise NotLeader with the controller's leader, or ShardUnavailable."""
        self._gate.require_controller()

    async def confirm_applied(self, key: str) -> None:
        """Wait until the shards have applied the metadata with this key.  Raises OutcomeUnknown."""
        await self._gate.confirm_applied(key)

    def usage_of(self, shard: int) -> Usage:
        return self.meter.usage() if shard == self.number else self._contacts.usage(shard)

    async def catch_up(self) -> None:
        """Wait until this node has each change that shard 0 had acknowledged before the call.

        Raises NoLeader.  On shard 0, the caller must set a timeout.
        """
        if self.is_controller:
            await self._reads.confirm()
            return
        try:
            number = await self.links.call(CONTROLLER, LAST_RECORD, None, CATCH_UP_S)
        except OutcomeUnknown as error:
            raise ShardUnavailable(error.cause, RETRY_DELAY_S, shard=CONTROLLER) from None
        await self.until_applied(number)

    async def until_applied(self, number: int) -> None:
        """On a data shard, wait until this node has applied a metadata record.  Raises NoLeader."""

        def is_applied() -> bool:
            return self._attachment.state.shards.applied >= number

        await self._contacts.progress.until(is_applied, CATCH_UP_S)
        if not is_applied():
            problem = self.own.stall or "it is missing metadata records of shard 0"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=self.number)

    # --- On the controller's leader --------------------------------------------------------------

    def reports(self) -> dict[int, ShardReport]:
        """Describe each data shard."""
        return self._contacts.reports()

    def is_unavailable(self, shard: int) -> bool:
        """Tell whether a data shard is silent, or polls but cannot apply metadata."""
        return self._contacts.is_unavailable(shard)

    def awaited(self, key: str) -> list[int]:
        """Return the shards that may not have applied the metadata with this key."""
        return self._contacts.awaited(key)

    async def await_propagation(self) -> None:
        """Wait briefly until the reachable shards have applied all published metadata records."""
        await self._contacts.await_propagation()

    # --- Calls from other nodes ------------------------------------------------------------------

    async def _answer_poll(self, origin: Origin, poll: Poll) -> PollReply:
        if self.is_data_shard:
            problem = f"this is shard {self.number}: --first-shard must name the nodes of shard 0"
            raise InvalidRequest("shard", problem)
        return await self._publisher.answer(origin, poll)

    async def _answer_last_record(self, origin: Origin, _request: None) -> int:
        await self._reads.confirm()
        log = self._attachment.state.shards.metadata_logs.get(origin.shard)
        return NEXT_IMAGE if log is None or log.needs_image else log.published

    async def _answer_await(self, _origin: Origin, request: tuple[str, float]) -> None:
        key, wait_s = request
        await self._reads.confirm()
        self._attachment.require_leadership()
        await self._contacts.confirm_applied(key, wait_s)

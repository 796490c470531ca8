"""The shards as the rest of a node sees them: `ReplicatedLog.shards`."""

from __future__ import annotations

from collections.abc import Callable

from distlog.base.listeners import Listeners
from distlog.base.runtime import Clock
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.cluster_level import time_left_s
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.shards.fetcher import MetadataFetcher
from distlog.cluster.shards.links import Links, Method, Origin
from distlog.cluster.shards.owners import Owners
from distlog.cluster.shards.placement import Placement
from distlog.cluster.shards.polls import POLL, Poll, PollReply, Progress
from distlog.cluster.shards.publisher import MetadataPublisher
from distlog.cluster.shards.recovery import ShardRecovery
from distlog.cluster.shards.registration import RegistrationClient
from distlog.cluster.shards.usage import Usage, UsageMeter
from distlog.cluster.writes import Writes
from distlog.errors import InvalidRequest, NotLeader, OutcomeUnknown, ShardUnavailable
from distlog.state.commands import (
    ApplyMetadata,
    Command,
    CreateTopic,
    JoinTransaction,
    RemoveShard,
    Retire,
    StartOnShards,
    StartQueue,
    TrimFinishedUpTo,
    kind_of,
)
from distlog.state.metadata.transaction_copies import by_data_shard
from distlog.state.shards.records import is_backup_name
from distlog.state.shards.table import NEXT_IMAGE, topic_key
from distlog.state.tables import TERM_JUMP
from distlog.state.topics import Topic
from distlog.state.transaction_commands import BeginTransaction, ProducerCommand

# How long a request waits for shards to apply its metadata records.  The ports' timeouts are
# longer.
APPLY_WAIT_S = 5.0
CATCH_UP_S = 3.0
# The time for a call to shard 0, beside the time that it waits there.
ROUND_TRIP_S = 1.0
RETRY_DELAY_S = 0.2

# Returns the number of the last metadata record for the caller's shard.
LAST_RECORD = Method("LastOrder", type(None), int)
# Takes a key, and the seconds to wait for its metadata records.
AWAIT_RECORDS = Method("AwaitOrders", tuple[str, float], type(None))


class Shards:
    """One node's part in a cluster of shards.  Without shards, it does nothing."""

    def __init__(
        self,
        *,
        attachment: Attachment,
        writes: Writes,
        reads: TopicReads,
        links: Links,
        clock: Clock,
        settings: ReplicatedLogSettings,
        shared_settings: Callable[[], dict[str, str]],
    ) -> None:
        self._attachment = attachment
        self._writes = writes
        self._reads = reads
        self.links = links
        self.number = settings.shard
        self.is_controller = self.number == CONTROLLER
        self.is_data_shard = not self.is_controller
        self.is_sharded = self.is_data_shard
        # Why this node must take no clients, or "".
        self.closed_because = _lacks_metadata(self.number) if self.is_data_shard else ""
        # False while the cluster metadata may be outdated, so that the group must not delete by it.
        self.is_accepted = self.is_controller
        # Notified when one of the last three attributes may have changed.
        self.changed: Listeners[[]] = Listeners()
        self.progress = Progress()
        self.publisher = MetadataPublisher(
            attachment, writes, links, clock, self.progress, shared_settings
        )
        self.is_silent = self.publisher.is_silent
        self.reports = self.publisher.reports
        self.awaited = self.publisher.awaited
        registration = RegistrationClient(attachment, writes, links)
        self.meter = UsageMeter(attachment, clock)
        usage = self.meter.usage
        self.recovery = ShardRecovery(
            attachment, writes, links, clock, self.publisher, registration, usage
        )
        self._fetcher = MetadataFetcher(
            self.number, attachment, writes, links, clock, shared_settings, registration, usage
        )
        self.owners = Owners(attachment, reads, links)
        self.placement = Placement(
            lambda: attachment.state, self.is_silent, self._usage_of, settings.default_shards
        )
        links.serve(POLL, self._answer_poll, is_open=True)
        links.serve(LAST_RECORD, self._answer_last_record)
        links.serve(AWAIT_RECORDS, self._answer_await)

    # --- Life ------------------------------------------------------------------------------------

    def attach(self) -> None:
        """Follow the state of a new replica."""
        table = self._attachment.state.shards
        table.changed.append(self._update)
        table.progressed.append(self.progress.notify)
        self._attachment.state.topic_deleted.append(self._topic_deleted)
        self._update()

    def _topic_deleted(self, topic: Topic) -> None:
        if self.is_sharded:
            self.placement.remember(topic)

    def _update(self) -> None:
        was_sharded = self.is_sharded
        self.is_sharded = self.is_data_shard or bool(self._attachment.state.shards.by_number)
        self._writes.shards = self if self.is_sharded else None
        own_id = self._attachment.replica.configuration.cluster_id
        is_registered = not self.is_sharded or self._attachment.state.shards.is_registered(
            self.number, own_id
        )
        self.closed_because = self._why_closed(is_registered=is_registered)
        self.is_accepted = is_registered and not self.closed_because
        if self.is_sharded or was_sharded:
            self.progress.notify()
            self.changed.notify()

    @property
    def _is_retired(self) -> bool:
        own_id = self._attachment.replica.configuration.cluster_id
        return own_id in self._attachment.state.shards.identity.retired_ids

    def _why_closed(self, *, is_registered: bool) -> str:
        if self._is_retired:
            return (
                f"these nodes were shard {self.number} until it was replaced or removed: stop them"
            )
        if self.is_controller or is_registered:
            return ""
        info = self._attachment.state.shards.by_number.get(self.number)
        if info is None:
            return _lacks_metadata(self.number)
        if is_backup_name(info.cluster_id):
            return (
                f"shard {self.number} was restored from the backup {info.cluster_id}: let "
                "--first-shard name a shard 0 from the same backup, or run "
                f"`distlog shard replace {self.number}`"
            )
        return (
            f"shard 0 has not accepted these nodes as shard {self.number}: run "
            f"`distlog shard replace {self.number}`"
        )

    def tick(self) -> None:
        """Call it while this node leads one of several shards."""
        if self._is_retired:
            self.stop()
            return
        if self.is_data_shard:
            self._fetcher.tick()
        else:
            self.publisher.tick()
        self.recovery.tick()

    def stop(self) -> None:
        """End the work of a leader."""
        self._fetcher.stop()
        self.publisher.stop()
        self.recovery.stop()
        self.meter.stop()
        self.progress.notify()

    # --- For requests ----------------------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        """The id that clients see, which is that of shard 0.  Raises NoLeader if unknown."""
        replica = self._attachment.replica
        if self.is_controller:
            return replica.configuration.cluster_id
        first = replica.state_machine.shards.by_number.get(CONTROLLER)
        if first is None:
            raise no_leader(_lacks_metadata(self.number))
        return first.cluster_id

    def cluster_ids(self) -> dict[int, str]:
        """Return the id of each shard's group, by number; none before this node has a state."""
        replica = self._attachment.attached
        known = {} if replica is None else replica.state_machine.shards.by_number
        return {number: info.cluster_id for number, info in known.items()}

    @property
    def data_shards(self) -> list[int]:
        """The numbers of all shards but shard 0; none while this node has no state."""
        return sorted(self.cluster_ids().keys() - {CONTROLLER})

    @property
    def problem(self) -> str:
        """Why this node, as the leader of a data shard, applies no metadata; otherwise ""."""
        return self._fetcher.problem

    def _usage_of(self, shard: int) -> Usage:
        return self.meter.usage() if shard == self.number else self.publisher.usage(shard)

    def require_controller(self) -> None:
        """On a data shard, raise NotLeader with the leader of shard 0, or ShardUnavailable."""
        if self.is_controller:
            return
        leader = self.links.view(CONTROLLER).leader
        if leader is not None and leader.client_address:
            raise NotLeader(leader_id=leader.node_id, leader_address=leader.client_address)
        raise _controller_unavailable(self.links.problem(CONTROLLER) or "it has no leader")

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
            raise _controller_unavailable(error.cause) from None
        await self.until_applied(number)

    async def until_applied(self, number: int) -> None:
        """On a data shard, wait until this node has applied a metadata record.  Raises NoLeader."""

        def is_applied() -> bool:
            return self._attachment.state.shards.applied >= number

        await self.progress.until(is_applied, CATCH_UP_S)
        if not is_applied():
            problem = self.problem or "it lacks metadata records of shard 0"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=self.number)

    async def confirm_applied(self, key: str) -> None:
        """On any node, wait until the shards have applied the awaited metadata with this key.

        Raises OutcomeUnknown, which names the shards.
        """
        if not self.is_sharded:
            return
        left_s = time_left_s()
        wait_s = APPLY_WAIT_S if left_s is None else min(max(left_s, RETRY_DELAY_S), APPLY_WAIT_S)
        if self.is_controller and self._attachment.is_leader:
            await self.publisher.confirm_applied(key, wait_s)
            return
        try:
            await self.links.call(CONTROLLER, AWAIT_RECORDS, (key, wait_s), wait_s + ROUND_TRIP_S)
        except ShardUnavailable as error:
            raise OutcomeUnknown(f"shard 0 has not confirmed it: {error.problem}") from None

    # --- For `Writes` ----------------------------------------------------------------------------

    def admit(self, command: Command) -> None:
        """Raise unless this shard may propose a command now."""
        kind = kind_of(command)
        if self.closed_because and not isinstance(command, ApplyMetadata | Retire):
            raise ShardUnavailable(self.closed_because, RETRY_DELAY_S, shard=self.number)
        if isinstance(command, TrimFinishedUpTo) and self.problem:
            # A shard 0 that was rolled back has forgotten some readers.
            raise ShardUnavailable(self.problem, RETRY_DELAY_S, shard=self.number)
        changes_metadata = self.is_controller and _changes_metadata(command)
        if changes_metadata and (problem := self.recovery.frozen_because):
            raise InvalidRequest("shard", problem)
        if kind.is_central or kind.metadata_key is not None:
            self.require_controller()
        if isinstance(command, CreateTopic):
            self._require_free(command.name)
        if isinstance(command, BeginTransaction):
            # The transaction could not even abort before the shard is back.
            added = by_data_shard(self._attachment.state, command.added or ())
            for shard in filter(self.is_silent, added):
                raise ShardUnavailable("it applies no metadata", RETRY_DELAY_S, shard=shard)

    def _require_free(self, name: str) -> None:
        """Keep the name of a deleted topic while a shard could acknowledge writes to that topic."""
        if self._attachment.state.topic_by_name(name) is not None:
            return
        for shard in self.awaited(topic_key(name)):
            problem = f"it has not deleted the earlier topic {name!r} yet"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=shard)

    async def settle(self, key: str, version: int) -> None:
        """Wait for the metadata records of a command, which found the metadata at `version`."""
        await self.confirm_applied(key)
        if self._attachment.is_leader and self._attachment.state.shards.version != version:
            await self.publisher.spread()

    # --- Calls from other nodes ------------------------------------------------------------------

    async def _answer_poll(self, origin: Origin, poll: Poll) -> PollReply:
        if self.is_data_shard:
            problem = f"this is shard {self.number}: --first-shard must name the nodes of shard 0"
            raise InvalidRequest("shard", problem)
        if self._may_have_had(origin):
            # Even a state from before the first shard must now pass `admit`.
            self._writes.shards = self
        is_new = origin.shard not in self._attachment.state.shards.metadata_logs
        if is_new and not poll.has_data and (problem := self.recovery.frozen_because):
            raise InvalidRequest("shard", problem)
        return await self.publisher.answer(origin, poll)

    def _may_have_had(self, origin: Origin) -> bool:
        """Tell whether the caller may have joined in a history that this group has lost."""
        replica = self._attachment.replica
        is_recovered = replica.raft.term >= TERM_JUMP
        return is_recovered or origin.controller_id == replica.configuration.cluster_id

    async def _answer_last_record(self, origin: Origin, _request: None) -> int:
        await self._reads.confirm()
        log = self._attachment.state.shards.metadata_logs.get(origin.shard)
        return NEXT_IMAGE if log is None or log.needs_image else log.published

    async def _answer_await(self, _origin: Origin, request: tuple[str, float]) -> None:
        key, wait_s = request
        await self._reads.confirm()
        self._attachment.require_leadership()
        await self.publisher.confirm_applied(key, wait_s)


def _changes_metadata(command: Command) -> bool:
    if kind_of(command).metadata_key is None:
        return isinstance(command, (StartQueue, StartOnShards, RemoveShard))
    return not isinstance(command, ProducerCommand | JoinTransaction)


def _lacks_metadata(number: int) -> str:
    return (
        f"shard {number} has not received the topics and the rules from shard 0 yet: check "
        "--first-shard, and the log of this shard's leader"
    )


def _controller_unavailable(problem: str) -> ShardUnavailable:
    return ShardUnavailable(problem, RETRY_DELAY_S, shard=CONTROLLER)

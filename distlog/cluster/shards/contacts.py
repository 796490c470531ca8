"""On the controller's leader: remembers the polls of the data shards, and waits for them."""

import math
from dataclasses import dataclass
from typing import NamedTuple

from distlog.base.runtime import Clock
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Links
from distlog.cluster.shards.polls import POLL_WAIT_S, Poll, Progress
from distlog.cluster.shards.states import ShardState
from distlog.cluster.shards.usage import Usage
from distlog.errors import OutcomeUnknown
from distlog.state.shards.table import RIGHTS, MetadataLog

# A shard that has not polled for this long is silent.
SILENCE_S = 10.0
# A poll *matches* if the metadata records that the shard has applied are a prefix of its metadata
# log on the controller.  The shard then counts as in sync for this long.
IN_SYNC_S = 2 * POLL_WAIT_S
# A change of the metadata also waits for the shards that it does not concern, at most this long.
# So a dead shard does not hold up a new topic elsewhere.
PROPAGATION_WAIT_S = 1.0


class ShardReport(NamedTuple):
    """A data shard, as the controller's leader knows it."""

    # The state in its last poll.
    state: ShardState
    # The cause, if it is stalled.
    problem: str
    metadata_lag: int
    # Whether it has polled this leader at all.
    has_polled: bool
    is_silent: bool
    # The bytes of its partitions; None until it has reported them to this leader.
    size: int | None
    usage: Usage
    is_log_full: bool
    # Whether a change of users or rules has not reached the shard.
    has_stale_acls: bool


@dataclass(slots=True)
class Contact:
    """This leader's memory of the polls for one metadata log."""

    log: MetadataLog
    heard_at: float
    # A lower bound of the metadata records that the shard has applied.
    applied: int
    # The newest poll, and the state that it shows.
    poll: Poll | None = None
    state: ShardState = ShardState.ACTIVE
    # The time of the last matching poll.
    in_sync_at: float = -math.inf
    # Whether the shard has applied a metadata record that the log has never had.
    is_ahead: bool = False
    # The write counts of the controller and the shard at the last no-op record.  When they change,
    # the controller publishes another no-op record.
    covered_writes: tuple[int, ...] = ()
    # The earliest time for the next no-op record.
    no_op_due_at: float = 0.0


class Contacts:
    """The data shards' progress.  It is empty unless this node leads the controller."""

    def __init__(self, attachment: Attachment, links: Links, clock: Clock) -> None:
        self._attachment = attachment
        self._links = links
        self._clock = clock
        self._by_shard: dict[int, Contact] = {}
        self.progress = Progress()

    def clear(self) -> None:
        """Forget the polls, because this node no longer leads."""
        self._by_shard.clear()
        self.progress.notify()

    @property
    def _logs(self) -> dict[int, MetadataLog]:
        return self._attachment.state.shards.metadata_logs

    def of(self, shard: int) -> Contact:
        log = self._logs[shard]
        contact = self._by_shard.get(shard)
        # The acknowledgements of an earlier group do not count for the log of its successor.
        if contact is None or contact.log is not log:
            contact = Contact(log, self._clock.monotonic(), log.truncated)
            self._by_shard[shard] = contact
        return contact

    def all(self) -> dict[int, Contact]:
        """Return the contact of each data shard, by number."""
        if not self._attachment.is_leader:
            return {}
        return {shard: self.of(shard) for shard in sorted(self._logs)}

    def note(self, shard: int, poll: Poll) -> None:
        """Note a poll of a shard's registered group."""
        contact = self.of(shard)
        if self._is_stale(shard, poll):
            return
        contact.heard_at = self._clock.monotonic()
        state = poll.state
        # A poll with a lower term usually comes from a deposed leader.  But a shard that was rolled
        # back also has a lower term, so keep such a poll if it reports a problem.
        is_deposed = contact.poll is not None and poll.term < contact.poll.term
        if not is_deposed or state is not ShardState.ACTIVE:
            contact.poll = poll
            contact.state = state
        if poll_matches(contact.log, poll):
            contact.in_sync_at = contact.heard_at
            if poll.applied > contact.applied:
                contact.applied = poll.applied
                self.progress.notify()

    def _is_stale(self, shard: int, poll: Poll) -> bool:
        """Tell whether a poll does not match, although its shard is in sync.

        Such a poll was delayed, or comes from an old copy that runs beside the real shard.
        """
        return self.is_in_sync(shard) and not poll_matches(self._logs[shard], poll)

    # --- Facts -----------------------------------------------------------------------------------

    def is_in_sync(self, shard: int) -> bool:
        """Tell whether the registered group of a shard has sent a matching poll lately."""
        if shard not in self._logs:
            return False
        return self._clock.monotonic() - self.of(shard).in_sync_at < IN_SYNC_S

    @property
    def are_all_in_sync(self) -> bool:
        return all(map(self.is_in_sync, self._logs))

    @property
    def is_any_ahead(self) -> bool:
        """Whether a poll has proved that the controller has lost a metadata record."""
        return any(each.is_ahead for each in self.all().values())

    def is_unavailable(self, shard: int) -> bool:
        """Tell whether a data shard is silent, or polls but cannot apply metadata."""
        if shard not in self._logs or not self._attachment.is_leader:
            return False
        contact = self.of(shard)
        is_stuck = contact.state in (ShardState.STALLED, ShardState.DIVERGED)
        return is_stuck or self._is_silent(contact)

    def _is_silent(self, contact: Contact) -> bool:
        return self._clock.monotonic() - contact.heard_at > SILENCE_S

    def usage(self, shard: int) -> Usage:
        """Return the last report of a data shard's space and writes, unless it is outdated."""
        if shard not in self._logs or not self._attachment.is_leader:
            return Usage()
        contact = self.of(shard)
        return Usage() if contact.poll is None or self._is_silent(contact) else contact.poll.usage

    def reports(self) -> dict[int, ShardReport]:
        """Describe each data shard."""
        return {shard: self._report(shard, each) for shard, each in self.all().items()}

    def _report(self, shard: int, contact: Contact) -> ShardReport:
        poll = contact.poll
        return ShardReport(
            state=contact.state,
            problem=poll.problem if poll else "",
            metadata_lag=contact.log.published - contact.applied,
            has_polled=poll is not None,
            is_silent=self._is_silent(contact),
            size=poll.size if poll else None,
            usage=self.usage(shard),
            is_log_full=contact.log.is_full,
            has_stale_acls=shard in self.awaited(RIGHTS),
        )

    # --- Waiting ---------------------------------------------------------------------------------

    def awaited(self, key: str) -> list[int]:
        """Return the shards that may not have applied an awaited metadata record with this key."""
        return [
            shard
            for shard, log in self._logs.items()
            if log.awaited.get(key, 0) > self.of(shard).applied
        ]

    async def confirm_applied(self, key: str, timeout_s: float) -> None:
        """Wait until no shard is `awaited`.  Raises OutcomeUnknown, which names the shards."""
        # Later metadata records with the same key do not prolong the wait.
        needed = {shard: self._logs[shard].awaited[key] for shard in self.awaited(key)}

        def missing() -> list[int]:
            awaited = self.awaited(key)
            return [each for each in awaited if self.of(each).applied < needed.get(each, 0)]

        if not needed:
            return
        await self.progress.until(
            lambda: not self._attachment.is_leader or not missing(), timeout_s
        )
        if not self._attachment.is_leader:
            raise OutcomeUnknown("leadership was lost before the other shards had the change")
        if shards := missing():
            raise _not_applied(key, shards)

    async def await_propagation(self) -> None:
        """Wait briefly until the reachable shards have applied all published metadata records."""
        needed = [
            (self.of(shard), log.published)
            for shard, log in self._logs.items()
            if not self.is_unavailable(shard) and self._links.view(shard).leader_id
        ]
        await self.progress.until(
            lambda: all(contact.applied >= number for contact, number in needed), PROPAGATION_WAIT_S
        )


def poll_matches(log: MetadataLog, poll: Poll) -> bool:
    """Tell whether a poll matches: the shard has applied a prefix of its metadata log."""
    return log.checksum_at(poll.applied) == poll.checksum


def _not_applied(key: str, shards: list[int]) -> OutcomeUnknown:
    names = " and ".join(f"shard {each}" for each in shards)
    effect = ", where the old users and ACL rules still hold" if key == RIGHTS else ""
    return OutcomeUnknown(
        f"shard 0 has the change, but it has not reached {names}{effect}",
        advice="start those nodes or repair the network, and see `distlog shard list`",
    )

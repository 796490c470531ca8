"""On the leader of shard 0: registers shards, publishes metadata, and waits for it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from distlog.base.flags import differing_flags
from distlog.base.runtime import Clock
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.maintenance.job import Job
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Links, Origin
from distlog.cluster.shards.polls import POLL_WAIT_S, Poll, PollReply, Progress, own_info
from distlog.cluster.shards.usage import Usage
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError, InvalidRequest, OutcomeUnknown, UpgradeNeeded
from distlog.state.commands import RaiseLevel, RegisterShards, TruncateMetadata
from distlog.state.kinds.shards import check_register
from distlog.state.levels import FENCING_LEVEL, SHARDING
from distlog.state.shards.records import is_backup_name
from distlog.state.shards.table import RIGHTS, MetadataLog
from distlog.state.tables import TERM_JUMP

logger = logging.getLogger("distlog.consensus.shards")

# A shard that has not polled for this long is silent.
SILENCE_S = 10.0
# How long a change waits for the shards for which it is not binding.
SPREAD_WAIT_S = 1.0
UPKEEP_INTERVAL_S = 0.5
# The limits of one reply.
REPLY_COUNT_MAX = 1000
REPLY_SIZE_TARGET = 1 << 20


class ShardReport(NamedTuple):
    """A data shard, as the leader of shard 0 knows it."""

    metadata_lag: int
    is_silent: bool
    # Why the shard applies no metadata records, or "".
    problem: str
    # The bytes of its partitions; None until it has reported them to this leader.
    size: int | None
    usage: Usage
    is_log_full: bool
    # Whether a change of users or rules has not reached the shard.
    lacks_rights: bool
    # The flags that should be the same as on shard 0, but differ.
    differing_flags: tuple[str, ...]


@dataclass(slots=True)
class _Contact:
    """This leader's memory of the polls for one log."""

    log: MetadataLog
    heard_at: float
    # A lower bound of the metadata records that the shard has applied.
    applied: int
    # The newest poll.
    poll: Poll | None = None
    # Whether the shard has applied a metadata record that the log has never had.
    is_ahead: bool = False


class MetadataPublisher:
    """The end of the polls on shard 0."""

    def __init__(
        self,
        attachment: Attachment,
        writes: Writes,
        links: Links,
        clock: Clock,
        progress: Progress,
        shared_settings: Callable[[], dict[str, str]],
    ) -> None:
        self._attachment = attachment
        self._writes = writes
        self._links = links
        self._clock = clock
        self._progress = progress
        self._shared_settings = shared_settings
        self._contacts: dict[int, _Contact] = {}
        self._upkeep = Job(clock, UPKEEP_INTERVAL_S)

    def tick(self) -> None:
        """Call it while this node leads shard 0 of several shards."""
        self._upkeep.tick(self._store_reports)

    def stop(self) -> None:
        """Forget the polls, because this node no longer leads."""
        self._upkeep.stop()
        self._contacts.clear()

    @property
    def _logs(self) -> dict[int, MetadataLog]:
        return self._attachment.state.shards.metadata_logs

    def _contact(self, shard: int) -> _Contact:
        log = self._logs[shard]
        contact = self._contacts.get(shard)
        # The acknowledgements of an earlier group do not count for the log of its successor.
        if contact is None or contact.log is not log:
            contact = _Contact(log, self._clock.monotonic(), log.truncated)
            self._contacts[shard] = contact
        return contact

    # --- Polls -----------------------------------------------------------------------------------

    async def answer(self, origin: Origin, poll: Poll) -> PollReply:
        """Register the caller if it is new, note its progress, and return its next metadata."""
        self._check_caller(origin, poll)
        if origin.shard not in self._logs:
            await self._register(poll)
        elif self._is_from_own_backup(origin):
            await self._store_registration(poll, are_restored=True)
        epoch = self._attachment.state.shards.by_number[origin.shard].epoch
        if poll.info.epoch < epoch:
            return self._reply([], term_min=epoch * TERM_JUMP)
        contact = self._contact(origin.shard)
        log = contact.log
        self._note(contact, poll)
        if poll.applied == log.published:
            await self._progress.until(
                lambda: log.published > poll.applied or not self._attachment.is_leader, POLL_WAIT_S
            )
        if not continues(log, poll):
            # A deposed leader lacks the orders of its successor.
            await self._attachment.replica.reads.wait()
        self._attachment.require_leadership()
        if continues(log, poll):
            return self._reply(_after(log, poll.applied))
        if poll.applied >= log.truncated:
            contact.is_ahead = True
        return self._reply(None)

    def _reply(self, records: list[bytes] | None, term_min: int = 0) -> PollReply:
        return PollReply(
            cluster_id=self._attachment.replica.configuration.cluster_id,
            level=self._attachment.state.level,
            records=records,
            founder_id=self._attachment.state.shards.identity.founder_id,
            term_min=term_min,
        )

    def _check_caller(self, origin: Origin, poll: Poll) -> None:
        """Raise InvalidRequest unless the caller is the group of its shard, or may become that."""
        own = own_info(CONTROLLER, self._attachment.replica, self._links)
        is_itself = (poll.info.number, poll.info.cluster_id) == (origin.shard, origin.cluster_id)
        if origin.shard == CONTROLLER or not is_itself:
            raise InvalidRequest("shard", "a data shard can ask only for its own metadata")
        awaited_by = RegisterShards((own, poll.info), are_restored=self._is_from_own_backup(origin))
        if refused := check_register(self._attachment.state, awaited_by):
            raise refused
        table = self._attachment.state.shards
        if origin.cluster_id in table.identity.retired_ids:
            raise InvalidRequest("shard", f"the group {origin.cluster_id} was removed")
        # A registered group learns of a new shard 0 only by its metadata records.
        if origin.shard not in table.metadata_logs and origin.controller_id not in (
            "",
            own.cluster_id,
        ):
            problem = (
                f"shard {origin.shard} belongs to cluster {origin.controller_id}, not to "
                f"{own.cluster_id}: check --first-shard"
            )
            raise InvalidRequest("shard", problem)

    def _is_from_own_backup(self, origin: Origin) -> bool:
        """Tell whether a group was restored from this shard's backup, and its number is free."""
        info = self._attachment.state.shards.by_number.get(origin.shard)
        backup = origin.controller_id
        return info is not None and info.cluster_id == backup and is_backup_name(backup)

    async def _register(self, poll: Poll) -> None:
        name = f"shard {poll.info.number}"
        # A deposed leader may not know a shard that its successor has registered.
        await self._attachment.replica.reads.wait()
        self._attachment.require_leadership()
        if poll.has_data:
            problem = (
                f"{name} has data, but this cluster does not list it: start a new shard with empty "
                "data directories, or, if shard 0 has lost its history, see `distlog shard list`"
            )
            raise InvalidRequest("shard", problem)
        await self._store_registration(poll, are_restored=False)

    async def _store_registration(self, poll: Poll, *, are_restored: bool) -> None:
        self.require_alike(poll)
        own = own_info(CONTROLLER, self._attachment.replica, self._links)
        epoch = max(poll.info.epoch, self._attachment.state.shards.identity.first_epoch)
        info = poll.info if are_restored else replace(poll.info, epoch=epoch)
        command = RegisterShards((own, info), may_add=not are_restored, are_restored=are_restored)
        await self._writes.execute(lambda: command)
        logger.info("registered a shard shard=%d group=%s", poll.info.number, poll.info.cluster_id)

    def require_alike(self, poll: Poll) -> None:
        """Raise unless a group has the flags and the version that a shard needs."""
        name = f"shard {poll.info.number}"
        if flags := self._differing_flags(poll):
            problem = f"{name} differs from shard 0 in {', '.join(flags)}: start both alike"
            raise InvalidRequest("shard", problem)
        if poll.info.level < max(self._attachment.state.level, SHARDING.level):
            raise UpgradeNeeded(SHARDING.feature, f"the nodes of {name}")

    def _differing_flags(self, poll: Poll) -> tuple[str, ...]:
        return differing_flags(self._shared_settings(), poll.settings | poll.later_settings)

    def _note(self, contact: _Contact, poll: Poll) -> None:
        contact.heard_at = self._clock.monotonic()
        # A shard that was rolled back has a lower term, and must still be heard.
        if contact.poll is None or poll.term >= contact.poll.term or poll.problem:
            contact.poll = poll
        if poll.applied > contact.applied and continues(contact.log, poll):
            contact.applied = poll.applied
            self._progress.notify()

    async def _store_reports(self) -> None:
        """Drop the applied metadata records, and store the members that have changed."""
        # The next round tries again.
        with suppress(DistlogError):
            contacts = {shard: self._contact(shard) for shard in self._logs}
            for shard, contact in contacts.items():
                checksum = contact.log.checksum_at(contact.applied)
                if checksum is not None and contact.applied > contact.log.truncated:
                    truncate = TruncateMetadata(shard, contact.applied, checksum)
                    await self._writes.propose_as_leader(truncate)
            infos = [own_info(CONTROLLER, self._attachment.replica, self._links)]
            infos += [each.poll.info for each in contacts.values() if each.poll]
            stored = self._attachment.state.shards.by_number
            if changed := tuple(each for each in infos if stored.get(each.number, each) != each):
                await self._writes.propose_as_leader(RegisterShards(changed, may_add=False))
            level = self._attachment.replica.level
            if self._logs and level.reached < FENCING_LEVEL and not level.lacking(FENCING_LEVEL):
                await self._writes.propose_as_leader(RaiseLevel(FENCING_LEVEL))

    # --- Progress --------------------------------------------------------------------------------

    def awaited(self, key: str) -> list[int]:
        """Return the shards that may not have applied an awaited metadata record with this key."""
        return [
            shard
            for shard, log in self._logs.items()
            if log.awaited.get(key, 0) > self._contact(shard).applied
        ]

    async def confirm_applied(self, key: str, timeout_s: float) -> None:
        """Wait until no shard is `awaited`.  Raises OutcomeUnknown, which names the shards."""
        # Later metadata records with the same key do not prolong the wait.
        needed = {shard: self._logs[shard].awaited[key] for shard in self.awaited(key)}

        def missing() -> list[int]:
            awaited = self.awaited(key)
            return [each for each in awaited if self._contact(each).applied < needed.get(each, 0)]

        if not needed:
            return
        await self._progress.until(
            lambda: not self._attachment.is_leader or not missing(), timeout_s
        )
        if not self._attachment.is_leader:
            raise OutcomeUnknown("leadership was lost before the other shards had the change")
        if shards := missing():
            raise _not_applied(key, shards)

    async def spread(self) -> None:
        """Give the shards that are in reach a moment to apply all metadata records so far."""
        needed = [
            (self._contact(shard), log.published)
            for shard, log in self._logs.items()
            if not self.is_silent(shard) and self._links.view(shard).leader_id
        ]
        await self._progress.until(
            lambda: all(contact.applied >= number for contact, number in needed), SPREAD_WAIT_S
        )

    def is_silent(self, shard: int) -> bool:
        """Tell whether a data shard has stopped polling, or applying metadata records."""
        if shard not in self._logs or not self._attachment.is_leader:
            return False
        contact = self._contact(shard)
        is_stuck = contact.poll is not None and bool(contact.poll.problem)
        return is_stuck or self._is_unheard(contact)

    @property
    def is_rolled_back(self) -> bool:
        """Tell whether a poll has shown that shard 0 has lost metadata records."""
        return any(self._contact(shard).is_ahead for shard in self._logs)

    def has_rolled_back(self, shard: int) -> bool:
        """Tell whether a data shard has lost metadata records that it had applied."""
        contact = self._contact(shard)
        poll = contact.poll
        if poll is None or not poll.problem or self._is_unheard(contact):
            return False
        return poll.applied < contact.log.truncated

    def _is_unheard(self, contact: _Contact) -> bool:
        return self._clock.monotonic() - contact.heard_at > SILENCE_S

    def usage(self, shard: int) -> Usage:
        """Return the last report of a data shard's space and writes, unless it is outdated."""
        if shard not in self._logs or not self._attachment.is_leader:
            return Usage()
        contact = self._contact(shard)
        return Usage() if contact.poll is None or self._is_unheard(contact) else contact.poll.usage

    def reports(self) -> dict[int, ShardReport]:
        """Describe each data shard.  The result is empty unless this node leads shard 0."""
        if not self._attachment.is_leader:
            return {}
        return {shard: self._report(shard) for shard in sorted(self._logs)}

    def _report(self, shard: int) -> ShardReport:
        contact = self._contact(shard)
        poll = contact.poll
        return ShardReport(
            metadata_lag=contact.log.published - contact.applied,
            is_silent=self._is_unheard(contact),
            problem=poll.problem if poll else "",
            size=poll.size if poll else None,
            usage=self.usage(shard),
            is_log_full=contact.log.is_full,
            lacks_rights=shard in self.awaited(RIGHTS),
            differing_flags=self._differing_flags(poll) if poll else (),
        )


def continues(log: MetadataLog, poll: Poll) -> bool:
    """Tell whether a log continues the metadata records that its shard has applied."""
    return log.checksum_at(poll.applied) == poll.checksum


def _after(log: MetadataLog, number: int) -> list[bytes]:
    first = number - log.truncated
    found = []
    size = 0
    for encoded, _ in log.pending[first : first + REPLY_COUNT_MAX]:
        found.append(encoded)
        size += len(encoded)
        if size >= REPLY_SIZE_TARGET:
            break
    return found


def _not_applied(key: str, shards: list[int]) -> OutcomeUnknown:
    names = " and ".join(f"shard {each}" for each in shards)
    effect = ", where the old users and rules still hold" if key == RIGHTS else ""
    return OutcomeUnknown(
        f"shard 0 has the change, but it has not reached {names}{effect}",
        advice="start those nodes or mend the network, and see `distlog shard list`",
    )

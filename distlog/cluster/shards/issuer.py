"""On the leader of shard 0: registers shards, hands out their orders, and waits for them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from distlog.base.flags import differing_flags
from distlog.base.runtime import Clock
from distlog.cluster.maintenance.job import Job
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Links, Origin
from distlog.cluster.shards.polls import POLL_WAIT_S, Orders, Poll, Progress, own_info
from distlog.cluster.shards.usage import Usage
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError, InvalidRequest, OutcomeUnknown, UpgradeNeeded
from distlog.state.commands import ForgetOrders, RegisterShards
from distlog.state.kinds.shards import check_register
from distlog.state.levels import SHARDING
from distlog.state.shards.orders import is_backup_name
from distlog.state.shards.table import RIGHTS, OrderList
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
    """A further shard, as the leader of shard 0 knows it."""

    orders_behind: int
    is_silent: bool
    # Why the shard applies no orders, or "".
    problem: str
    # The bytes of its partitions; None until it has reported them to this leader.
    size: int | None
    usage: Usage
    is_list_full: bool
    # Whether a change of users or rules has not reached the shard.
    lacks_rights: bool
    # The flags that should be the same as on shard 0, but differ.
    differing_flags: tuple[str, ...]


@dataclass(slots=True)
class _Contact:
    """This leader's memory of the polls for one list."""

    orders: OrderList
    heard_at: float
    # A lower bound of the orders that the shard has applied.
    obeyed: int
    # The newest poll.
    poll: Poll | None = None
    # Whether the shard has applied an order that the list has never had.
    is_ahead: bool = False


class Issuer:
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
    def _lists(self) -> dict[int, OrderList]:
        return self._attachment.state.shards.lists

    def _contact(self, shard: int) -> _Contact:
        orders = self._lists[shard]
        contact = self._contacts.get(shard)
        # The acknowledgements of an earlier group do not count for the list of its successor.
        if contact is None or contact.orders is not orders:
            contact = _Contact(orders, self._clock.monotonic(), orders.forgotten)
            self._contacts[shard] = contact
        return contact

    # --- Polls -----------------------------------------------------------------------------------

    async def answer(self, origin: Origin, poll: Poll) -> Orders:
        """Register the caller if it is new, note its progress, and return its next orders."""
        self._check_caller(origin, poll)
        if origin.shard not in self._lists:
            await self._register(poll)
        elif self._is_from_own_backup(origin):
            await self._bind(poll, are_restored=True)
        era = self._attachment.state.shards.by_number[origin.shard].era
        if poll.info.era < era:
            return self._reply([], term_min=era * TERM_JUMP)
        contact = self._contact(origin.shard)
        orders = contact.orders
        self._note(contact, poll)
        if poll.obeyed == orders.issued:
            await self._progress.until(
                lambda: orders.issued > poll.obeyed or not self._attachment.is_leader, POLL_WAIT_S
            )
        if not continues(orders, poll):
            # A deposed leader lacks the orders of its successor.
            await self._attachment.replica.reads.wait()
        self._attachment.require_leadership()
        if continues(orders, poll):
            return self._reply(_after(orders, poll.obeyed))
        if poll.obeyed >= orders.forgotten:
            contact.is_ahead = True
        return self._reply(None)

    def _reply(self, orders: list[bytes] | None, term_min: int = 0) -> Orders:
        return Orders(
            cluster_id=self._attachment.replica.configuration.cluster_id,
            level=self._attachment.state.level,
            orders=orders,
            founder_id=self._attachment.state.shards.lineage.founder_id,
            term_min=term_min,
        )

    def _check_caller(self, origin: Origin, poll: Poll) -> None:
        """Raise InvalidRequest unless the caller is the group of its shard, or may become that."""
        own = own_info(0, self._attachment.replica, self._links)
        is_itself = (poll.info.number, poll.info.cluster_id) == (origin.shard, origin.cluster_id)
        if origin.shard == 0 or not is_itself:
            raise InvalidRequest("shard", "a further shard can ask only for its own orders")
        binding = RegisterShards((own, poll.info), are_restored=self._is_from_own_backup(origin))
        if refused := check_register(self._attachment.state, binding):
            raise refused
        table = self._attachment.state.shards
        if origin.cluster_id in table.lineage.retired_ids:
            raise InvalidRequest("shard", f"the group {origin.cluster_id} was removed")
        # A bound group learns of a new shard 0 only by its orders.
        if origin.shard not in table.lists and origin.first_cluster_id not in ("", own.cluster_id):
            problem = (
                f"shard {origin.shard} belongs to cluster {origin.first_cluster_id}, not to "
                f"{own.cluster_id}: check --first-shard"
            )
            raise InvalidRequest("shard", problem)

    def _is_from_own_backup(self, origin: Origin) -> bool:
        """Tell whether a group was restored from this shard's backup, and its number is unbound."""
        info = self._attachment.state.shards.by_number.get(origin.shard)
        backup = origin.first_cluster_id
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
        await self._bind(poll, are_restored=False)

    async def _bind(self, poll: Poll, *, are_restored: bool) -> None:
        self.require_alike(poll)
        own = own_info(0, self._attachment.replica, self._links)
        era = max(poll.info.era, self._attachment.state.shards.lineage.first_era)
        info = poll.info if are_restored else replace(poll.info, era=era)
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
        if poll.obeyed > contact.obeyed and continues(contact.orders, poll):
            contact.obeyed = poll.obeyed
            self._progress.notify()

    async def _store_reports(self) -> None:
        """Drop the applied orders, and store the members that have changed."""
        # The next round tries again.
        with suppress(DistlogError):
            contacts = {shard: self._contact(shard) for shard in self._lists}
            for shard, contact in contacts.items():
                checksum = contact.orders.checksum_at(contact.obeyed)
                if checksum is not None and contact.obeyed > contact.orders.forgotten:
                    forget = ForgetOrders(shard, contact.obeyed, checksum)
                    await self._writes.propose_as_leader(forget)
            infos = [own_info(0, self._attachment.replica, self._links)]
            infos += [each.poll.info for each in contacts.values() if each.poll]
            stored = self._attachment.state.shards.by_number
            if changed := tuple(each for each in infos if stored.get(each.number, each) != each):
                await self._writes.propose_as_leader(RegisterShards(changed, may_add=False))

    # --- Progress --------------------------------------------------------------------------------

    def awaited(self, key: str) -> list[int]:
        """Return the shards that may not have applied a binding order with this key."""
        return [
            shard
            for shard, orders in self._lists.items()
            if orders.awaited.get(key, 0) > self._contact(shard).obeyed
        ]

    async def obeyed(self, key: str, timeout_s: float) -> None:
        """Wait until no shard is `awaited`.  Raises OutcomeUnknown, which names the shards."""
        # Later orders with the same key do not prolong the wait.
        needed = {shard: self._lists[shard].awaited[key] for shard in self.awaited(key)}

        def missing() -> list[int]:
            awaited = self.awaited(key)
            return [each for each in awaited if self._contact(each).obeyed < needed.get(each, 0)]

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
        """Give the shards that are in reach a moment to apply all orders so far."""
        needed = [
            (self._contact(shard), orders.issued)
            for shard, orders in self._lists.items()
            if not self.is_silent(shard) and self._links.view(shard).leader_id
        ]
        await self._progress.until(
            lambda: all(contact.obeyed >= number for contact, number in needed), SPREAD_WAIT_S
        )

    def is_silent(self, shard: int) -> bool:
        """Tell whether a further shard has stopped polling, or obeying."""
        if shard not in self._lists or not self._attachment.is_leader:
            return False
        contact = self._contact(shard)
        is_stuck = contact.poll is not None and bool(contact.poll.problem)
        return is_stuck or self._is_unheard(contact)

    @property
    def is_set_back(self) -> bool:
        """Tell whether a poll has shown that shard 0 has lost orders."""
        return any(self._contact(shard).is_ahead for shard in self._lists)

    def has_fallen_back(self, shard: int) -> bool:
        """Tell whether a further shard has lost orders that it had applied."""
        contact = self._contact(shard)
        poll = contact.poll
        if poll is None or not poll.problem or self._is_unheard(contact):
            return False
        return poll.obeyed < contact.orders.forgotten

    def _is_unheard(self, contact: _Contact) -> bool:
        return self._clock.monotonic() - contact.heard_at > SILENCE_S

    def usage(self, shard: int) -> Usage:
        """Return the last report of a further shard's space and writes, unless it is outdated."""
        if shard not in self._lists or not self._attachment.is_leader:
            return Usage()
        contact = self._contact(shard)
        return Usage() if contact.poll is None or self._is_unheard(contact) else contact.poll.usage

    def reports(self) -> dict[int, ShardReport]:
        """Describe each further shard.  The result is empty unless this node leads shard 0."""
        if not self._attachment.is_leader:
            return {}
        return {shard: self._report(shard) for shard in sorted(self._lists)}

    def _report(self, shard: int) -> ShardReport:
        contact = self._contact(shard)
        poll = contact.poll
        return ShardReport(
            orders_behind=contact.orders.issued - contact.obeyed,
            is_silent=self._is_unheard(contact),
            problem=poll.problem if poll else "",
            size=poll.size if poll else None,
            usage=self.usage(shard),
            is_list_full=contact.orders.is_full,
            lacks_rights=shard in self.awaited(RIGHTS),
            differing_flags=self._differing_flags(poll) if poll else (),
        )


def continues(orders: OrderList, poll: Poll) -> bool:
    """Tell whether a list continues the orders that its shard has applied."""
    return orders.checksum_at(poll.obeyed) == poll.checksum


def _after(orders: OrderList, number: int) -> list[bytes]:
    first = number - orders.forgotten
    found = []
    size = 0
    for encoded, _ in orders.pending[first : first + REPLY_COUNT_MAX]:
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

"""A caller's wait for a table.

If a wait takes long, it looks for an open transaction that holds the table back, and names it.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from distlog.base.backoff import Backoff
from distlog.client.tables.follower import TableFollower
from distlog.client.tables.load import TopicLoad
from distlog.client.transaction_admin import TransactionDescription, TransactionSummary
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.timeouts import LineTimeout
from distlog.client.values import TopicRange
from distlog.errors import DistlogError, ShardUnavailable, TransactionOpen, Unreachable

logger = logging.getLogger("distlog.client.table")

# A wait first looks for a transaction after this time, or after a quarter of a shorter timeout.
FIRST_LOOK_S = 1.0
# The pauses between later looks double, up to this value.
LOOK_INTERVAL_MAX_S = 8.0
# The time limit of one look.
LOOK_TIMEOUT_S = 2.0
# One look describes at most this many transactions, the oldest first.
DESCRIBED_COUNT_MAX = 10


class Lookups(Protocol):
    """The calls of `Client` that find a transaction."""

    async def describe_topic(self, topic: str, /) -> TopicRange: ...

    async def list_transactions(self, topic: str, /) -> Sequence[TransactionSummary]: ...

    async def describe_transaction(self, transactional_id: str, /) -> TransactionDescription: ...


class Obstacle(NamedTuple):
    """An open transaction before the records that a caller waits for."""

    # "" if the client could not describe the transaction.
    transactional_id: str
    # A text that names the transaction, and what it holds back.
    problem: str


class Waits:
    """The waits of one table."""

    def __init__(self, follower: TableFollower, lookups: Lookups) -> None:
        self.follower = follower
        self._lookups = lookups
        self._logged: Obstacle | None = None

    @contextlib.asynccontextmanager
    async def until(self, deadline: Deadline) -> AsyncIterator[Wait]:
        """Limit a wait for the table.

        At the deadline, raises TransactionOpen or ShardUnavailable if a transaction or a shard is
        the cause, and else Unreachable.
        """
        follower = self.follower
        wait = Wait(self)
        lines = follower.routing.lines
        deadline.restart(lines.slow_at)
        try:
            async with LineTimeout(deadline.remaining_s(), lines.explains_delay):
                yield wait
        except TimeoutError:
            addresses = follower.routing.names_text
            settings = follower.settings
            found = wait.obstacle
            if found is not None:
                raise TransactionOpen(addresses, found.problem, found.transactional_id) from None
            if (shard := self._unavailable_shard()) is not None:
                problem = f"the table needs all partitions of {settings.topic}"
                raise ShardUnavailable(problem, 0.0, shard) from follower.last_error
            if follower.waits_for_quota:
                cause = "a quota holds its records back"
            else:
                cause = "the cluster has no leader, or the table is loading"
            problem = (
                f"the table did not reach the end of {settings.topic} in "
                f"{settings.timeout_s:g} s: {cause}"
            )
            raise Unreachable(addresses, problem) from follower.last_error

    def _unavailable_shard(self) -> int | None:
        """Return a shard of the table's topic that is down, if one is known."""
        follower = self.follower
        if isinstance(follower.last_error, ShardUnavailable):
            return follower.last_error.shard
        # The first round of an outage ends only after its caller's deadline.
        shards = () if follower.shown is None else follower.shown.topic.shards
        return next(filter(follower.routing.shards.seems_down, shards), None)

    async def find_obstacle(self, ends: Mapping[int, int]) -> Obstacle | None:
        """Return the transaction that keeps readers from `ends`, and log it once.

        Returns None if there is no such transaction, or no node can tell.
        """
        found = None
        with contextlib.suppress(DistlogError, TimeoutError):
            async with asyncio.timeout(LOOK_TIMEOUT_S):
                found = await self._obstacle(self.follower.settings.topic, ends)
        if found is not None and found != self._logged:
            self._logged = found
            logger.warning("waiting for the end of a transaction problem=%s", found.problem)
        return found

    async def _obstacle(self, topic: str, ends: Mapping[int, int]) -> Obstacle | None:
        partitions = (await self._lookups.describe_topic(topic)).partitions
        held = [each for each in partitions if each.stable_offset < ends.get(each.partition, 0)]
        if not held:
            return None
        with contextlib.suppress(DistlogError):
            for summary in (await self._lookups.list_transactions(topic))[:DESCRIBED_COUNT_MAX]:
                name = summary.transactional_id
                for each in (await self._lookups.describe_transaction(name)).partitions:
                    if each.topic == topic and each.first_offset < ends.get(each.partition, 0):
                        where = _held_back(topic, each.partition, each.first_offset)
                        return Obstacle(name, f"the open transaction {name!r} {where}")
        where = _held_back(topic, held[0].partition, held[0].stable_offset)
        return Obstacle("", f"an open transaction, which this client could not describe, {where}")


class Wait:
    """One wait of one caller."""

    def __init__(self, waits: Waits) -> None:
        self._waits = waits
        # The result of the last look, until the table has caught up.
        self.obstacle: Obstacle | None = None

    async def current(self) -> TopicLoad:
        """Return the load once it has every record that was acknowledged before this call.

        That includes the records behind an open transaction.
        """
        while True:
            load = await self._waits.follower.next_round()
            ends = {each.partition: each.high_watermark for each in load.topic.partitions}
            if await self.reached(load, ends):
                return load

    async def reached(self, load: TopicLoad, ends: Mapping[int, int]) -> bool:
        """Wait until a load has read up to `ends`; return False if the load ends first."""
        first_s = min(FIRST_LOOK_S, self._waits.follower.settings.timeout_s / 4)
        backoff = Backoff(first_s, LOOK_INTERVAL_MAX_S)
        while not load.has_reached(ends) and not load.is_ended:
            try:
                async with asyncio.timeout(backoff.next_s()):
                    while not load.has_reached(ends) and not load.is_ended:
                        await load.moved()
            except TimeoutError:
                self.obstacle = await self._waits.find_obstacle(ends)
        self.obstacle = None
        return load.has_reached(ends)


def _held_back(topic: str, partition: int, offset: int) -> str:
    return f"holds back partition {partition} of topic {topic!r} from offset {int(offset)}"

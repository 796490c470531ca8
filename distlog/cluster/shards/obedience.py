"""On the leader of a further shard: fetches the orders of shard 0, and proposes them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle
from distlog.cluster.maintenance.job import Job
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Links
from distlog.cluster.shards.petitions import Petitioner
from distlog.cluster.shards.polls import FIRST_FLAGS, ORDERS, POLL_WAIT_S, Orders, Poll, own_info
from distlog.cluster.shards.usage import Usage
from distlog.cluster.writes import Writes
from distlog.errors import (
    DescriptorsExhausted,
    DistlogError,
    InvalidRequest,
    StorageFull,
    UpgradeNeeded,
)
from distlog.state.commands import Obey
from distlog.state.levels import SHARDING
from distlog.state.shards.orders import decode_order

logger = logging.getLogger("distlog.consensus.shards")

# Registering may wait this long for the members of shard 0 to report their levels.
POLL_TIMEOUT_S = 10.0
RETRY_DELAY_S = 0.1
REFUSED_DELAY_S = 1.0
LOG_INTERVAL_S = 60.0
# An election or a busy moment ends within this time, so only a longer failure is logged.
PASSING_S = 5.0


class Obedience:
    """The end of the polls on a further shard."""

    def __init__(
        self,
        number: int,
        attachment: Attachment,
        writes: Writes,
        links: Links,
        clock: Clock,
        shared_settings: Callable[[], dict[str, str]],
        petitioner: Petitioner,
        usage: Callable[[], Usage],
    ) -> None:
        self._usage = usage
        self._petitioner = petitioner
        self._number = number
        self._attachment = attachment
        self._writes = writes
        self._links = links
        self._clock = clock
        self._shared_settings = shared_settings
        self._job = Job(clock, interval_s=0.0)
        self._throttle = Throttle(LOG_INTERVAL_S)
        # Why this leader applies no orders although shard 0 answers, or "".
        self.problem = ""
        # The bytes of all partitions, which take too long to count for each poll.
        self._size = 0
        self._size_due_at = 0.0

    def tick(self) -> None:
        """Call it while this node leads a further shard."""
        self._job.tick(self._run)

    def stop(self) -> None:
        self._job.stop()
        self.problem = ""

    async def _run(self) -> None:
        answered_at = self._clock.monotonic()
        while True:
            try:
                await self._poll_once()
            except (InvalidRequest, UpgradeNeeded) as error:
                self._report(error.problem if isinstance(error, InvalidRequest) else str(error))
                await self._petitioner.petition(self._poll())
                await asyncio.sleep(REFUSED_DELAY_S)
            except (StorageFull, DescriptorsExhausted) as error:
                is_own = self._attachment.replica.space.refuses_writes
                self._report(f"shard {self._number if is_own else 0} is full: {error}")
                await asyncio.sleep(REFUSED_DELAY_S)
            except DistlogError as error:
                if self._clock.monotonic() - answered_at > PASSING_S:
                    self._warn(error)
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                answered_at = self._clock.monotonic()
                self.problem = ""

    async def _poll_once(self) -> None:
        level = self._attachment.replica.level
        if level.reached < SHARDING.level:
            # A member of a new group that is still connecting would count as too old.
            await level.await_reports(level.lacking(SHARDING.level))
        self._attachment.require_leadership()
        poll = self._poll()
        reply = await self._links.call(0, ORDERS, poll, POLL_TIMEOUT_S)
        lineage = self._attachment.state.shards.lineage
        is_foreign = lineage.founder_id not in ("", reply.founder_id)
        if is_foreign or reply.cluster_id in lineage.retired_ids:
            problem = (
                f"the group {reply.cluster_id} is not this shard's shard 0: check --first-shard"
            )
            raise InvalidRequest("shard", problem)
        if self._attachment.leading_term() < reply.term_min:
            self._attachment.replica.jump_to(reply.term_min)
        elif reply.orders is None:
            await self._confirm_difference(poll)
        else:
            await self._propose(_commands(poll, reply))

    def _poll(self) -> Poll:
        replica = self._attachment.replica
        state = replica.state_machine
        now = self._clock.monotonic()
        if now >= self._size_due_at:
            self._size_due_at = now + POLL_WAIT_S
            self._size = sum(each.size for each in state.partitions())
        has_data = (
            state.shards.obeyed > 0
            or len(state.topics()) > 1
            or state.has_access_control
            or any(each.log.next_offset for each in state.partitions())
        )
        settings = self._shared_settings()
        return Poll(
            info=own_info(self._number, replica, self._links),
            term=replica.raft.term,
            obeyed=state.shards.obeyed,
            checksum=state.shards.checksum,
            size=self._size,
            has_data=has_data,
            settings={flag: text for flag, text in settings.items() if flag in FIRST_FLAGS},
            later_settings={
                flag: text for flag, text in settings.items() if flag not in FIRST_FLAGS
            },
            problem=self.problem,
            usage=self._usage(),
        )

    async def _confirm_difference(self, poll: Poll) -> None:
        """Raise InvalidRequest, unless the poll was only out of date."""
        await self._attachment.replica.reads.wait()
        if self._attachment.state.shards.obeyed == poll.obeyed:
            problem = (
                f"shard {self._number} has applied other orders than shard 0 lists, so one of the "
                "two was set back: see `distlog shard list`"
            )
            raise InvalidRequest("shard", problem)

    async def _propose(self, commands: list[Obey]) -> None:
        """Propose the commands together, and raise the first error."""
        proposed = []
        try:
            for command in commands:
                proposed.append(self._writes.propose_as_leader(command))
        finally:
            results = await asyncio.gather(*proposed, return_exceptions=True)
        for result in results:
            if isinstance(result, DistlogError):
                raise result

    def _warn(self, error: DistlogError) -> None:
        # The links log by themselves why they cannot reach shard 0.
        is_reached = not self._links.problem(0)
        if is_reached and self._throttle.allows(self._clock.monotonic(), error.reason):
            logger.warning(
                "this shard waits for orders from shard 0: see the problem shard=%d problem=%s",
                self._number,
                error,
            )

    def _report(self, problem: str) -> None:
        self.problem = problem
        if self._throttle.allows(self._clock.monotonic(), problem):
            logger.error(
                "this shard gets no orders from shard 0: see the problem shard=%d problem=%s",
                self._number,
                problem,
            )


def _commands(poll: Poll, reply: Orders) -> list[Obey]:
    """Return the commands for a reply.  Raises InvalidRequest if they would stop the nodes."""
    orders = reply.orders or []
    try:
        for order in orders:
            decode_order(order)
    except ValueError as error:
        raise InvalidRequest("order", f"shard 0 has sent {error}: upgrade this shard") from None
    return [Obey(number, each, reply.level) for number, each in enumerate(orders, poll.obeyed + 1)]

"""Dialling one peer: when to dial, and how often.

No single deadline suits all dials.  A short one finds a returning peer at once, whereas TCP would
repeat its attempt ever more slowly.  But only a long one outlasts a slow name server, or a name
with many dead addresses.  So one *overdue* dial goes on beside the next dials, and the first
connection wins.
"""

import asyncio
from collections.abc import Callable
from random import Random

from distlog.base.backoff import Backoff
from distlog.base.display import os_problem
from distlog.base.runtime import Network
from distlog.base.tasks import Tasks, log_failure
from distlog.cluster.transport.limits import PeerLimits

# The limit of an overdue dial.
DIAL_TIMEOUT_S = 30.0
NO_ANSWER = "no answer in time"


class DialDelays:
    """The delays between dials of one peer.

    The delay is short after a lost connection, doubles after each failure, and is about a second
    after a refusal.  Both ends of a lost connection dial.  Random delays keep them from dialling at
    the same moment every time.
    """

    def __init__(self, limits: PeerLimits, random: Random) -> None:
        self._limits = limits
        self._random = random
        # Failed dials and short-lived connections since the last success.
        self._failure_count = 0
        self._refused = False

    def succeeded(self) -> None:
        """Forget earlier failures."""
        self._failure_count = 0
        self._refused = False

    def failed(self) -> None:
        """Double the next delay."""
        self._failure_count += 1
        self._refused = False

    def refused(self) -> None:
        """Use the longest delay, since only an operator can change the response."""
        self._refused = True

    def next_delay_s(self) -> float:
        """Return the delay before the next dial."""
        delay_min = self._limits.redial_delay_min_s
        delay_max = self._limits.redial_delay_max_s
        if self._refused:
            return delay_max * self._random.uniform(1.0, 1.25)
        if self._failure_count == 0:
            return delay_min * self._random.random()
        delay_s = Backoff(delay_min, delay_max).after_s(self._failure_count)
        return delay_s * self._random.uniform(0.5, 1.0)


class Dialler:
    """Opens connections to one address, on request and while `is_wanted` allows it."""

    def __init__(
        self,
        *,
        network: Network,
        address: tuple[str, int],
        protocol_factory: Callable[[], asyncio.Protocol],
        is_wanted: Callable[[], bool],
        on_failure: Callable[[str], None],
        backoff: DialDelays,
        deadline_s: float,
    ) -> None:
        """Prepare to dial, without dialling yet.

        After a failed dial, `on_failure` gets the problem, `backoff` counts the failure, and
        another dial follows.  A dial also counts as failed when it is overdue, after `deadline_s`.
        """
        self._network = network
        self._address = address
        self._protocol_factory = protocol_factory
        self._is_wanted = is_wanted
        self._on_failure = on_failure
        self._backoff = backoff
        self._deadline_s = deadline_s
        # The timer of the next dial, and the dial that runs until its transport is connected.
        # At most one of the two is set.
        self._timer: asyncio.TimerHandle | None = None
        self._dial: asyncio.Task[None] | None = None
        self._overdue: asyncio.Task[None] | None = None
        self._tasks = Tasks(self._dial_raised)
        self._closed = False

    def dial_later(self) -> None:
        """Dial after the delay of the backoff, unless a dial is scheduled, running or unwanted."""
        if self._timer is None and self._dial is None and self._is_wanted() and not self._closed:
            delay_s = self._backoff.next_delay_s()
            self._timer = asyncio.get_running_loop().call_later(delay_s, self.dial_now)

    def dial_now(self) -> None:
        """Dial without delay, unless a dial is running or unwanted."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._dial is None and self._is_wanted() and not self._closed:
            self._dial = self._tasks.start(self._connect())
            self._dial.add_done_callback(self._ended)

    def cancel_overdue(self) -> None:
        """End an overdue dial, because the peer is connected."""
        if self._overdue is not None:
            self._overdue.cancel()

    def abandon(self) -> None:
        """Stop permanently, and cancel the running dials."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._tasks.cancel()

    async def close(self) -> None:
        """Stop permanently, and wait for the end of the running dials."""
        self.abandon()
        await self._tasks.wait()

    async def _connect(self) -> None:
        dial = asyncio.current_task()

        def connected() -> asyncio.Protocol:
            deadline.cancel()
            for other in (self._dial, self._overdue):
                if other is not None and other is not dial:
                    other.cancel()
            return self._protocol_factory()

        deadline = asyncio.get_running_loop().call_later(self._deadline_s, self._pass_deadline)
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                await self._network.connect(connected, *self._address)
        # A host name that cannot be encoded is a ValueError.
        except (OSError, ValueError) as error:
            self._fail(os_problem(error) or NO_ANSWER)
        finally:
            deadline.cancel()

    def _pass_deadline(self) -> None:
        """Let the present dial go on as the overdue one, unless there is one already."""
        assert self._dial is not None, "the deadline ends with its dial"
        self._fail(NO_ANSWER)
        if self._overdue is None and self._is_wanted():
            self._overdue = self._dial
            self._dial = None
            self.dial_later()
        else:
            self._dial.cancel()

    def _fail(self, problem: str) -> None:
        self._backoff.failed()
        self._on_failure(problem)

    def _dial_raised(self, error: BaseException) -> None:
        log_failure(error)
        self._fail(repr(error))

    def _ended(self, dial: asyncio.Task[None]) -> None:
        if dial is self._overdue:
            self._overdue = None
        else:
            self._dial = None
        self.dial_later()

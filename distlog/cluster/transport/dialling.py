"""Dialling one peer: when to dial, how often, and one dial at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random

from distlog.base.runtime import Network
from distlog.cluster.transport.limits import PeerLimits


class Backoff:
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
        # The exponent is limited to keep the power small.
        delay: float = min(delay_max, delay_min * 2.0 ** min(self._failure_count, 30))
        return delay * self._random.uniform(0.5, 1.0)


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
        backoff: Backoff,
        deadline_s: float,
    ) -> None:
        """Prepare to dial, without dialling yet.

        After a failed dial, `on_failure` gets the problem, `backoff` counts the failure, and
        another dial follows.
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
            self._dial = asyncio.get_running_loop().create_task(self._connect())

    def abandon(self) -> None:
        """Stop for good, and cancel a running dial."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._dial is not None:
            self._dial.cancel()

    async def close(self) -> None:
        """Stop for good, and wait for the end of a running dial."""
        self.abandon()
        if self._dial is not None:
            await asyncio.wait([self._dial])

    async def _connect(self) -> None:
        host, port = self._address
        try:
            async with asyncio.timeout(self._deadline_s):
                await self._network.connect(self._protocol_factory, host, port)
        # A host name that cannot be encoded is a ValueError.
        except (OSError, ValueError) as error:
            self._backoff.failed()
            problem = getattr(error, "strerror", None) or str(error) or "no answer in time"
            self._on_failure(problem)
        finally:
            self._dial = None
            self.dial_later()

"""How often a peer is dialled, and how failures are logged."""

import asyncio
import logging
from collections.abc import Callable
from random import Random

import pytest

from distlog.cluster.transport.dialling import DialDelays, Dialler
from distlog.cluster.transport.limits import PeerLimits
from distlog.cluster.transport.log_throttle import UNIDENTIFIED, LogThrottle
from tests.support.discovery_worlds import pass_time
from tests.support.peer_nodes import World, simulate
from tests.support.running import run_by


@pytest.fixture
def backoff() -> DialDelays:
    return DialDelays(PeerLimits(), Random(1))


def test_first_redial_is_immediate(backoff: DialDelays) -> None:
    assert all(0 <= backoff.next_delay_s() <= 0.05 for _ in range(100))


def test_backoff_doubles_to_one_second_with_jitter(backoff: DialDelays) -> None:
    for longest in (0.1, 0.2, 0.4, 0.8, 1.0, 1.0):
        backoff.failed()
        delays = [backoff.next_delay_s() for _ in range(100)]
        assert longest / 2 <= min(delays) < max(delays) <= longest
    for _ in range(10_000):
        backoff.failed()
    assert backoff.next_delay_s() <= 1.0
    backoff.succeeded()
    assert backoff.next_delay_s() <= 0.05


def test_a_refusal_waits_at_least_a_second(backoff: DialDelays) -> None:
    backoff.refused()
    delays = [backoff.next_delay_s() for _ in range(100)]
    assert 1.0 <= min(delays) < max(delays) <= 1.25


class SlowNetwork:
    """Dials once through itself.  A dial that begins at the time t connects at `ready_at(t)`."""

    def __init__(self, ready_at: Callable[[float], float]) -> None:
        self._ready_at = ready_at
        self._now = asyncio.get_running_loop().time
        self.connected_at: list[float] = []
        self.dial_count = 0
        self.dialler = Dialler(
            network=self,
            address=("n2", 8401),
            protocol_factory=lambda: self.connected_at.append(self._now()),
            is_wanted=lambda: not self.connected_at,
            on_failure=lambda problem: None,
            backoff=DialDelays(PeerLimits(), Random(1)),
            deadline_s=2.0,
        )
        self.dialler.dial_now()

    async def connect(self, factory: Callable[[], None], host: str, port: int) -> None:
        self.dial_count += 1
        try:
            await pass_time(self._ready_at(self._now()) - self._now())
            factory()
        finally:
            self.dial_count -= 1


@pytest.mark.parametrize(
    ("ready_at", "latest"),
    [
        pytest.param(lambda now: now + 20, 20.1, id="every look-up is slow"),
        pytest.param(lambda now: 3.0, 3.1, id="one answer serves two dials"),
        pytest.param(lambda now: now if now > 10 else 999, 13.1, id="a dead peer returns"),
    ],
)
@run_by(simulate)
async def test_slow_dials_give_one_connection(
    world: World, *, ready_at: Callable[[float], float], latest: float
) -> None:
    network = SlowNetwork(ready_at)
    await world.loop.pass_time(latest)
    assert (len(network.connected_at), network.dial_count) == (1, 0)


@run_by(simulate)
async def test_at_most_two_dials_run(world: World) -> None:
    network = SlowNetwork(lambda now: 999)
    counts = set()
    for _ in range(100):
        await world.loop.pass_time(1)
        counts.add(network.dial_count)
    await network.dialler.close()
    assert (max(counts), network.dial_count) == (2, 0)


class SetClock:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return 0


def test_log_is_throttled_by_message_and_kind(
    caplog: pytest.LogCaptureFixture,
) -> None:
    clock = SetClock()
    complaints = LogThrottle(clock)

    def logged(now: float, problem: str, node_id: str = "n2", event: str = "peer refused") -> bool:
        caplog.clear()
        clock.now = now
        complaints.log(logging.WARNING, event, node_id, problem)
        return bool(caplog.records)

    assert logged(0.0, "one")
    assert not logged(0.5, "one")
    assert not logged(0.9, "two"), "at most one line of a kind in a second"
    assert logged(0.9, "two", node_id="n3")
    assert logged(0.9, "two", event="cannot reach a peer")
    assert not logged(30.0, "one")
    assert logged(31.0, "two")
    assert logged(61.0, "one")
    assert not logged(119.0, "one")
    assert logged(122.0, "one")
    complaints.forget("n2")
    assert not logged(122.1, "one"), "a peer that breaks the protocol may come back at any rate"
    assert logged(123.1, "one"), "it has been fine in between"


def test_transient_problem_is_logged_if_it_lasts(caplog: pytest.LogCaptureFixture) -> None:
    clock = SetClock()
    complaints = LogThrottle(clock, ("not known yet", "waits"))

    def logged(now: float, problem: str = "10.0.0.2: not known yet") -> bool:
        caplog.clear()
        clock.now = now
        complaints.log(logging.ERROR, "refused", "n2", problem)
        return bool(caplog.records)

    assert not any(logged(now) for now in (0.0, 1.0, 4.9))
    assert logged(4.9, "10.0.0.2: wiped")
    assert logged(6.0)
    complaints.forget("n2")
    assert not logged(8.0), "it has been fine in between"
    assert not logged(12.0)
    assert logged(13.0, "10.0.0.2: waits")
    assert not logged(30.0), "that is another time"


def test_repeated_refusals_ignore_the_source_port(caplog: pytest.LogCaptureFixture) -> None:
    clock = SetClock()
    complaints = LogThrottle(clock)
    for second in range(59):
        clock.now = second
        problem = ("n4: wiped", "n5: wiped")[second % 2]
        complaints.log(logging.WARNING, "refused", UNIDENTIFIED, problem, f"[::1]:{5000 + second}")
    clock.now = 59
    complaints.log(logging.WARNING, "refused", UNIDENTIFIED, "n4: wiped", "[::2]:5000")
    assert [each.partition("problem=")[2] for each in caplog.messages] == [
        "[::1]:5000: n4: wiped",
        "[::1]:5001: n5: wiped",
        "[::2]:5000: n4: wiped",
    ]


def test_strangers_cannot_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    clock = SetClock()
    complaints = LogThrottle(clock)
    for number in range(10_000):
        clock.now = number / 1000
        complaints.log(logging.WARNING, "peer refused", UNIDENTIFIED, f"10.0.0.{number}: garbage")
    assert len(caplog.records) == 10


def test_message_is_one_line_with_fields(caplog: pytest.LogCaptureFixture) -> None:
    LogThrottle(SetClock()).log(logging.ERROR, "peer refused", "n2", "n2:8401: wiped")
    assert caplog.messages == ["peer refused peer=n2 problem=n2:8401: wiped"]
    assert caplog.records[0].levelno == logging.ERROR

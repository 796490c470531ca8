"""When a line excuses a late response, on virtual time."""

import asyncio
import math
from collections.abc import Awaitable, Callable

import pytest

from distlog.base.tcp_counters import Traffic
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.lines import LATE_MAX_S, UNSEEN_MAX_S, Line, Lines
from distlog.client.transport.timeouts import LineTimeout, SilenceTimeout
from tests.support.running import run_by
from tests.support.virtual_loop import VirtualLoop

RATE = 32_000
TIMEOUT_S = 5.0


def on_virtual_time(test: Callable[[], Awaitable[None]]) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(test())


class FakeWire:
    """A connection whose counters are a function of its age."""

    def __init__(
        self,
        traffic_at: Callable[[float], Traffic | None],
        *,
        probe_s: float = math.inf,
        lost_probe_count: int = 0,
        assumes_unseen: bool = False,
        lines: Lines | None = None,
    ) -> None:
        self._now = asyncio.get_running_loop().time
        self._traffic_at = traffic_at
        self._probe_s = probe_s
        self._lost_probe_count = lost_probe_count
        self.heard_at = self._now()
        self.call_count = 1
        self.is_ready = True
        self.is_urgent = False
        self.probe_count = 0
        self.is_shut_down = asyncio.Event()
        self.is_slow = asyncio.Event()
        self.line = Line(self, lines or Lines(), self.is_slow.set, assumes_unseen=assumes_unseen)

    @property
    def age_s(self) -> float:
        return self._now() - self.heard_at

    def traffic(self) -> Traffic | None:
        return self._traffic_at(self.age_s)

    async def check_health(self, timeout_s: float) -> None:
        self.probe_count += 1
        is_lost = self.probe_count <= self._lost_probe_count
        await asyncio.sleep(timeout_s if is_lost else min(self._probe_s, timeout_s))

    def shut_down(self) -> None:
        self.is_shut_down.set()

    async def gives_up_after_s(self) -> float:
        with pytest.raises(TimeoutError):
            async with LineTimeout(TIMEOUT_S, self.line.explains_delay):
                await asyncio.Event().wait()
        return round(self.age_s, 2)


def download(end_s: float) -> Callable[[float], Traffic]:
    return lambda age_s: Traffic(
        received_size=int(RATE * min(age_s, end_s)), received_age_s=max(0, age_s - end_s)
    )


def upload(end_s: float) -> Callable[[float], Traffic]:
    return lambda age_s: Traffic(
        acknowledged_size=int(RATE * min(age_s, end_s)), has_backlog=True, received_age_s=age_s
    )


@pytest.mark.parametrize(
    "traffic_at",
    [
        pytest.param(download(0), id="silent"),
        pytest.param(lambda _: None, id="no counters"),
        pytest.param(lambda _: Traffic(acknowledged_size=1 << 20, has_backlog=True), id="full"),
        pytest.param(lambda age_s: Traffic(acknowledged_size=int(RATE * age_s)), id="frozen"),
        pytest.param(lambda age_s: Traffic(received_size=int(200 * age_s)), id="only polls"),
    ],
)
@run_by(on_virtual_time)
async def test_dead_node_gets_no_more_time(*, traffic_at) -> None:
    assert await FakeWire(traffic_at).gives_up_after_s() == TIMEOUT_S


@pytest.mark.parametrize("transfer", [download, upload])
@run_by(on_virtual_time)
async def test_wait_lasts_while_bytes_move(*, transfer) -> None:
    wire = FakeWire(transfer(100))
    assert 105 <= await wire.gives_up_after_s() <= 106
    assert not wire.is_shut_down.is_set()
    await wire.is_shut_down.wait()
    assert wire.age_s <= 125


@run_by(on_virtual_time)
async def test_other_traffic_does_not_hide_a_stuck_call() -> None:
    wire = FakeWire(download(math.inf), probe_s=0.01)
    assert await wire.gives_up_after_s() <= TIMEOUT_S + 0.25
    assert not wire.is_slow.is_set()


@run_by(on_virtual_time)
async def test_endless_transfer_has_a_limit() -> None:
    deadline = Deadline(TIMEOUT_S)
    assert await FakeWire(download(math.inf)).gives_up_after_s() <= LATE_MAX_S + TIMEOUT_S + 1
    deadline.restart(asyncio.get_running_loop().time())
    assert not deadline.allows()


@pytest.mark.parametrize("traffic", [None, Traffic(acknowledged_size=4 << 20)])
@run_by(on_virtual_time)
async def test_second_connection_assumes_unseen_bytes(*, traffic) -> None:
    first = FakeWire(lambda _: traffic)
    assert await first.gives_up_after_s() == TIMEOUT_S
    assert first.line.may_move_unseen
    second = FakeWire(lambda _: traffic, assumes_unseen=True)
    assert UNSEEN_MAX_S <= await second.gives_up_after_s() <= UNSEEN_MAX_S + 7


@run_by(on_virtual_time)
async def test_long_round_trips_prolong_waits_on_all_lines() -> None:
    lines = Lines()
    queued = FakeWire(lambda _: Traffic(round_trip_s=1.0), lines=lines)
    assert await FakeWire(download(0), lines=lines).gives_up_after_s() == TIMEOUT_S + 4
    queued.line.close()
    assert await FakeWire(download(0), lines=lines).gives_up_after_s() == TIMEOUT_S


@run_by(on_virtual_time)
async def test_healthy_connections_get_no_probes() -> None:
    pinged = FakeWire(lambda age_s: Traffic(received_age_s=age_s % 15.1))
    busy = FakeWire(download(math.inf))
    unused = FakeWire(download(0))
    unused.call_count = 0
    await asyncio.sleep(300)
    for wire in pinged, busy, unused:
        assert wire.probe_count == 0
        assert not wire.is_shut_down.is_set()


@run_by(on_virtual_time)
async def test_silent_reader_forestalls_the_ping_of_its_node() -> None:
    wire = FakeWire(lambda age_s: Traffic(received_size=int(RATE * age_s), sent_age_s=age_s))
    await asyncio.sleep(20)
    assert wire.probe_count


@run_by(on_virtual_time)
async def test_heartbeat_learns_of_a_slow_line_early() -> None:
    wire = FakeWire(download(math.inf))
    wire.is_urgent = True
    async with asyncio.timeout(2.5):
        await wire.is_slow.wait()


@pytest.mark.parametrize("lost_count", [1, 2])
@run_by(on_virtual_time)
async def test_check_that_a_proxy_loses_suspends_no_timeout(*, lost_count) -> None:
    wire = FakeWire(download(math.inf), probe_s=0.01, lost_probe_count=lost_count)
    assert await wire.gives_up_after_s() < TIMEOUT_S + 3


@pytest.mark.parametrize("has_message", [False, True])
@run_by(on_virtual_time)
async def test_blocked_loop_can_deliver_its_message(*, has_message):
    cuts = []
    timeout = SilenceTimeout(8, explains_delay=lambda *_: False, cut=lambda: cuts.append("cut"))
    timeout.begin_wait()
    # gRPC needs several turns of the loop for a message, and the program blocks each of them.
    for _ in range(4):
        asyncio.get_running_loop().advance(60)
        await asyncio.sleep(0)
    if has_message:
        timeout.end_wait()
    await asyncio.sleep(2)
    assert bool(cuts) != has_message

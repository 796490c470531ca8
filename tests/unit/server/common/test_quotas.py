"""The meters of one node: precedence, sharing, debts, and their limits."""

import asyncio

import pytest

from distlog.errors import QuotaExceeded
from distlog.server.common import quotas
from distlog.server.common.quotas import (
    BURST_S,
    CREDIT_S,
    IDLE_S,
    TURN_MAX_S,
    WINDOW_S,
    Meters,
    ReadTurn,
)
from distlog.state.quotas import READ, TIME, WRITE, QuotaEntity
from tests.support.virtual_loop import VirtualLoop

# Kafka's order for the user a with the client id x, and whether (a, y) and (b, x) share the bucket.
PRECEDENCE = [
    (("a", "x"), False, False),
    (("a", "*"), False, False),
    (("a", ""), True, False),
    (("*", "x"), False, False),
    (("*", "*"), False, False),
    (("*", ""), True, False),
    (("", "x"), False, True),
    (("", "*"), False, True),
]


class Node(Meters):
    """Meters whose time a test sets."""

    def __init__(self, table: dict[tuple[str, str], tuple[float, ...]]) -> None:
        self.now_s = 0.0
        super().__init__(lambda: self.now_s)
        self.set(table)

    def set(self, table: dict[tuple[str, str], tuple[float, ...]]) -> None:
        self.use({QuotaEntity(*entity): rates for entity, rates in table.items()})


@pytest.mark.parametrize("first", range(len(PRECEDENCE)))
def test_first_entity_decides_limit_and_sharing(first: int) -> None:
    rows = list(enumerate(PRECEDENCE))[first:]
    node = Node({entity: (100.0 + number, 0, 0) for number, (entity, _, _) in reversed(rows)})
    meter = node.find("a", "x")
    meter.wrote(10_000, 0)
    assert meter.write_rate_max == 100 + first
    in_debt = [node.find(*each).debt_s(WRITE) > 0 for each in (("a", "y"), ("b", "x"))]
    assert in_debt == list(PRECEDENCE[first][1:])


def test_each_limit_has_its_own_precedence() -> None:
    node = Node({("a", "x"): (1, 0, 0), ("a", ""): (2, 3, 0), ("", "*"): (4, 5, 6)})
    assert node.find("a", "x").usage().limits == (1, 3, 6)
    assert node.find("", "").usage().limits == (4, 5, 6)
    assert node.find("", "").client == ("ANONYMOUS", "")


def test_client_without_id_shares_its_subjects_bucket() -> None:
    node = Node({("a", ""): (100, 0, 0)})
    node.find("a", "").wrote(1000, 0)
    assert node.find("a", "x").debt_s(WRITE) == 10 - BURST_S


def test_idle_time_saves_only_a_burst() -> None:
    node = Node({("*", ""): (100, 0, 0)})
    meter = node.find("a", "")
    meter.wrote(1, 0)
    node.now_s = 500
    meter.wrote(int(100 * BURST_S), 0)
    assert meter.pause_s(WRITE, 5) == 0
    meter.wrote(300, 0)
    assert (meter.pause_s(WRITE, 5), meter.pause_s(READ, 5)) == (3, 0)


def test_pause_is_short_until_the_credit_is_spent() -> None:
    meter = Node({("*", ""): (1, 0, 0)}).find("a", "")
    meter.wrote(int(BURST_S + CREDIT_S), 0)
    assert meter.pause_s(WRITE, 5) == 5
    meter.wrote(10, 0)
    assert meter.pause_s(WRITE, 5) == 15


@pytest.mark.parametrize("percentage", [10, 5e-324])
def test_debt_of_time_delays_everything(percentage: float) -> None:
    meter = Node({("*", ""): (1e9, 0, percentage)}).find("a", "")
    meter.worked(1)
    for kind in (WRITE, READ, TIME):
        with pytest.raises(QuotaExceeded, match="request_percentage"):
            meter.check(kind)


def test_debt_outlives_a_change_but_not_its_limit() -> None:
    node = Node({("a", ""): (100, 0, 0)})
    meter = node.find("a", "x")
    meter.wrote(int(100 * BURST_S) + 1000, 0)
    node.set({("a", ""): (500, 0, 0), ("b", ""): (1, 0, 0)})
    assert meter.debt_s(WRITE) == 2
    node.set({("b", ""): (1, 0, 0)})
    node.set({("a", ""): (1, 0, 0)})
    assert meter.debt_s(WRITE) == 0


def test_invented_ids_share_one_meter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "METER_COUNT_MAX", 3)
    node = Node({("", "*"): (100, 0, 0), ("", "billing"): (900, 0, 0)})
    ids = [node.find("a", str(number)).client.client_id for number in range(5)]
    assert ids == ["0", "1", "2", "*", "*"]
    assert node.find("a", "billing").write_rate_max == 900
    assert [node.find(each, "x").client.subject for each in "bcda"] == ["b", "*", "*", "a"]


def test_idle_meters_go_unless_in_debt() -> None:
    node = Node({("*", ""): (1, 0, 0)})
    node.find("small", "").wrote(1, 0)
    node.find("large", "").wrote(int(2 * IDLE_S), 0)
    node.now_s = IDLE_S
    assert [each.subject for each in node.usage()] == ["large"]


def test_usage_shows_recent_rates_throttled_first() -> None:
    node = Node({("slow", ""): (100, 0, 0)})
    for _ in range(20):
        node.find("fast", "").read(5000, 0.5)
        node.find("slow", "").wrote(1000, 0)
        # Two waiting requests count once.
        for _ in range(2):
            node.find("slow", "").next_step_s(WRITE, node.now_s + 0.25)
        node.now_s += 1
    slow, fast = node.usage()
    assert (slow.rates[WRITE], slow.rates[-1], slow.totals[WRITE]) == (1000, 0.25, 20_000)
    assert fast.rates == pytest.approx((0, 5000, 0.5, 0), abs=0.001)
    node.now_s += 2 * WINDOW_S
    assert not any(rate for each in node.usage() for rate in each.rates)


def test_turns_pass_a_blocked_stream_and_spare_other_connections() -> None:
    async def story() -> None:
        now = asyncio.get_running_loop().time
        meters = Meters(now)
        meters.use({QuotaEntity("*", ""): (0, 1000, 0)})
        meter = meters.find("alice", "")
        blocked, closed, last = (ReadTurn("a connection") for _ in range(3))
        assert await blocked.wait(meter, 0.1)
        assert not await closed.wait(meter, 0.1)
        assert not await last.wait(meter, 0.1)
        other = ReadTurn("another connection")
        assert await other.wait(meter, 0.1)
        closed.end()
        assert await last.wait(meter, TURN_MAX_S)
        for turn in blocked, last, other:
            turn.end()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(story())

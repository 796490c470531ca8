"""Beats that share a schedule at a real node, on a clock that the test sets."""

import contextlib
import json
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from celery import Celery, Task, beat
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab
from kombu import Exchange, Queue

from distlog import SyncClient
from distlog.celery.scheduler import Scheduler, time_of
from distlog.celery.tasks import CLAIM
from distlog.errors import TopicNotFound
from distlog.testing import node
from tests.support.beat_comparison import Killed
from tests.support.issuer import AUDIENCE, running_issuer
from tests.system.celery.project import disconnect

pytestmark = pytest.mark.slow

HOURLY = {"report": {"task": "report", "schedule": 3600}}


class Beats(contextlib.ExitStack):
    def __init__(self, url, log):
        super().__init__()
        self.now = datetime(2026, 1, 1, tzinfo=UTC)
        self.log = log
        self.app = self.enter_context(Celery(broker=url, set_as_current=False))
        self.app.conf.update(timezone="Europe/Berlin", result_expires=None)
        self.app.now = lambda: self.now.astimezone(self.app.timezone)
        self.callback(disconnect, self.app)
        self.prefix = self.app.connection().virtual_host

    def start(self, schedule):
        self.app.conf.beat_schedule = schedule
        scheduler = Scheduler(self.app)
        self.callback(scheduler.connection.release)
        self.run(scheduler)
        return scheduler

    def run(self, *schedulers, **later):
        """Let time pass, and then tick each scheduler until it would sleep."""
        self.now += timedelta(**later)
        for scheduler in schedulers:
            assert any(scheduler.tick() for _ in range(5))

    def sent(self):
        """Return the headers of each task."""
        try:
            records = list(self.log.consume(f"{self.prefix}.queue.celery", end="latest"))
        except TopicNotFound:
            return []
        return [json.loads(record.value)["headers"] for record in records]


@pytest.fixture
def beats(distlog, distlog_broker_url):
    with SyncClient(distlog.address) as log, Beats(distlog_broker_url, log) as made:
        yield made


@pytest.mark.parametrize("kind", ["direct", "topic"])
def test_beats_send_each_run_once(beats, kind):
    beats.app.conf.task_queues = [Queue("celery", Exchange("tasks", kind), "celery")]
    schedule = {"report": {**HOURLY["report"], "options": {"headers": {"own": 1}}}}
    first = beats.start(schedule)
    second = beats.start(schedule)
    beats.run(first, second, hours=1)
    beats.run(second, first, hours=1)
    beats.run(first, second, minutes=59)
    sent = beats.sent()
    assert [headers["own"] for headers in sent] == [1, 1]
    assert CLAIM not in sent[0]


def with_own_apply_async(beats, function):
    """Give the task `report` an `apply_async` that gets Celery's as its argument."""

    class Own(Task):
        def apply_async(self, *arguments, **options):
            return function(lambda: Task.apply_async(self, *arguments, **options))

    @beats.app.task(name="report", base=Own, shared=False)
    def report():
        pass


def test_only_the_winner_calls_apply_async(beats):
    calls = []

    def compete(send):
        calls.append(send)
        if len(calls) == 1:
            beats.run(second, seconds=59)
            beats.run(second, seconds=59)
        return send()

    with_own_apply_async(beats, compete)
    first, second = beats.start(HOURLY), beats.start(HOURLY)
    beats.run(first, second, hours=1)
    assert len(calls) == len(beats.sent()) == 1


@pytest.mark.parametrize("count", [0, 3])
def test_apply_async_decides_how_many_tasks_a_run_has(beats, count):
    calls = []
    with_own_apply_async(beats, lambda send: calls.append([send() for _ in range(count)]))
    beats.run(beats.start(HOURLY), beats.start(HOURLY), hours=1)
    assert len(calls) == 1
    assert [CLAIM in headers for headers in beats.sent()] == [False] * count


@pytest.mark.parametrize(
    ("schedule", "deadline_s", "wait_s"),
    [(3600, None, 60), (crontab(), None, 30), (crontab(0), 40, 20), (1, None, 10)],
)
def test_run_of_a_dead_winner_is_sent_in_time(beats, schedule, deadline_s, wait_s):
    def die(*_, **__):
        raise Killed

    beats.app.conf.beat_cron_starting_deadline = deadline_s
    schedule = {"report": {"task": "report", "schedule": schedule}}
    winner, other = beats.start(schedule), beats.start(schedule)
    winner.send_task = die
    with pytest.raises(Killed):
        beats.run(winner, hours=1)
    beats.run(other)
    beats.run(other, seconds=9)
    assert not beats.sent()
    beats.run(other, seconds=wait_s - 9)
    assert len(beats.sent()) == 1


def test_stalled_winner_repeats_no_run(beats, caplog):
    def stall():
        if not stalls:
            stalls.append(True)
            beats.run(other)
            beats.run(other, seconds=60)

    stalls = []
    schedule = {"report": {**HOURLY["report"], "args": [beat.BeatLazyFunc(stall)]}}
    winner, other = beats.start(schedule), beats.start(schedule)
    beats.run(winner, hours=1)
    assert len(beats.sent()) == 1
    assert "ERROR" not in caplog.text


def test_wrapper_of_apply_entry_sees_each_run_once(beats, monkeypatch):
    names = []
    original = beat.Scheduler.apply_entry

    def wrapper(scheduler, entry, **options):
        names.append(entry.name)
        original(scheduler, entry, **options)

    monkeypatch.setattr(beat.Scheduler, "apply_entry", wrapper)
    beats.run(beats.start(HOURLY), beats.start(HOURLY), hours=1)
    assert names == ["report"]


@pytest.mark.parametrize(
    ("main", "options", "count"),
    [
        ("shop", {}, 1),
        ("billing", {}, 2),
        (None, {}, 2),
        ("shop", {"schedule_name": "other"}, 2),
        ("renamed", {"schedule_name": "shop"}, 1),
    ],
)
def test_each_app_has_its_own_runs(beats, distlog_broker_url, main, options, count):
    beats.app.main = "shop"
    with Beats(distlog_broker_url, beats.log) as other:
        other.app.main = main
        other.app.conf.broker_transport_options = options
        first = beats.start(HOURLY)
        others = other.start(HOURLY), other.start(HOURLY)
        other.run(*others, hours=1)
        beats.run(first, hours=1)
    assert len(beats.sent()) == count


@pytest.mark.parametrize(("lead_s", "count"), [(30, 1), (120, 0)])
def test_fast_clock_stops_only_its_beat(beats, caplog, lead_s, count):
    schedule = {"report": {"task": "report", "schedule": 10}}
    scheduler = beats.start(schedule)
    beats.now = datetime.now(UTC) + timedelta(seconds=lead_s)
    beats.start(schedule)
    assert len(beats.sent()) == count
    assert ("clock is ahead" in caplog.text) == (count == 0)
    beats.now = datetime.now(UTC)
    beats.run(scheduler)
    assert len(beats.sent()) == 1


def test_fast_clock_begins_no_interval(beats):
    start = beats.now
    beats.now = datetime.now(UTC) + timedelta(days=1)
    beats.start(HOURLY)
    beats.now = start
    beats.run(beats.start(HOURLY), hours=1)
    assert len(beats.sent()) == 1


def test_claim_from_the_future_is_corrected(beats):
    beats.start(HOURLY)
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    claim = f"{tomorrow.isoformat()} old".encode()
    beats.log.produce(f"{beats.prefix}.schedule", claim, key=b"claim report")
    scheduler = beats.start(HOURLY)
    assert not beats.sent()
    beats.run(scheduler, hours=1)
    assert len(beats.sent()) == 1


def test_nowfun_may_be_ahead(beats):
    beats.now = datetime.now(UTC) - timedelta(minutes=1)
    ahead = crontab(nowfun=lambda: beats.now + timedelta(hours=9))
    schedule = {"report": {"task": "report", "schedule": ahead}}
    beats.run(beats.start(schedule), minutes=1)
    later = beats.start(schedule)
    assert time_of(later._claims["report"]) == ahead.now()
    assert len(beats.sent()) == 1


def test_name_with_a_memory_address_is_refused(beats):
    signature = beats.app.signature("report", [beat.BeatLazyFunc(int)])
    beats.app.conf.beat_schedule = {}
    beats.app.add_periodic_task(3600, signature, name="sensor at 0x1f")
    beats.run(beats.start(beats.app.conf.beat_schedule), hours=1)
    assert len(beats.sent()) == 1
    beats.app.add_periodic_task(3600, signature)
    with pytest.raises(ImproperlyConfigured, match="name="):
        beats.start(beats.app.conf.beat_schedule)


def test_deployments_keep_the_interval_and_catch_up_once(beats):
    beats.start(HOURLY)
    for minutes in 40, 20, 600:
        beats.run(minutes=minutes)
        beats.start(HOURLY)
    assert len(beats.sent()) == 2


@pytest.mark.parametrize("day", ["2026-03-28", "2026-10-24"])
def test_summer_time_changes_as_with_one_beat(beats, day):
    beats.now = datetime.fromisoformat(f"{day}T22:45Z")
    times = {"night": crontab(30, 2), "morning": crontab(0, 5), "hour": crontab(0), "pause": 5400}
    schedule = {name: {"task": name, "schedule": when} for name, when in times.items()}
    shared = [beats.start(schedule), beats.start(schedule)]
    alone = beat.Scheduler(beats.app)
    expected = []
    for _ in range(14):
        shared.reverse()
        beats.run(*shared, minutes=30)
        for entry in list(alone.schedule.values()):
            if entry.is_due().is_due:
                expected.append(alone.reserve(entry).task)
        assert [headers["task"] for headers in beats.sent()] == expected
    assert set(expected) == set(times)


@pytest.mark.parametrize(
    ("started_at", "when", "expected"),
    [
        ("00:00", crontab(30, 2), ["01:30"]),
        ("00:00", crontab("*/15"), ["01:45", "02:00", "02:15"]),
        ("01:10", crontab(30, 2), ["01:30"]),
        ("01:10", crontab(), ["01:59", *(f"02:{minute:02}" for minute in range(20))]),
    ],
)
def test_crontab_is_not_repeated_when_summer_time_ends(beats, started_at, when, expected):
    """The times are UTC.  Berlin's clocks show 02:00 at 00:00, and again at 01:00."""
    beats.now = datetime.fromisoformat(f"2026-10-25T{started_at}Z")
    scheduler = beats.start({"report": {"task": "report", "schedule": when}})
    beats.now = datetime.fromisoformat("2026-10-25T01:10Z")
    times = []
    for _ in range(69):
        beats.run(scheduler, minutes=1)
        times += [f"{beats.now:%H:%M}"] * (len(beats.sent()) - len(times))
    assert times == expected


def test_beat_sleeps_past_a_deadline_when_summer_time_ends(beats):
    beats.app.conf.beat_cron_starting_deadline = 2700
    beats.now = datetime.fromisoformat("2026-10-25T00:00Z")
    scheduler = beats.start({"report": {"task": "report", "schedule": crontab(30, 2)}})
    beats.now = datetime.fromisoformat("2026-10-25T01:20Z")
    assert scheduler.tick() > 0
    assert not beats.sent()


def test_entry_keeps_its_own_zone(beats):
    tokyo = ZoneInfo("Asia/Tokyo")
    morning = crontab(0, 9, nowfun=lambda: beats.now.astimezone(tokyo))
    scheduler = beats.start({"report": {"task": "report", "schedule": morning}})
    # Before Celery 5.7, a crontab counts its hours in the zone of the last run.
    assert scheduler.schedule["report"].last_run_at.tzinfo is tokyo


def test_unsendable_run_stops_no_other(beats, caplog):
    broken = {"task": "broken", "schedule": 3600, "args": [object()]}
    beats.run(beats.start({"broken": broken, **HOURLY}), hours=1)
    assert [headers["task"] for headers in beats.sent()] == ["report"]
    assert caplog.text.count("skipped a run") == 1


@pytest.mark.parametrize("damage", ["claim", "schedule", "queue.celery"])
def test_beat_goes_on_after_damage(beats, damage):
    scheduler = beats.start(HOURLY)
    beats.run(scheduler, hours=1)
    if damage == "claim":
        beats.log.produce(f"{beats.prefix}.schedule", b"\xff", key=b"claim report")
    else:
        beats.log.delete_topic(f"{beats.prefix}.{damage}")
    beats.run(scheduler, scheduler, hours=1)
    beats.run(scheduler, hours=1)
    assert len(beats.sent()) == (2 if damage == "queue.celery" else 3)


def test_run_outlasts_an_outage():
    with (
        node() as server,
        SyncClient(server.address) as log,
        Beats(f"distlog://{server.address}/shop", log) as beats,
    ):
        beats.app.conf.update(task_publish_retry=False, broker_transport_options={"timeout_s": 2})
        scheduler = beats.start(HOURLY)
        beats.run(scheduler, hours=1)
        server.pause()
        beats.run(scheduler, hours=1)
        server.resume()
        beats.run(scheduler)
        assert len(beats.sent()) == 2


@pytest.mark.parametrize("kind", ["direct", "topic"])
def test_documented_rights_suffice(tmp_path, kind):
    rules = [f"p, oidc:shop, shop.*, {action}" for action in ("produce", "consume", "create")]
    policy = tmp_path / "policy.csv"
    policy.write_text("\n".join([*rules, "p, oidc:shop, group:shop.*, consume"]))
    settings = {"oidc_audience": AUDIENCE, "acl_policy": policy, "insecure_passwords": True}
    login = {"token_file": tmp_path / "token", "insecure_passwords": True}
    with running_issuer() as issuer, node(oidc_issuer=issuer.url, **settings) as server:
        login["token_file"].write_text(issuer.token("shop"))
        with (
            SyncClient(server.address, **login) as log,
            Beats(f"distlog://{server.address}/shop", log) as beats,
        ):
            beats.app.conf.broker_transport_options = login
            beats.app.conf.task_queues = [Queue("celery", Exchange("tasks", kind), "celery")]
            beats.run(beats.start(HOURLY), beats.start(HOURLY), hours=1)
            assert len(beats.sent()) == 1


def test_other_broker_is_refused():
    with pytest.raises(ImproperlyConfigured, match="broker_url"):
        Scheduler(Celery(broker="memory://", set_as_current=False)).tick()

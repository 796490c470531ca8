"""Three beats send the same runs as one beat with Celery's own scheduler."""

import itertools

import pytest
from celery import Celery, beat
from celery.schedules import crontab

from distlog import SyncClient
from distlog.celery.scheduler import Scheduler
from tests.support.beat_comparison import INTERVALS_S, Beats, WithoutEndlessRuns, runs_of
from tests.system.celery.project import disconnect

pytestmark = pytest.mark.slow

CRONTABS = [("*/15", "*"), ("0", "*"), ("30", "2"), ("5", "1-4"), ("0", "9")]


class Original(WithoutEndlessRuns, beat.PersistentScheduler):
    pass


def story(seed, url, start, count):
    """Return the rounds of a story whose edits are deployments."""
    clock = {}
    names = (f"task-{number}" for number in itertools.count())
    schedules = {}

    def deploy(random):
        kind = random.choice(["add", "add", "change", "remove", "restart"]) if schedules else "add"
        name = next(names) if kind == "add" else random.choice(list(schedules))
        if kind == "remove":
            del schedules[name]
        elif kind != "restart":
            schedules[name] = random.choice([*INTERVALS_S, *CRONTABS])
        beats.stop()
        app.conf.beat_schedule = {
            name: {"task": name, "schedule": when if when in INTERVALS_S else crontab(*when)}
            for name, when in schedules.items()
        }

    # An entry that Celery reads from its file takes the time from the current app.
    with Celery(broker=url, set_as_current=False) as app, pytest.MonkeyPatch.context() as patch:
        app.conf.update(timezone="Europe/Berlin", result_expires=None)
        patch.setattr(Celery, "now", lambda _: clock["now"].astimezone(app.timezone))
        patch.setattr("celery._state._tls.current_app", app)
        with Beats(seed, lambda: start(app), count) as beats:
            beats.callback(disconnect, app)
            return runs_of(seed, beats, lambda now: clock.update(now=now), deploy, beats.stop)


@pytest.mark.seeds(40, sample=1)
def test_same_runs_as_celery(seed, tmp_path, distlog, distlog_broker_url):
    def original(app):
        return Original(app, schedule_filename=str(tmp_path / "schedule"))

    expected = story(seed, "memory://", original, 1)
    assert story(seed, distlog_broker_url, Scheduler, 3) == expected
    with SyncClient(distlog.address) as log:
        topic = f"{distlog_broker_url.rpartition('/')[2]}.queue.celery"
        stored_count = len(list(log.consume(topic, end="latest")))
    assert stored_count == sum(sum(tasks.values()) for _, tasks in expected) > 0

"""Beats with django-celery-beat, on a database in memory.

python django_beats.py BROKER_URL
"""

import sys
import threading
from datetime import UTC, datetime, timedelta

import django
from celery import Celery
from celery.beat import Service
from celery.signals import after_task_publish
from django.conf import settings
from django.core.management import call_command
from django.db import OperationalError, connection
from django.utils.timezone import now

settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TIME_ZONE="Europe/Berlin",
)
django.setup()
call_command("migrate", verbosity=0)

from django_celery_beat import models, schedulers  # noqa: E402

app = Celery(broker=sys.argv[1])
app.conf.update(timezone="Europe/Berlin", result_expires=None)
sent = []
after_task_publish.connect(lambda sender, **_: sent.append(sender), weak=False)


def start():
    return Service(app, scheduler_cls="distlog-django").scheduler


def run(*beats):
    """Tick each beat until it would sleep.  Return the tasks that they have sent."""
    sent.clear()
    for beat in beats:
        assert any(beat.tick() for _ in range(9))
    return sent


def change(name, **fields):
    row, _ = models.PeriodicTask.objects.update_or_create(name=name, task=name, defaults=fields)
    return row


def library_has_the_private_names():
    """The scheduler overrides the first, and calls the others."""
    assert callable(schedulers.DatabaseScheduler._get_crontab_exclude_query)
    assert callable(schedulers.ModelEntry._unpack_fields)
    assert callable(schedulers.ModelEntry._default_now)


def one_off_runs_once_each_time_it_is_enabled():
    past = models.ClockedSchedule.objects.create(clocked_time=now())
    change("once", clocked=past, one_off=True)
    first, second = start(), start()
    second.tick()
    assert run(first, second) == ["once"]
    for beats in (second, first), (first, second):
        assert not models.PeriodicTask.objects.get(name="once").enabled
        change("once", enabled=True)
        assert run(*beats) == ["once"]


def one_off_survives_its_winner():
    past = models.ClockedSchedule.objects.create(clocked_time=now())
    change("crash", clocked=past, one_off=True)
    winner = start()
    # The winner dies before it writes to the database.
    winner._count = lambda *_: None
    sent.clear()
    winner.tick()
    winner.tick()
    assert sent == ["crash"]
    assert run(start()) == []
    assert not models.PeriodicTask.objects.get(name="crash").enabled


def interval_is_shared():
    hour = models.IntervalSchedule.objects.create(every=1, period="hours")
    change("hourly", interval=hour, last_run_at=now() - timedelta(hours=2))
    first, second = start(), start()
    second.tick()
    assert run(first, second, start()) == ["hourly"]


def enabled_row_begins_anew():
    pause = models.IntervalSchedule.objects.create(every=3, period="seconds")
    change("paused", interval=pause)
    beat = start()
    assert run(beat) == []
    change("paused", enabled=False)
    threading.Event().wait(3)
    change("paused", enabled=True)
    assert run(beat) == []
    change("paused", enabled=False)


def start_time_counts_until_the_first_run():
    day = models.IntervalSchedule.objects.create(every=1, period="days")
    change("daily", interval=day)
    beat = start()
    assert run(beat) == []
    change("daily", start_time=now())
    assert run(beat, start()) == ["daily"]


def edit_repeats_no_first_run():
    day = models.IntervalSchedule.objects.create(every=1, period="days")
    for name in "saved", "unsaved":
        change(name, interval=day, start_time=now())
        winner, other = start(), start()
        if name == "unsaved":
            # The winner dies before it writes to the database.
            winner._count = lambda *_: None
            winner._save_run = lambda *_, **__: None
        assert run(winner, other) == [name]
        assert change(name, description="edited").total_run_count == 1
        assert run(other, start()) == []


def one_off_survives_its_database():
    def refuse_updates(execute, statement, *arguments):
        if statement.startswith("UPDATE"):
            raise OperationalError
        return execute(statement, *arguments)

    past = models.ClockedSchedule.objects.create(clocked_time=now())
    change("outage", clocked=past, one_off=True)
    beat = start()
    with connection.execute_wrapper(refuse_updates):
        assert run(beat) == ["outage"]
    beat.sync()
    assert run(start()) == []


def deployments_keep_the_first_interval():
    app.conf.beat_schedule = {"deployed": {"task": "deployed", "schedule": 600}}
    assert run(start()) == []
    created_at = models.PeriodicTask.objects.get(name="deployed").date_changed
    start()
    assert models.PeriodicTask.objects.get(name="deployed").date_changed == created_at
    app.conf.beat_schedule["deployed"]["args"] = [1]
    start()
    assert models.PeriodicTask.objects.get(name="deployed").args == "[1]"
    models.now = lambda: now() + timedelta(seconds=600)
    assert run(start()).count("deployed") == 1
    app.conf.beat_schedule = {}


def repeated_hour_repeats_no_run():
    models.PeriodicTask.objects.all().delete()
    moment = datetime(2026, 10, 25, 0, 57, tzinfo=UTC)
    models.now = lambda: moment
    minute = models.IntervalSchedule.objects.create(every=1, period="minutes")
    change("autumn", interval=minute, last_run_at=moment)
    beat = start()
    for _ in range(5):
        moment += timedelta(minutes=1)
        assert run(beat) == ["autumn"]


library_has_the_private_names()
one_off_runs_once_each_time_it_is_enabled()
one_off_survives_its_winner()
interval_is_shared()
enabled_row_begins_anew()
start_time_counts_until_the_first_run()
edit_repeats_no_first_run()
one_off_survives_its_database()
deployments_keep_the_first_interval()
repeated_hour_repeats_no_run()

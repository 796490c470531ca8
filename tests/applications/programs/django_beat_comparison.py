"""Three beats send the same runs as one beat with django-celery-beat's own scheduler.

python django_beat_comparison.py BROKER_URL SEED
"""

import sys
from datetime import timedelta

import django
import time_machine
from celery import Celery
from celery.beat import Service
from celery.schedules import crontab
from django.conf import settings
from django.core.management import call_command
from django.utils.timezone import now

from tests.support.beat_comparison import INTERVALS_S, Beats, WithoutEndlessRuns, runs_of

settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TIME_ZONE="Europe/Berlin",
)
django.setup()
call_command("migrate", verbosity=0)

from django_celery_beat import models, schedulers  # noqa: E402

ROWS = models.PeriodicTask.objects
OF_APP = {
    "app-interval": {"task": "app-interval", "schedule": 1380},
    "app-crontab": {"task": "app-crontab", "schedule": crontab("10,40")},
}
NAMES = [*OF_APP, "a", "b", "c"]


class Original(WithoutEndlessRuns, schedulers.DatabaseScheduler):
    def apply_entry(self, entry, producer=None):
        super().apply_entry(entry, producer)
        # An intended difference: the original disables a one-off row up to five minutes later.
        if entry.model.one_off:
            entry.is_due()


class Editor:
    """Edits the rows as a program does, or as the actions of Django's admin do."""

    def __init__(self, is_original):
        self._is_original = is_original

    def edit(self, random):
        name = random.choice(NAMES)
        row = ROWS.filter(name=name).first()
        if row is None:
            self.create(random, name)
        elif not row.enabled:
            random.choice([self.toggle, self.toggle_in_admin])(random, row)
        else:
            edits = [self.toggle, self.toggle_in_admin, self.describe]
            # A beat's start would undo the others.
            if name not in OF_APP:
                edits += [self.reschedule, self.create_again, self.create_again]
            random.choice(edits)(random, row)

    def create(self, random, name):
        if name in OF_APP:
            return
        fields = self.schedule(random)
        if "clocked" not in fields:
            options = [
                {},
                {"one_off": True},
                {"start_time": now()},
                {"start_time": now() + timedelta(minutes=12)},
                {"last_run_at": now() - timedelta(days=1)},
                {"expires": now() + timedelta(minutes=32)},
            ]
            fields |= random.choice(options)
        ROWS.create(name=name, task=name, **fields)

    def schedule(self, random):
        kind = random.choice(["interval", "interval", "crontab", "clocked"])
        if kind == "interval":
            every = random.choice(INTERVALS_S)
            return {kind: models.IntervalSchedule.objects.create(every=every, period="seconds")}
        if kind == "clocked":
            moment = now() + timedelta(minutes=random.choice([-3, 2, 22]))
            clocked = models.ClockedSchedule.objects.create(clocked_time=moment)
            return {kind: clocked, "one_off": True}
        hour = random.choice(["*", "1", "2", "9"])
        if self._is_original and hour != "*":
            # An intended difference: the original misses a late run, unless its hour is a range.
            hour = f"{hour}-{hour}"
        zone = random.choice(["Europe/Berlin", "UTC", "Asia/Tokyo"])
        return {kind: models.CrontabSchedule.objects.create(minute="30", hour=hour, timezone=zone)}

    def toggle(self, _, row):
        row.enabled = not row.enabled
        row.save()

    def toggle_in_admin(self, _, row):
        fields = {"enabled": False, "last_run_at": None} if row.enabled else {"enabled": True}
        ROWS.filter(pk=row.pk).update(**fields)
        models.PeriodicTasks.update_changed()

    def describe(self, _, row):
        row.description += "edited"
        row.save()

    def reschedule(self, random, row):
        row.interval = row.crontab = row.clocked = None
        for field, value in self.schedule(random).items():
            setattr(row, field, value)
        row.save()

    def create_again(self, random, row):
        row.delete()
        self.create(random, row.name)


def story(seed, url, scheduler):
    """Return the rounds of a story, and the rows' counts at its end."""
    is_original = scheduler is Original
    app = Celery(broker=url)
    app.conf.update(
        timezone="Europe/Berlin", result_expires=None, beat_schedule=OF_APP, beat_sync_every=1
    )

    def start():
        return Service(app, scheduler_cls=scheduler).scheduler

    with time_machine.travel(0, tick=False) as clock:
        ROWS.all().delete()
        models.PeriodicTasks.update_changed()
        with Beats(seed, start, 1 if is_original else 3) as beats:
            # An intended difference: the original's start begins a row without a run anew.
            interrupt = (lambda: None) if is_original else beats.stop
            edit = Editor(is_original).edit
            rounds = runs_of(seed, beats, lambda at: clock.move_to(at.timestamp()), edit, interrupt)
    return rounds, dict(ROWS.values_list("name", "total_run_count"))


def compare(url, seed):
    expected, expected_counts = story(seed, "memory://", Original)
    actual, counts = story(seed, url, "distlog-django")
    for wanted, found in zip(expected, actual, strict=True):
        assert found == wanted, f"seed {seed}: distlog sent {found}, and the original {wanted}"
    assert counts == expected_counts, f"seed {seed}: {counts} instead of {expected_counts}"
    assert any(tasks for _, tasks in expected)


if __name__ == "__main__":
    compare(sys.argv[1], int(sys.argv[2]))

"""The shared schedule for django-celery-beat: `celery beat --scheduler distlog-django`."""

from contextlib import suppress
from datetime import datetime
from typing import Any

from celery.utils.time import maybe_make_aware
from django import db
from django_celery_beat.schedulers import DatabaseScheduler

from distlog.celery.scheduler import Scheduler


class DjangoScheduler(Scheduler, DatabaseScheduler):  # type: ignore[misc]
    """Reads the entries from the database, where people change them while the beats run."""

    def _adopt(self, entry: Any, last_run_at: datetime, has_run: bool) -> None:
        if not has_run:
            # A row counts from its last change, but each beat's start saves those of the app anew.
            if entry.name in self.app.conf.beat_schedule:
                entry.last_run_at = last_run_at
            return
        # A row that was enabled or created again begins anew, and its old claim must not count.
        # Times of one zone compare by their clock time, which repeats when summer time ends.
        times = maybe_make_aware(entry.last_run_at), last_run_at
        entry.last_run_at = max(times, key=datetime.timestamp)
        row = entry.model
        if row.one_off and row.enabled and last_run_at > row.date_changed.astimezone():
            # `is_due` then disables the row.  The winner may have crashed before it could.
            next(entry)

    def _count(self, entry: Any, has_won: bool) -> None:
        row = entry.model
        if row.one_off and has_won:
            # Disables the row at once.  After `reserve`, a later sync would save it again, and a
            # row that is still enabled would count as changed.
            next(entry)
            with suppress(db.Error):
                entry.is_due()
        elif has_won:
            self.reserve(entry)
        elif not row.one_off:
            # This beat saves its count when it wins.
            row.total_run_count += 1

"""The shared schedule for django-celery-beat: `celery beat --scheduler distlog-django`."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from celery.utils.time import maybe_make_aware
from django_celery_beat.schedulers import DatabaseScheduler

from distlog.celery.scheduler import Scheduler


class DjangoScheduler(Scheduler, DatabaseScheduler):  # type: ignore[misc]
    """Reads the entries from the database, where people change them while the beats run."""

    def _adopt(self, entry: Any, last_run_at: datetime, has_run: bool) -> None:
        # A row that was enabled or created again begins anew, and its old claim must not count.
        entry.last_run_at = max(maybe_make_aware(entry.last_run_at), last_run_at)
        row = entry.model
        changed_at = row.date_changed.astimezone()
        if row.one_off and row.enabled and has_run and last_run_at > changed_at:
            # `is_due` then disables the row.  The winner may have crashed before it could.
            row.total_run_count = 1

    def _count(self, entry: Any, has_won: bool) -> None:
        row = entry.model
        if has_won:
            self.reserve(entry)
            if row.one_off:
                # Disables the row and resets its count.  If another beat came first, this one would
                # save a count of 1, and the row could never run again.
                entry.is_due()
        elif not row.one_off:
            # This beat saves its count when it wins.
            row.total_run_count += 1

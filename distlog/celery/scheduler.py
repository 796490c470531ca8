"""A schedule that several beats share: `celery beat --scheduler distlog`.

The cluster has a *claim* for each entry: the time of its last run, and the id of the beat that has
sent it.  Each beat sends a due task with the claim that it has seen and with a new one, and the
cluster stores only the first of these tasks (bridge/runs.py).  No beat leads, so none has to be
replaced.
"""

import logging
import uuid
from datetime import datetime
from types import SimpleNamespace
from typing import Any

from amqp.exceptions import RecoverableConnectionError
from celery import beat
from celery.exceptions import ImproperlyConfigured
from celery.utils.time import maybe_make_aware
from kombu.exceptions import OperationalError

from distlog.celery.protocol import ClaimRun
from distlog.celery.tasks import CLAIM, RunTaken

logger = logging.getLogger("distlog.client.celery")

OUTAGES = (OperationalError, RecoverableConnectionError)
RETRY_PAUSE_S = 1.0
# Ends the first claim of an entry, which stands for no run.  Without that claim, each deployment
# would begin the entry's interval again.
START = " start"


class Scheduler(beat.Scheduler):  # type: ignore[misc]
    """Sends each run once, however many beats there are.  Celery defines the public methods."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._id = uuid.uuid4().hex
        # By the name of the entry.  The cluster has these claims, or later ones.
        self._claims: dict[str, str] = {}
        super().__init__(*arguments, **options)

    def tick(self) -> float:
        if self.connection.transport.driver_type != "distlog":
            raise ImproperlyConfigured("distlog's scheduler needs a `broker_url` with distlog://")
        # No heap: before Celery 5.7, an entry that another beat has sent would block the others.
        pause_s: float = self.max_interval
        for entry in list(self.schedule.values()):
            try:
                pause_s = min(pause_s, self._step(entry))
            except OUTAGES as error:
                # If the failed request has stored its claim, the next attempt loses against it.
                logger.warning("cannot claim a run, retrying name=%r problem=%r", entry.name, error)
                self.connection.collect()
                self.__dict__.pop("producer", None)
                pause_s = min(pause_s, RETRY_PAUSE_S)
        return pause_s

    def _step(self, entry: Any) -> float:
        """Send a run if it is due.  Return the seconds until the entry needs another look."""
        seen = self._claims.get(entry.name, "")
        last_run_at = time_of(seen)
        if last_run_at is None:
            self._claim(ClaimRun(entry.name, seen, self._text(entry.last_run_at) + START, self._id))
            return 0
        try:
            # A crontab needs the zone of its `nowfun`, with the rules for summer time.
            zone = entry.default_now().tzinfo or self.app.timezone
            self._adopt(entry, last_run_at.astimezone(zone), not seen.endswith(START))
            is_due, pause_s = self.is_due(entry)
        except Exception:
            logger.exception("cannot tell when an entry is due name=%r", entry.name)
            return float(self.max_interval)
        if not is_due:
            return float(self.max_interval if pause_s is None else pause_s)
        run = ClaimRun(entry.name, seen, self._text(entry.default_now()), self._id)
        self._send(entry, run)
        # This only reads, unless the task cannot be sent at all.  Celery skips such a run too.
        self._claim(run)
        self._count(entry, self._claims[entry.name] == run.claim)
        return 0

    def _text(self, moment: datetime) -> str:
        return f"{maybe_make_aware(moment).isoformat()} {self._id}"

    def _claim(self, run: ClaimRun) -> None:
        self._claims[run.name] = self.producer.channel.claim_run(run)

    def _adopt(self, entry: Any, last_run_at: datetime, has_run: bool) -> None:
        """Give an entry the time of its claim."""
        entry.last_run_at = last_run_at

    def _count(self, entry: Any, has_won: bool) -> None:
        """Note a run of this beat, or of another one."""
        self.reserve(entry)

    def _send(self, entry: Any, run: ClaimRun) -> None:
        # The entries of django-celery-beat cannot be copied.
        claimed = SimpleNamespace(**vars(entry))
        headers = entry.options.get("headers") or {}
        claim = [run.name, run.seen, run.claim, run.beat_id]
        claimed.options = {**entry.options, "headers": {**headers, CLAIM: claim}}
        try:
            self.apply_async(claimed, producer=self.producer, advance=False)
        except beat.SchedulingError as error:
            cause = error.__context__
            if isinstance(cause, OUTAGES):
                raise cause from None
            if not isinstance(cause, RunTaken):
                logger.exception("skipped a run that cannot be sent name=%r", entry.name)
        else:
            # In Celery's own words, which people search their logs for.
            beat.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)


def time_of(claim: str) -> datetime | None:
    """Return the time of a claim; None if the text is no claim."""
    try:
        moment = datetime.fromisoformat(claim.partition(" ")[0])
    except ValueError:
        return None
    # The first and the last year cannot be converted to every zone.
    is_valid = moment.tzinfo is not None and datetime.min.year < moment.year < datetime.max.year
    return moment if is_valid else None

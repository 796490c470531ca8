"""A schedule that several beats share: `celery beat --scheduler distlog`.

The cluster has a *claim* for each entry: the time of its last run, and the id of the beat that has
sent it.  A run takes two writes (bridge/runs.py):

1. Each beat asks for the run's *lease*, and one gets it.  Only that beat calls `apply_async`, which
   may have effects of its own, such as taking a lock.
2. That beat sends the task with the claim that it has seen and with a new one.  The cluster stores
   only the first such task, so a run is sent once even if another beat has taken over the lease.

No beat leads, so none has to be replaced.
"""

import logging
import re
import uuid
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import msgspec
from amqp.exceptions import RecoverableConnectionError
from celery import beat
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab
from celery.utils.time import maybe_make_aware
from kombu.exceptions import OperationalError

from distlog.celery.protocol import CLOCK_LEAD_MAX_S, ClaimRun, Lease, LeaseRun
from distlog.celery.tasks import CLAIM, RunTaken

logger = logging.getLogger("distlog.client.celery")

OUTAGES = (OperationalError, RecoverableConnectionError)
RETRY_PAUSE_S = 1.0
CLOCK_PAUSE_S = 10.0
# The bounds of the time for which a beat respects the lease of another one.
LEASE_MIN_S = 10.0
LEASE_MAX_S = 60.0
# Ends the first claim of an entry, which stands for no run.  Without that claim, each deployment
# would begin the entry's interval again.
START = " start"
# Ends the default `repr` of an object.  `add_periodic_task` makes a name from those of arguments.
MEMORY_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+>")


class ClockAhead(Exception):
    """The cluster has refused a lease, because the beat's clock is `lead_s` ahead of its own."""

    def __init__(self, lead_s: float) -> None:
        self.lead_s = lead_s


class Scheduler(beat.Scheduler):  # type: ignore[misc]
    """Sends each run once, however many beats there are.  Celery defines the public methods."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._id = uuid.uuid4().hex
        # By the name of the entry.  The cluster has these claims, or later ones.
        self._claims: dict[str, str] = {}
        # By the name of the entry: the offset of another beat's lease, and when this beat first saw
        # it.  So a lease's age does not depend on the difference between two clocks.
        self._waits: dict[str, tuple[int, float]] = {}
        # The outage that has ended the current send.  Celery's `apply_entry` lets no error pass.
        self._outage: BaseException | None = None
        super().__init__(*arguments, **options)

    @property
    def _app_name(self) -> str:
        name = self.connection.transport_options.get("schedule_name")
        return str((self.app.main or "") if name is None else name)

    def tick(self) -> float:
        entries = list(self.schedule.values())
        self._check_settings(entries)
        # No heap: before Celery 5.7, an entry that another beat has sent would block the others.
        pause_s: float = self.max_interval
        for entry in entries:
            try:
                pause_s = min(pause_s, self._step(entry))
            except OUTAGES as error:
                # If the failed request has stored its claim, the next attempt finds it.
                logger.warning("cannot claim a run, retrying name=%r problem=%r", entry.name, error)
                self.connection.collect()
                self.__dict__.pop("producer", None)
                pause_s = min(pause_s, RETRY_PAUSE_S)
            except ClockAhead as error:
                problem = "this beat sends nothing while its clock is ahead of the cluster's"
                logger.error("%s: set the clocks lead_s=%.0f", problem, error.lead_s)
                return CLOCK_PAUSE_S
        return pause_s

    def _check_settings(self, entries: list[Any]) -> None:
        if self.connection.transport.driver_type != "distlog":
            raise ImproperlyConfigured("distlog's scheduler needs a `broker_url` with distlog://")
        for entry in entries:
            if MEMORY_ADDRESS.search(entry.name) and entry.name in self.app.conf.beat_schedule:
                raise ImproperlyConfigured(
                    f"the entry {entry.name!r} has another name in each beat, so each beat would "
                    "send it: pass `name=` to `add_periodic_task`"
                )

    def _step(self, entry: Any) -> float:
        """Send a run if it is due.  Return the seconds until the entry needs another look."""
        seen = self._claims.get(entry.name, "")
        last_run_at = time_of(seen)
        if last_run_at is None:
            if self._lease(entry, seen, LEASE_MIN_S):
                self._claim(self._run(entry, seen, self._text(entry.last_run_at) + START))
            return self._pause_s(entry, seen)
        try:
            # A crontab needs the zone of its `nowfun`, with the rules for summer time.
            zone = entry.default_now().tzinfo or self.app.timezone
            self._adopt(entry, last_run_at.astimezone(zone), not seen.endswith(START))
            is_due, given_s = self.is_due(entry)
        except Exception:
            logger.exception("cannot tell when an entry is due name=%r", entry.name)
            return float(self.max_interval)
        next_s = float(self.max_interval if given_s is None else given_s)
        if next_s == 0 and isinstance(entry.schedule, crontab):
            # When summer time ends, Celery takes a later minute of the repeated hour for the past.
            # A run before the crontab's last minute in that hour would be repeated without a pause.
            return RETRY_PAUSE_S
        if not is_due:
            return next_s
        if self._lease(entry, seen, self._lease_s(next_s)):
            now = maybe_make_aware(entry.default_now())
            run = self._run(entry, seen, self._text(now))
            self._send(entry, run)
            # This only reads, unless no task was sent.  Celery counts such a run too.
            if self._claim(run):
                self._count(entry, now)
        return min(next_s, self._pause_s(entry, seen))

    def _pause_s(self, entry: Any, seen: str) -> float:
        """Return 0 if the entry has a new claim.  Otherwise another beat is about to store one."""
        return RETRY_PAUSE_S if self._claims.get(entry.name, "") == seen else 0

    # --- Leases and claims ---

    def _lease_s(self, next_s: float) -> float:
        """Return how long to respect a lease, so that the run can still be sent in time."""
        deadline_s = self.app.conf.beat_cron_starting_deadline or next_s
        return float(max(LEASE_MIN_S, min(next_s / 2, deadline_s / 2, LEASE_MAX_S)))

    def _lease(self, entry: Any, seen: str, lease_s: float) -> bool:
        """Tell whether this beat may store the claim after `seen`.  Raises ClockAhead."""
        now_s = self.app.now().timestamp()
        offset, since_s = self._waits.get(entry.name, (None, now_s))
        request = LeaseRun(
            name=entry.name,
            seen=seen,
            beat_id=self._id,
            app=self._app_name,
            now_ms=int(now_s * 1000),
            expired_offset=offset if now_s - since_s >= lease_s else None,
        )
        lease: Lease = self.producer.channel.lease_run(request)
        if lease.other_offset is None:
            self._waits.pop(entry.name, None)
        elif lease.other_offset != offset:
            self._waits[entry.name] = (lease.other_offset, self.app.now().timestamp())
        if lease.clock_lead_s:
            raise ClockAhead(lease.clock_lead_s)
        if lease.claim != seen:
            self._learn(entry, lease)
        return lease.is_granted

    def _learn(self, entry: Any, lease: Lease) -> None:
        """Note a claim that this beat has missed, and correct it if it is from the future."""
        claimed_at = time_of(lease.claim)
        if claimed_at is not None and not lease.claim.endswith(START):
            # A beat of 0.11.0 can store such a claim.  An entry's `nowfun` may always be ahead.
            now_s = maybe_make_aware(entry.default_now()).timestamp()
            stored_s = lease.claimed_ms / 1000
            if claimed_at.timestamp() > max(now_s, stored_s) + CLOCK_LEAD_MAX_S:
                logger.warning("correcting a claim from the future name=%r", entry.name)
                corrected = self._text(datetime.fromtimestamp(min(now_s, stored_s), UTC))
                self._claim(self._run(entry, lease.claim, corrected))
                return
        self._claims[entry.name] = lease.claim

    def _text(self, moment: datetime) -> str:
        return f"{maybe_make_aware(moment).isoformat()} {self._id}"

    def _run(self, entry: Any, seen: str, claim: str) -> ClaimRun:
        return ClaimRun(entry.name, seen, claim, self._id, self._app_name)

    def _claim(self, run: ClaimRun) -> bool:
        """Store a claim without a task.  Tell whether the cluster then has that claim."""
        has_won: bool = self.producer.channel.claim_run(run) == run.claim
        # After a loss, the next step reads the winner's claim with its time.
        self._claims[run.name] = run.claim if has_won else ""
        return has_won

    def _adopt(self, entry: Any, last_run_at: datetime, has_run: bool) -> None:
        """Give an entry the time of its claim."""
        entry.last_run_at = last_run_at

    def _count(self, entry: Any, run_at: datetime) -> None:
        """Note a run of this beat."""
        self.reserve(entry)

    # --- Sending ---

    def _send(self, entry: Any, run: ClaimRun) -> None:
        # The entries of django-celery-beat cannot be copied.
        claimed = SimpleNamespace(**vars(entry))
        headers = entry.options.get("headers") or {}
        claim_fields = list(msgspec.structs.astuple(run))
        claimed.options = {**entry.options, "headers": {**headers, CLAIM: claim_fields}}
        # Monitoring tools wrap this method.
        self.apply_entry(claimed, producer=self.producer)
        if (outage := self._outage) is not None:
            self._outage = None
            raise outage
        # The claim follows now, so a message that the task's `apply_async` sends later needs none.
        claim_fields.clear()

    def apply_async(self, entry: Any, *arguments: Any, **options: Any) -> Any:
        if CLAIM not in (entry.options.get("headers") or {}):
            return super().apply_async(entry, *arguments, **options)
        try:
            return super().apply_async(entry, *arguments, **options)
        except beat.SchedulingError as error:
            cause = error.__context__
            if isinstance(cause, OUTAGES):
                self._outage = cause
            elif not isinstance(cause, RunTaken):
                logger.exception("skipped a run that cannot be sent name=%r", entry.name)
            return None


def time_of(claim: str) -> datetime | None:
    """Return the time of a claim; None if the text is no claim."""
    try:
        moment = datetime.fromisoformat(claim.partition(" ")[0])
    except ValueError:
        return None
    # The first and the last year cannot be converted to every zone.
    is_valid = moment.tzinfo is not None and datetime.min.year < moment.year < datetime.max.year
    return moment if is_valid else None

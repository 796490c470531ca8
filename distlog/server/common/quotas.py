"""Meters the clients of one node, and tells how long each must wait to stay within its quotas.

    subject and client id -> Meter -> a bucket for each limit, which other meters may share

A request is charged when its cost is known, so a bucket can go into debt.  The client then waits
until the debt that it found is paid.  Later charges do not extend that wait, so no client starves.
All three protocols use the same meters.

Without any quota nothing is metered, and callers only test `Meters.is_on`.
docs/operate/quotas.md describes quotas for operators.
"""

import asyncio
import heapq
import math
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from weakref import WeakValueDictionary

from distlog.base.runtime import timed
from distlog.base.tasks import Tasks, left_to_caller
from distlog.base.token_bucket import TokenBucket
from distlog.errors import QuotaExceeded
from distlog.security.operations import Operation
from distlog.state.quotas import (
    EACH,
    KEYS,
    NAME_LENGTH_MAX,
    NO_RATES,
    READ,
    TIME,
    WRITE,
    QuotaEntity,
    Rates,
)

# Kafka's name of a client that has not logged in.
ANONYMOUS = "ANONYMOUS"
# Beyond this many meters, a subject's further client ids share one meter.  Beyond twice as many,
# further subjects share one meter too.
METER_COUNT_MAX = 10_000
# A meter without debt is forgotten after this time without requests.
IDLE_S = 600.0
# The shortest time between two searches for such meters.
SWEEP_INTERVAL_S = 10.0
# An idle bucket saves up its rate for this long.
BURST_S = 2.0
# A smaller debt delays nothing, so that the requests of a throttled client still share their rounds
# of Raft.
DEBT_MIN_S = 0.1
# A pause normally stays below the client's timeout, and the rest of the debt is carried over.  Debt
# beyond this time is no longer carried over, but added to the pause.
CREDIT_S = 60.0
# The pause for a request that keeps a membership, or lets an operator see and end an overload.
BRIEF_PAUSE_S = 0.02
# The operations that get only that brief pause.
BRIEF = frozenset(
    (
        Operation.BE_MEMBER,
        Operation.SUBSCRIBE,
        Operation.COMMIT_OFFSETS,
        Operation.DESCRIBE_CLUSTER,
        Operation.CONFIGURE_CLUSTER,
        Operation.CHANGE_MEMBERS,
        Operation.MANAGE_ACCESS,
    )
)
# A waiting client checks this often whether its quota has changed.
STEP_S = 0.5
# A stream loses its turn after this time, so that a blocked stream does not stop the others.
TURN_MAX_S = 1.0
# Reported rates are averages over one to two windows of this length.
WINDOW_S = 5.0
REPORTED_COUNT_MAX = 100

# The costs that `request_percentage` counts, in seconds.
# `python -m benchmarks.nodes.quotas` compares them with the CPU time.
KAFKA_REQUEST_S = 100e-6
GRPC_REQUEST_S = 500e-6
HTTP_REQUEST_S = 700e-6
PARTITION_S = 50e-6
RECORD_S = 10e-6
WRITTEN_BYTE_S = 9e-9
READ_BYTE_S = 2.5e-9
# A round of Raft.  The writes of a client share one if they come within ROUND_GAP_S.
ROUND_S = 800e-6
ROUND_GAP_S = 500e-6
# Handing a job to a worker thread, and taking its result back.
JOB_S = 150e-6

# Runs after each step of a wait, and raises if the caller has lost its rights.
WaitCheck = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Usage:
    """The limits of one client at one node, and how much the client has used."""

    subject: str
    client_id: str
    limits: Rates
    # Bytes written, bytes read, seconds of the node's time, and seconds of throttling.
    totals: tuple[float, ...]
    # The same four figures per second, over the recent past.
    rates: tuple[float, ...]


class Meter:
    """The use and the limits of one subject with one client id.

    Do not keep a meter while its client is idle: ask `Meters.find` again.
    """

    def __init__(self, meters: Meters, client: QuotaEntity) -> None:
        self._meters = meters
        self._now = meters.now
        self.client = client
        # The quota table from which `_limits` and `_buckets` come.
        # These two are in the order of KEYS.
        self._table: Mapping[QuotaEntity, Rates] | None = None
        self._limits = NO_RATES
        self._buckets: list[TokenBucket | None] = []
        self.used_at_s = self._now()
        self._round_at_s = -math.inf
        # For `ReadTurn`: the line of each connection whose streams wait.
        self.read_lines = WeakValueDictionary[Hashable, asyncio.Lock]()
        # As `Usage.totals`.  The throttled time is counted up to `_throttled_until_s`.
        self._totals = [0.0] * 4
        self._throttled_until_s = -math.inf
        # Two earlier snapshots of (time, totals), the older one first.
        self._marks = [(self.used_at_s, tuple(self._totals))] * 2

    # --- Charging ---

    def wrote(self, size: int, cost_s: float) -> None:
        """Charge a request with records.

        Args:
            cost_s: The cost of the request, apart from its bytes and its round of Raft.
        """
        now_s = self._now()
        if now_s - self._round_at_s > ROUND_GAP_S:
            self._round_at_s = now_s
            cost_s += ROUND_S
        self._charge(WRITE, size)
        self._charge(TIME, cost_s + size * WRITTEN_BYTE_S)

    def read(self, size: int, cost_s: float = 0.0) -> None:
        """Charge a response with records."""
        self._charge(READ, size)
        self._charge(TIME, cost_s + size * READ_BYTE_S)

    def worked(self, cost_s: float) -> None:
        self._charge(TIME, cost_s)

    def _charge(self, kind: int, amount: float) -> None:
        now_s = self._now()
        self.used_at_s = now_s
        self._mark(now_s)
        self._totals[kind] += amount
        bucket = self._current_buckets()[kind]
        if bucket is not None:
            bucket.charge(amount, now_s)

    def _current_buckets(self) -> list[TokenBucket | None]:
        """Return the buckets.  Update them and `_limits` first if the quotas have changed."""
        if self._table is not self._meters.table:
            self._table = self._meters.table
            self._limits, self._buckets = self._meters.buckets_of(self.client)
        return self._buckets

    # --- Waiting ---
    # `kind` is WRITE, READ, or TIME for all other requests.  A debt of time delays all three kinds.

    def debt_s(self, kind: int) -> float:
        """Return the time until the client is within its quotas."""
        return max(self._debt_s(kind), self._debt_s(TIME))

    def _debt_s(self, kind: int) -> float:
        bucket = self._current_buckets()[kind]
        return 0.0 if bucket is None else max(0.0, bucket.charge(0, self._now()))

    def pause_s(self, kind: int, usual_max_s: float) -> float:
        """Return the pause before the client's next request.

        Args:
            usual_max_s: The longest pause that the client tolerates.  Only a debt beyond CREDIT_S
                makes the pause longer.
        """
        debt_s = self.debt_s(kind)
        if debt_s < DEBT_MIN_S:
            return 0.0
        if debt_s < usual_max_s:
            return debt_s
        return usual_max_s + max(0.0, debt_s - CREDIT_S)

    def brief_pause_s(self) -> float:
        return BRIEF_PAUSE_S if self.debt_s(TIME) >= DEBT_MIN_S else 0.0

    def next_step_s(self, kind: int, until_s: float) -> float:
        """Return the next step of a pause that ends at `until_s`, or 0 if the pause is over.

        The step is counted as throttled time.
        """
        step_s = min(until_s - self._now(), self.debt_s(kind), STEP_S)
        # Timers cannot measure less than a millisecond.
        if step_s < 0.001:
            return 0.0
        self._count_throttled(step_s)
        return step_s

    async def wait(self, kind: int, pause_s: float, check: WaitCheck | None = None) -> None:
        """Wait for `pause_s`, or until the debt is paid.

        `check` runs after each step and may raise.
        """
        until_s = self._now() + pause_s
        while step_s := self.next_step_s(kind, until_s):
            await asyncio.sleep(step_s)
            if check is not None:
                await check()

    def check(self, kind: int) -> None:
        """Raise QuotaExceeded if the client has to wait."""
        if (debt_s := self.debt_s(kind)) >= DEBT_MIN_S:
            self._count_throttled(min(debt_s, WINDOW_S))
            # Name the quota with the larger debt.
            key = KEYS[max(kind, TIME, key=self._debt_s)]
            raise QuotaExceeded(*self.client, key, min(debt_s, IDLE_S))

    async def wait_or_refuse(
        self, kind: int, wait_max_s: float, check: WaitCheck | None = None
    ) -> None:
        """Wait until the current debt is paid.

        Raise QuotaExceeded if that exceeds `wait_max_s`.
        """
        if self.debt_s(kind) > wait_max_s:
            self.check(kind)
        await self.wait(kind, self.pause_s(kind, math.inf), check)

    def read_size_max(self, size: int) -> int:
        """Limit a read to one second of the quota, so that records arrive evenly.

        A read still returns at least one batch.
        """
        bucket = self._current_buckets()[READ]
        return size if bucket is None else min(size, math.ceil(bucket.rate))

    @property
    def has_read_quota(self) -> bool:
        return self._current_buckets()[READ] is not None

    @property
    def write_rate_max(self) -> int:
        """The client's `producer_byte_rate`; 0 if it has none."""
        self._current_buckets()
        return int(self._limits[WRITE])

    # --- Reporting ---

    def _count_throttled(self, wait_s: float) -> None:
        """Count a wait as throttled time.  Waits that overlap count only once."""
        now_s = self._now()
        self._mark(now_s)
        begins_s = max(now_s, self._throttled_until_s)
        self._throttled_until_s = max(begins_s, now_s + wait_s)
        self._totals[-1] += self._throttled_until_s - begins_s

    def _mark(self, now_s: float) -> None:
        """Take a new snapshot of the totals if the newest snapshot is a window old."""
        newest = self._marks[1]
        age_s = now_s - newest[0]
        if age_s < WINDOW_S:
            return
        totals = tuple(self._totals)
        if age_s < 2 * WINDOW_S:
            self._marks = [newest, (now_s, totals)]
        else:
            # Nothing was counted during the last window, or there would be a newer snapshot.
            self._marks = [(now_s - WINDOW_S, totals), (now_s, totals)]

    def usage(self) -> Usage:
        now_s = self._now()
        self._current_buckets()
        self._mark(now_s)
        since_s, before = self._marks[0]
        span_s = max(now_s - since_s, 1.0)
        *rates, throttled = (
            (new - old) / span_s for new, old in zip(self._totals, before, strict=True)
        )
        return Usage(*self.client, self._limits, tuple(self._totals), (*rates, min(throttled, 1.0)))

    def rank(self) -> tuple[bool, bool, float]:
        """Return the key that sorts clients for a report, the most interesting highest.

        Recently throttled clients rank first, then active clients.
        Ties go by the node's time used.
        """
        since_s = self._now() - 2 * WINDOW_S
        return self._throttled_until_s > since_s, self.used_at_s > since_s, self._totals[TIME]


def charged[Result](meter: Meter | None, job: Callable[[], Result]) -> Callable[[], Result]:
    """Wrap a job for a worker, so that its running time is charged to the client.

    The time is measured because the size of a compressed batch does not tell how long it takes.
    """
    return job if meter is None else timed(job, lambda spent_s: meter.worked(JOB_S + spent_s))


class QuotaWait:
    """The time at which a throttled reader may read next.

    The time stays fixed through several calls of `wait` that each end early, without records.
    """

    def __init__(self) -> None:
        self._comes_at_s: float | None = None

    async def wait(self, meter: Meter, wait_max_s: float = math.inf) -> bool:
        """Return True when the reader may read once, or False after `wait_max_s`."""
        now_s = asyncio.get_running_loop().time()
        if self._comes_at_s is None:
            self._comes_at_s = now_s + meter.pause_s(READ, math.inf)
        left_s = min(self._comes_at_s - now_s, meter.debt_s(READ))
        await meter.wait(READ, min(left_s, wait_max_s))
        if left_s <= wait_max_s:
            self._comes_at_s = None
        return self._comes_at_s is None


class ReadTurn:
    """The place of one stream among the streams that share a connection and a read quota.

    Only the first of these streams waits for the debt, and the next begins when that one has paid
    for its read.  Otherwise all would see the same debt, and then read at once.
    """

    def __init__(self, connection: Hashable) -> None:
        self._connection = connection
        self._has_come = asyncio.Event()
        # Keeps the place while the stream writes its throttle notes, which may block.
        self._holder: asyncio.Task[None] | None = None

    async def wait(self, meter: Meter, wait_max_s: float) -> bool:
        """Return True when the stream may read once, or False after `wait_max_s`."""
        if self._holder is None:
            if not meter.has_read_quota and not meter.pause_s(READ, math.inf):
                return True
            self._holder = Tasks(left_to_caller).start(self._hold(meter))
        elif self._holder.done():
            self._holder.result()
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_max_s):
                await self._has_come.wait()
        return self._has_come.is_set()

    async def _hold(self, meter: Meter) -> None:
        async with meter.read_lines.setdefault(self._connection, asyncio.Lock()):
            await QuotaWait().wait(meter)
            self._has_come.set()
            await asyncio.sleep(TURN_MAX_S)

    def end(self) -> None:
        """Pass the turn on, or give the place up."""
        if self._holder is not None:
            self._holder.cancel()
            self._holder = None
            self._has_come.clear()


class Meters:
    """The meters of all clients of one node."""

    def __init__(self, now: Callable[[], float]) -> None:
        """Create the meters, without quotas.  `now()` returns the time of the event loop."""
        self.now = now
        self.table: Mapping[QuotaEntity, Rates] = {}
        # Whether there is any quota.
        self.is_on = False
        self._meters: dict[tuple[str, str], Meter] = {}
        # The key is the kind of limit, the entity that has the limit, and the clients that share
        # it.
        # A bucket lives as long as a meter uses it.
        self._buckets = WeakValueDictionary[tuple[int, QuotaEntity, QuotaEntity], TokenBucket]()
        self._swept_at_s = -math.inf

    def use(self, table: Mapping[QuotaEntity, Rates]) -> None:
        """Enforce these quotas from now on.  A debt is kept unless its limit is removed."""
        self.table = table
        self.is_on = bool(table)
        for kind, entity, sharing in list(self._buckets):
            if not table.get(entity, NO_RATES)[kind]:
                self._buckets.pop((kind, entity, sharing), None)
        if not table:
            self._meters.clear()

    def find(self, subject: str, client_id: str) -> Meter:
        """Return the meter of a client.  The subject of an anonymous client is ""."""
        client = subject or ANONYMOUS, client_id[:NAME_LENGTH_MAX]
        return self._meters.get(client) or self._add(QuotaEntity(*client))

    def _add(self, client: QuotaEntity) -> Meter:
        self._sweep()
        count = len(self._meters)
        subject, client_id = client
        # An id that a quota names keeps its own meter, even if invented ids have filled the table.
        is_named = any((each, client_id) in self.table for each in (subject, EACH, ""))
        if count >= METER_COUNT_MAX and not (client_id and is_named):
            client = QuotaEntity(subject, EACH)
        if count >= 2 * METER_COUNT_MAX:
            own = QuotaEntity(subject, EACH)
            client = own if own in self._meters else QuotaEntity(EACH, EACH)
        if client not in self._meters:
            self._meters[client] = Meter(self, client)
        return self._meters[client]

    def _sweep(self) -> None:
        if (now_s := self.now()) - self._swept_at_s >= SWEEP_INTERVAL_S:
            self._swept_at_s = now_s
            self._meters = {
                client: each
                for client, each in self._meters.items()
                if now_s - each.used_at_s < IDLE_S or each.debt_s(WRITE) or each.debt_s(READ)
            }

    def buckets_of(self, client: QuotaEntity) -> tuple[Rates, list[TokenBucket | None]]:
        """Return the limits of a client, and their buckets.

        Each limit comes from the first matching entity that has such a limit.
        """
        limits = list(NO_RATES)
        buckets = list[TokenBucket | None]([None] * len(KEYS))
        for entity, sharing in _entities_of(client):
            for kind, limit in enumerate(self.table.get(entity, ())):
                if limit and not limits[kind]:
                    # A hundredth of the smallest percentage would round to a rate of 0.
                    rate = max(limit / 100, 1e-9) if kind == TIME else limit
                    key = kind, entity, sharing
                    bucket = self._buckets.setdefault(key, TokenBucket(rate, BURST_S, self.now()))
                    limits[kind] = limit
                    buckets[kind] = bucket
                    bucket.rate = rate
        return tuple(limits), buckets

    def limits_of(self, subject: str, client_id: str) -> dict[QuotaEntity, Rates]:
        """Return the limits of a client, and of its subject with each id that a quota names."""
        subject = subject or ANONYMOUS
        named = [each.client_id for each in self.table if each.subject in (subject, EACH)]
        ids = [client_id[:NAME_LENGTH_MAX], *(each for each in named if each not in ("", EACH))]
        clients = (QuotaEntity(subject, each) for each in ids)
        limits = {}
        for client in clients:
            rates, _ = self.buckets_of(client)
            limits[client] = rates
        return {client: rates for client, rates in limits.items() if any(rates)}

    def usage(self) -> list[Usage]:
        """Return up to REPORTED_COUNT_MAX clients, in the order of `Meter.rank`."""
        self._sweep()
        first = heapq.nlargest(REPORTED_COUNT_MAX, self._meters.values(), key=Meter.rank)
        return [each.usage() for each in first]


def _entities_of(client: QuotaEntity) -> Iterator[tuple[QuotaEntity, QuotaEntity]]:
    """Yield the entities that match a client, in Kafka's order of precedence.

    Each comes with a second entity, which stands for the clients that share the buckets.
    """
    # Clients without an id are alike, and have no quota of their own.
    own_id = client.client_id or EACH
    for subject in (client.subject, EACH, ""):
        for client_id in (own_id, EACH, ""):
            sharing = QuotaEntity(client.subject if subject else "", own_id if client_id else "")
            yield QuotaEntity(subject, client_id), sharing

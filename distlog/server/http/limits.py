"""The limits of the console's port, in one table."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from distlog.errors import Overloaded

KIB = 1 << 10
MIB = 1 << 20


@dataclass(frozen=True, slots=True)
class ConsoleLimits:
    """The limits of the console's port.  Sizes are in bytes, and times in seconds.

    The limits for bodies, pages and tails under way apply to each subject: see `Quota`.
    """

    # As in `HttpLimits`, but larger: each client of the schema registry keeps a connection, and the
    # head of a request has the cookies of all programs on the same host.
    connection_count_max: int = 2048
    request_size_max: int = 32 * KIB
    exchange_timeout_s: float = 20.0
    # A body with records, any other body, and all bodies under way.
    records_body_size_max: int = 12 * MIB
    body_size_max: int = 256 * KIB
    bodies_size_max: int = 48 * MIB
    # A body with a schema, which is a string in it: JSON's escapes make it larger.
    schema_body_size_max: int = 4 * MIB
    # The body of a login.  It is outside the quota for bodies, which anybody could use up.
    login_size_max: int = 20 * KIB
    # Pages and search steps under way, until the client has taken the response.
    read_count_max: int = 32
    # A page or a search step ends with the record that reaches this size, or after this time.
    page_size_max: int = 1 * MIB
    step_timeout_s: float = 0.25
    # The JSON of one record, which has room for the largest record in base64.  The same limit holds
    # for all records above `page_size_max` in a subject's responses under way.
    shown_record_size_max: int = 48 * MIB
    # Exports and downloads of single records under way.
    download_count_max: int = 8
    # Open tails, and the partitions of one tail.
    tail_count_max: int = 64
    tail_partition_count_max: int = 256
    # Sessions of all users, and of one user.  A further login ends the oldest session.
    session_count_max: int = 10_000
    user_session_count_max: int = 20
    session_lifetime_s: float = 12 * 3600.0
    # Appends with an idempotency key in each period.
    # Keys share a table with Kafka's producers, and must leave room for them.
    idempotency_key_count_max: int = 50_000
    idempotency_period_s: float = 300.0


class Quota:
    """An amount that the requests of one subject share.  All anonymous callers are one subject.

    All subjects together get twice as much, so one subject cannot take what the others need.
    """

    def __init__(self, name: str, limit: int) -> None:
        self._name = name
        self._limit = limit
        self._used: Counter[str] = Counter()

    @contextmanager
    def hold(self, subject: str, amount: int = 1) -> Iterator[None]:
        """Hold `amount` while the `with` block runs.  Raises Overloaded if it does not fit."""
        if self._used[subject] + amount > self._limit:
            raise Overloaded(self._name, self._limit)
        if self._used.total() + amount > 2 * self._limit:
            raise Overloaded(f"{self._name}, for all callers,", 2 * self._limit)
        self._used[subject] += amount
        try:
            yield
        finally:
            self._used[subject] -= amount
            if not self._used[subject]:
                del self._used[subject]

"""Times relative to now: a time that long ago, and the header that delays a record in queues."""

import math
from datetime import timedelta

from distlog.client.arguments import (
    Duration,
    Instant,
    duration_ms,
    duration_s,
    header_pairs,
    instant_ms,
)
from distlog.client.transport.environment import wall_time_s
from distlog.client.values import GivenHeaders
from distlog.errors import InvalidRequest
from distlog.records.delays import DELAY_MS_MAX, DELIVER_AT

DELAY_MAX_S = DELAY_MS_MAX // 1000


def moment_ms(name: str, value: object) -> int:
    """Like `instant_ms`, but a timedelta means that long ago, by this machine's clock."""
    if isinstance(value, timedelta):
        return max(0, int(wall_time_s() * 1000) - duration_ms(name, value))
    return instant_ms(name, value, "whole milliseconds, a datetime, a date or a timedelta")


def delayed(
    headers: GivenHeaders, delay_s: Duration | None, deliver_at_ms: Instant | None
) -> GivenHeaders:
    """Return the headers plus the delivery time, which is computed by this machine's clock.

    Raises TypeError and InvalidRequest.
    """
    now_ms = wall_time_s() * 1000
    if deliver_at_ms is None:
        name = "delay_s"
        delay_ms = duration_s("delay_s", delay_s) * 1000
        due_ms = now_ms + delay_ms
    elif delay_s is not None:
        raise InvalidRequest("deliver_at_ms", "give it or delay_s, not both")
    else:
        name = "deliver_at_ms"
        due_ms = instant_ms("deliver_at_ms", deliver_at_ms)
        delay_ms = due_ms - now_ms
    if delay_ms > DELAY_MS_MAX:
        raise InvalidRequest(name, "a job can be delayed for at most 30 days")
    others = [each for each in header_pairs(headers) if each[0] != DELIVER_AT]
    return [*others, (DELIVER_AT, b"%d" % max(0, math.ceil(due_ms)))]

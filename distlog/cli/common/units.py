"""Parses the sizes, ages and times in flags."""

import argparse
import re
from datetime import datetime, timedelta

from distlog.base.display import EPOCH, size_text
from distlog.node.config import ALL, KEPT_MAX, age_text, parse_bytes, parse_kept_age

OFFSET_MAX = (1 << 63) - 1
# The year 2000.
OLDEST_MS = 946_684_800_000
# The end of the year 9999.
NEWEST_MS = 253_402_300_799_999
TIME_FORMAT_TEXT = "a time with its zone like 2026-01-31T12:00:00Z"


def size(text: str) -> int:
    """Parse a number of bytes, above 0: 1048576, 64MiB."""
    try:
        value = parse_bytes(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}, not {text!r}") from None
    if not 0 < value <= KEPT_MAX:
        raise argparse.ArgumentTypeError(f"must be from 1 to 2^62 bytes, not {text!r}")
    return value


def kept_size(text: str) -> int:
    """Parse how many bytes to keep; `all` is 0."""
    return 0 if text == ALL else size(text)


def kept_age_ms(text: str) -> int:
    """Parse an age in milliseconds, above 0: 7d, 12h, 30m, 90s, 500ms; `forever` is 0."""
    try:
        return parse_kept_age(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}, not {text!r}") from None


def is_offset(text: str) -> bool:
    """Tell whether `text` is a valid offset."""
    return text.isdecimal() and len(text) < 20 and int(text) <= OFFSET_MAX


def moment_ms(text: str) -> int | None:
    """Parse an RFC 3339 time with a zone to milliseconds since the Unix epoch, rounded up.

    Returns None for any other text.  Examples: 2026-01-31T12:00:00Z, 2026-01-31 12:00:00.5+01:00.
    """
    if not re.match(r"\d{4}-\d{2}-\d{2}[Tt ]\d{2}:\d{2}", text, re.ASCII):
        return None
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    if moment.tzinfo is None:
        return None
    return -(-(moment - EPOCH) // timedelta(milliseconds=1))


def moment_or_ago(text: str, now: datetime) -> datetime | None:
    """Parse a time as `moment_ms` does, or an age such as 15m, which means that long before `now`.

    Returns None for any other text.
    """
    timestamp_ms = moment_ms(text)
    if timestamp_ms is None:
        try:
            age_ms = parse_kept_age(text)
        except ValueError:
            return None
        if not age_ms:
            return None
        timestamp_ms = (now - EPOCH) // timedelta(milliseconds=1) - age_ms
    return EPOCH + timedelta(milliseconds=min(max(timestamp_ms, 0), NEWEST_MS))


def searched_ms(timestamp_ms: int) -> int:
    """Return the time to search for: 0 instead of any time before the year 2000.

    The client would refuse a time in early 1970, because it looks like seconds.
    """
    return timestamp_ms if timestamp_ms >= OLDEST_MS else 0


def retention_text(retention_size: int, retention_age_ms: int) -> str:
    """Describe the retention of a topic."""
    kept = []
    if retention_size:
        kept.append(size_text(retention_size))
    if retention_age_ms:
        kept.append(age_text(retention_age_ms))
    return ", ".join(kept) or "everything"

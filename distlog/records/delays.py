"""The header that delays a record in queues.  Ordinary consumers ignore it."""

from collections.abc import Iterable

# The header's value is milliseconds since the Unix epoch, as decimal digits.
# Any other value delays nothing.
DELIVER_AT = "distlog-deliver-at"
DELAY_HEADER = DELIVER_AT.encode()
DELAY_MS_MAX = 30 * 86_400_000


def due_ms_of(headers: Iterable[tuple[str, bytes | None]]) -> int:
    """Return the time before which a record must not be delivered; 0 if it has no delay.

    If the record has the header several times, the last one counts.
    """
    due_ms = 0
    for name, value in headers:
        if name == DELIVER_AT:
            due_ms = int(value) if value and len(value) <= 18 and value.isdigit() else 0
    return due_ms

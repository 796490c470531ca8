"""Formats sizes, times, counts and foreign text for people."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
SIZE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")


def size_text(value: int) -> str:
    """Return a number of bytes with its unit, to a tenth."""
    scaled = float(value)
    unit = 0
    while scaled >= 1024 and unit < len(SIZE_UNITS) - 1:
        scaled /= 1024
        unit += 1
    return f"{value} B" if unit == 0 else f"{scaled:.1f} {SIZE_UNITS[unit]}"


def time_text(timestamp_ms: int) -> str:
    """Return a time in RFC 3339 and UTC; the bare milliseconds if it is out of range."""
    try:
        moment = EPOCH + timedelta(milliseconds=timestamp_ms)
    except OverflowError:
        return f"{timestamp_ms} ms"
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def count_text(count: int, singular: str, plural: str = "") -> str:
    """Return a count with its noun."""
    if count == 1:
        return f"{count} {singular}"
    noun = plural or f"{singular}s"
    return f"{count} {noun}"


def printable(text: str) -> str:
    """Return a text as one printable line.

    A log may quote text from strangers, which must not control the terminal.
    """
    return "".join(each if each.isprintable() else "?" for each in " ".join(text.split()))


def names_text(names: Sequence[str], length_max: int = 120) -> str:
    """Return names in quotes, as many as fit into about `length_max`, and count the others."""
    shown: list[str] = []
    length = 0
    for name in names:
        quoted = f"{name!r:.{length_max}}"
        length += len(quoted) + len(", ")
        if shown and length > length_max:
            return f"{', '.join(shown)} and {len(names) - len(shown)} more"
        shown.append(quoted)
    return ", ".join(shown)


def duration_text(milliseconds: float) -> str:
    """Return a duration in its largest unit, rounded."""
    for unit, size_ms in (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000)):
        if milliseconds >= 2 * size_ms:
            return f"{milliseconds / size_ms:.0f} {unit}"
    seconds = f"{milliseconds / 1000:.0f}"
    return "1 second" if seconds == "1" else f"{seconds} seconds"


def os_problem(error: BaseException, otherwise: str = "") -> str:
    """Return the operating system's words for an error, without its number and its path.

    For any other error, return `otherwise`, or the error's own text if that is empty.  Give
    `otherwise` if that text could quote a secret.
    """
    return getattr(error, "strerror", None) or otherwise or str(error)

"""Facts about the process of a node, for the Status call."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol


class LoggedLine(Protocol):
    """A warning or an error of the log."""

    @property
    def time_ms(self) -> int: ...
    @property
    def level(self) -> str: ...
    @property
    def logger(self) -> str: ...
    @property
    def text(self) -> str: ...


@dataclass(frozen=True, slots=True)
class About:
    """Facts about the process.  Sizes are in bytes."""

    uptime_s: float = 0.0
    # None if the file system does not report its free space.
    disk_free: int | None = None
    reserve: int = 0
    reserve_max: int = 0
    # The same for the disk of the journal directory.  Also None if there is no such directory.
    journal_disk_free: int | None = None
    journal_reserve: int = 0
    # The latest warnings and errors of the log, the oldest first.
    last_problems: Sequence[LoggedLine] = ()


NOTHING_KNOWN = About()

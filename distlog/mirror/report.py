"""Tells the operator what a mirror does, without repeating a warning in every round."""

from __future__ import annotations

import re
from collections.abc import Callable

from distlog.base.display import printable
from distlog.base.runtime import Clock

WARNING_INTERVAL_S = 600.0
# The details that differ in each attempt: a request's id, and librdkafka's durations.
CHANGING = re.compile(r"\((request|after) .*")


class MirrorReport:
    """Prints lines, which may quote the source."""

    def __init__(
        self, clock: Clock, print_line: Callable[[str], None], print_warning: Callable[[str], None]
    ) -> None:
        self._clock = clock
        self._print_line = print_line
        self._print_warning = print_warning
        # The warnings that were printed since `_cleared_at`.
        self._warned: set[str] = set()
        self._cleared_at = clock.monotonic()

    def say(self, text: str) -> None:
        self._print_line(printable(text))

    def warn(self, text: str) -> None:
        now = self._clock.monotonic()
        if now - self._cleared_at >= WARNING_INTERVAL_S:
            self._warned.clear()
            self._cleared_at = now
        kind = CHANGING.sub("", text)
        if kind not in self._warned:
            self._warned.add(kind)
            self._print_warning(printable(text))

"""Tells the operator what a mirror does, without repeating a warning in every round."""

import re
from collections.abc import Callable

from distlog.base.display import printable
from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle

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
        self._throttle = Throttle(WARNING_INTERVAL_S)

    def say(self, text: str) -> None:
        self._print_line(printable(text))

    def warn(self, text: str) -> None:
        now = self._clock.monotonic()
        self._throttle.prune(now)
        if self._throttle.allows(now, CHANGING.sub("", text)):
            self._print_warning(printable(text))

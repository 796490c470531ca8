"""Compiles the regular expressions that clients send.

RE2 matches in linear time and bounded memory, and Kafka specifies its syntax.
"""

from collections.abc import Callable, Iterable
from typing import Any

import re2

from distlog.base.runtime import Clock
from distlog.server.kafka.wire.error_codes import Code, TopicRefused
from distlog.state.groups.limits import SESSIONS

# A search pauses after this time.  The largest expression needs 15 ms for one long name.
SEARCH_STEP_S = 0.002


class Search:
    """Matches many names against one expression, in short steps.

    Callers with the same permissions can share a search.
    """

    def __init__(self, pattern: str, names: Iterable[str]) -> None:
        """Compile the pattern.  Raises TopicRefused if it is invalid or too large."""
        self._program = compiled(pattern)
        self._left = list(names)
        self.matches: list[str] = []

    @property
    def is_complete(self) -> bool:
        return not self._left

    def step(self, clock: Clock, allows: Callable[[str], bool]) -> None:
        """Match the next names, and keep the matches that `allows` accepts.

        An error of `allows` propagates.
        """
        ends_s = clock.monotonic() + SEARCH_STEP_S
        while self._left and clock.monotonic() < ends_s:
            name = self._left[-1]
            if self._program.fullmatch(name.encode()) and allows(name):
                self.matches.append(name)
            self._left.pop()


def compiled(pattern: str) -> Any:
    """Return a program that matches bytes.

    Raises TopicRefused if the expression is invalid or too large.
    """
    options = re2.Options()
    options.max_mem = SESSIONS.pattern_memory_size_max
    options.never_capture = True
    options.log_errors = False
    data = pattern.encode()
    problem = "it is too large"
    if len(data) <= SESSIONS.pattern_size_max:
        try:
            program = re2.compile(data, options)
        except re2.error as error:
            problem = error.args[0].decode(errors="replace")
        else:
            if program.programsize <= SESSIONS.pattern_instruction_count_max:
                return program
    text = f"cannot use the regular expression (RE2 syntax): {problem}"
    raise TopicRefused(Code.INVALID_REGULAR_EXPRESSION, text)

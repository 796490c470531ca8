"""The pytest plugin for one turn of `make soak`: run tests in random order until the time is over.

The file `--events` gets a line when a test begins, and one when it ends: "began", "passed",
"skipped" or "failed", and the command that repeats the test.
"""

import time
from pathlib import Path
from random import Random

import pytest

from tests.support.sample import repeat_command


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--turn-s", type=float, help="begin no further test after this time")
    parser.addoption("--events", type=Path, help="the file for the outcomes")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Turn(config.getoption("--turn-s"), config.getoption("--events")))


class Turn:
    def __init__(self, turn_s: float, events: Path) -> None:
        self._end = time.monotonic() + turn_s
        self._events = events
        # The outcome of the running test so far.
        self._outcome = ""

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Run at least one test, even if the collection took the whole turn."""
        if session.testsfailed:
            raise session.Failed("the collection failed")
        Random(session.config.getoption("--first-seed")).shuffle(session.items)
        for item in session.items:
            self._note("began", item)
            self._outcome = "passed"
            # Without a next item, tests share no fixtures, so a failure repeats on its own.
            item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
            self._note(self._outcome, item)
            if time.monotonic() >= self._end:
                break
        return True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._outcome = report.outcome

    def _note(self, event: str, item: pytest.Item) -> None:
        with self._events.open("a", encoding="utf-8") as file:
            print(event, repeat_command(item), file=file)

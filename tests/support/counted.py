"""Counts for the summary at the end of a test run.

Each worker sends its own counts, and pytest prints their sum.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.crash_tally import CrashTally
from tests.support.summary import Summary

SENT = "counted"


class Counted:
    """The counts of one process, or of all processes that have reported to it."""

    def __init__(self, *, full_matrix: bool, first_seed: int = 0) -> None:
        self.crashes = CrashTally(full=full_matrix, has_floors=first_seed == 0)
        self.schedules = Summary()
        # Measurements that are only printed.
        self.figures: list[str] = []

    def content(self) -> dict[str, Any]:
        """Return the counts as lists, strings and numbers, which a worker can send."""
        return {
            "crashes": self.crashes.content(),
            "schedules": dict(self.schedules.counts),
            "failed schedules": self.schedules.failed_count,
            "figures": self.figures,
        }

    def add(self, content: dict[str, Any]) -> None:
        """Add a worker's counts."""
        self.crashes.add(content["crashes"])
        self.schedules.counts.update(content["schedules"])
        self.schedules.failed_count += content["failed schedules"]
        self.figures += content["figures"]

    def sections(self) -> Iterator[tuple[str, list[str]]]:
        """Yield a heading and its lines for everything that was counted."""
        if lines := list(self.crashes.table()):
            yield "cases of the crash matrix", lines
        if self.schedules.counts["runs"]:
            yield "simulated schedules", list(self.schedules.table())
        if self.figures:
            yield "figures", self.figures


COUNTED = pytest.StashKey[Counted]()


def of(config: pytest.Config) -> Counted:
    """Return this process's counts."""
    return config.stash[COUNTED]


def pytest_configure(config: pytest.Config) -> None:
    config.stash[COUNTED] = Counted(
        full_matrix=bool(config.getoption("--full-matrix")),
        first_seed=config.getoption("--first-seed"),
    )


def pytest_sessionfinish(session: pytest.Session) -> None:
    sent: dict[str, Any] | None = getattr(session.config, "workeroutput", None)
    if sent is not None:
        sent[SENT] = of(session.config).content()


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Collect a worker's counts.  A crashed worker sends none, and pytest reports the crash."""
    sent: dict[str, Any] = getattr(node, "workeroutput", {})
    if SENT in sent:
        of(node.config).add(sent[SENT])


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    for heading, lines in of(config).sections():
        terminalreporter.section(heading)
        for line in lines:
            terminalreporter.write_line(line)

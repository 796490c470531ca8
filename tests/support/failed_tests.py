"""Prints the names of the failed tests last, because a log viewer may show only the last lines.

If the variable FAILED_TESTS_FILE names a file, the names are also appended to that file.
`.ci/run` prints the file when it ends.
"""

import os
from pathlib import Path

import pytest

FILE_VARIABLE = "FAILED_TESTS_FILE"
FILE = pytest.StashKey[str | None]()


def pytest_configure(config: pytest.Config) -> None:
    # Workers must not inherit the variable, nor must tests that run pytest on planted failures.
    config.stash[FILE] = os.environ.pop(FILE_VARIABLE, None)


def pytest_unconfigure(config: pytest.Config) -> None:
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter is None or hasattr(config, "workerinput"):
        return
    reports = [*reporter.stats.get("failed", ()), *reporter.stats.get("error", ())]
    names = sorted({report.nodeid for report in reports})
    if not names:
        return
    lines = "".join(f"{name}\n" for name in names)
    reporter.write(f"failed tests:\n{lines}", flush=True)
    if path := config.stash[FILE]:
        with Path(path).open("a", encoding="utf-8") as file:
            file.write(lines)

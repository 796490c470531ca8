"""With `--durations`, the summary of a run also has the time of each folder of tests."""

from collections import Counter
from pathlib import PurePosixPath

import pytest

# A folder includes those below it, from this depth on: tests/system/kafka.
DEPTH = 3


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if config.option.durations is None:
        return
    times_s: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                folder = PurePosixPath(report.fspath).parent
                times_s["/".join(folder.parts[:DEPTH])] += report.duration
    terminalreporter.section("time of each folder, summed over the workers")
    for name, time_s in times_s.most_common():
        terminalreporter.write_line(f"{time_s:7.1f}s {name}")

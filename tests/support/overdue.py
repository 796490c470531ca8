"""Fail a test that exceeded its timeout, even if the timeout's exception was swallowed.

pytest-timeout raises an exception wherever the test is.
Inside a callback, asyncio logs the exception and continues.
"""

import time
from collections.abc import Generator

import pytest

BEGAN_S = pytest.StashKey[float]()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[BEGAN_S] = time.monotonic()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.when == "call" and report.passed:
        duration_s = time.monotonic() - item.stash[BEGAN_S]
        timeout_s = timeout_of(item)
        if 0 < timeout_s <= duration_s:
            report.outcome = "failed"
            report.longrepr = (
                f"{item.nodeid} took {duration_s:.1f} s and went on after its time-out of "
                f"{timeout_s:g} s"
            )
    return report


def timeout_of(item: pytest.Item) -> float:
    """Return a test's timeout in seconds; 0 means none."""
    mark = item.get_closest_marker("timeout")
    if mark is not None:
        return float(mark.args[0] if mark.args else mark.kwargs["timeout"])
    option = item.config.getoption("timeout")
    return float(item.config.getini("timeout") or 0) if option is None else float(option)

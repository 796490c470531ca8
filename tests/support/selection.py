"""Decides which target runs a test: `make test`, `make test-rest`, or only `make test-full`.

Each worker imports every file that pytest collects.  So `-m quick` first reads the text of a file,
and leaves it out if it cannot have a quick test.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

MARKERS = (
    "quick: runs in `make test`, and not in `make test-rest`",
    "slow: a unit test or replication test that is not `quick`",
    "full: runs in `make test-full`, and not in CI",
)
# These tests have the marker `quick`, unless they are marked `slow` or `full`.
QUICK_BY_DEFAULT = ("tests/unit/", "tests/replication/")
MARKS_QUICK = re.compile(r"mark\.quick\b|\bquick=")
ALL_ARE_SLOW = re.compile(r"^pytestmark = .*mark\.slow\b", re.MULTILINE)


def pytest_configure(config: pytest.Config) -> None:
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.markexpr != "quick" or not collection_path.match("test_*.py"):
        return None
    # False would overrule pytest's own reasons to ignore a file.
    return None if may_have_quick_tests(collection_path, config.rootpath) else True


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item], config: pytest.Config) -> None:
    """Mark the tests that are quick by default, and check that `make test` finds all quick ones."""
    for item in items:
        markers = {each.name for each in item.iter_markers()}
        if item.nodeid.startswith(QUICK_BY_DEFAULT) and markers.isdisjoint({"slow", "full"}):
            item.add_marker("quick")
        elif "quick" in markers and not may_have_quick_tests(item.path, config.rootpath):
            raise pytest.UsageError(
                f"`make test` would miss {item.nodeid}: write `pytest.mark.quick` in its own file"
            )


@cache
def may_have_quick_tests(path: Path, root: Path) -> bool:
    text = path.read_text("utf-8")
    if MARKS_QUICK.search(text):
        return True
    is_quick_by_default = any(path.is_relative_to(root / each) for each in QUICK_BY_DEFAULT)
    return is_quick_by_default and not ALL_ARE_SLOW.search(text)

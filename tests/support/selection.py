"""Decides which target runs a test: `make test`, `make test-ci`, or only `make test-full`.

Each worker imports every file that pytest collects.  So `-m quick` enters only the folders with
quick tests, and leaves out a file whose tests are all slow.
"""

import math
import re
from collections import defaultdict
from pathlib import Path
from random import Random

import pytest

from tests.support.sample import DIVISOR

MARKERS = (
    "quick: runs in `make test`; set automatically",
    "slow: a unit test of over a second, which `make test` and CI's second Python leave out",
    "full: runs in `make test-full`, and not in CI",
    "sampled: a long test of which CI runs a fixed quarter of the cases; the others are `full`",
)
# The core: the path of a record from a client to the disks and back.
# The tests in these folders are quick, unless they are marked `slow` or `full`.
QUICK_FOLDERS = (
    "tests/replication/",
    "tests/unit/client/consuming/",
    "tests/unit/client/producing/",
    "tests/unit/client/transport/",
    "tests/unit/cluster/",
    "tests/unit/records/",
    "tests/unit/server/grpc/",
    "tests/unit/state/",
    "tests/unit/storage/",
)
ALL_ARE_SLOW = re.compile(r"^pytestmark = .*mark\.slow\b", re.MULTILINE)


def pytest_configure(config: pytest.Config) -> None:
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.markexpr == "quick" and not may_have_quick_tests(collection_path, config):
        return True
    # False would overrule pytest's own reasons to ignore a path.
    return None


def may_have_quick_tests(path: Path, config: pytest.Config) -> bool:
    folders = [config.rootpath / name for name in QUICK_FOLDERS]
    if not any(path.is_relative_to(folder) for folder in folders):
        return any(folder.is_relative_to(path) for folder in folders)
    return not (path.match("test_*.py") and ALL_ARE_SLOW.search(path.read_text("utf-8")))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the quick tests.  Refuse a marker in a test's source, because no target might run it."""
    leave_most_cases_to_full(items)
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        if "quick" in markers:
            raise pytest.UsageError(
                f"remove the marker `quick` from {item.nodeid}: `make test` selects by folder"
            )
        if item.nodeid.startswith(QUICK_FOLDERS) and markers.isdisjoint({"slow", "full"}):
            item.add_marker("quick")


def leave_most_cases_to_full(items: list[pytest.Item]) -> None:
    cases = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled") and not item.get_closest_marker("full"):
            cases[item.nodeid.partition("[")[0]].append(item)
    for name, some in cases.items():
        # Every fourth case could have the same value of the last parameter.
        Random(name).shuffle(some)
        for item in some[math.ceil(len(some) / DIVISOR) :]:
            item.add_marker("full")

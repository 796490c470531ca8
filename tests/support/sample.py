"""The sample of seeds that a test runs: a quarter in `make test`, all of them in `make simulate`."""

from __future__ import annotations

import pytest

SAMPLE_DIVISOR = 4
SAMPLE_COUNT_MIN = 2


def seeds(config: pytest.Config, full_count: int) -> range:
    """Return the seeds of a test that has `full_count` of them, as the command line selects."""
    count = full_count
    if not config.getoption("--all-seeds"):
        count = min(full_count, max(SAMPLE_COUNT_MIN, full_count // SAMPLE_DIVISOR))
    first = config.getoption("--first-seed")
    return range(first, first + (config.getoption("--seeds") or count))

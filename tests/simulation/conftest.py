"""Runs each simulated schedule of a test run once, on the available cores."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor

import pytest

from tests.simulation.campaign import start_pool, submit
from tests.simulation.schedule import Run
from tests.support import counted, sample
from tests.support.summary import Summary

# The number of seeds in full.
SEED_COUNT = 200
# The number of seeds that CI runs.
SAMPLE_COUNT = 25


class Campaign:
    """The seeds of this test run."""

    def __init__(self, seeds: range, summary: Summary, process_count: int) -> None:
        self.seeds = seeds
        self.summary = summary
        self._process_count = process_count
        self._pool: ProcessPoolExecutor | None = None
        self._futures: dict[int, Future[Run]] = {}
        self._runs: dict[int, Run] = {}

    def run(self, seed: int) -> Run:
        """Return one run.  Asking for the first seed starts all seeds of the sample."""
        if self._pool is None:
            self._pool = start_pool(self._process_count)
        wanted = self.seeds if seed == self.seeds[0] else [seed]
        self._futures |= submit(self._pool, [each for each in wanted if each not in self._futures])
        if seed not in self._runs:
            run = self._runs[seed] = self._futures[seed].result()
            self.summary.add(run)
        return self._runs[seed]

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(wait=True, cancel_futures=True)


@pytest.fixture(scope="session")
def campaign(request: pytest.FixtureRequest) -> Iterator[Campaign]:
    config = request.config
    # Each other test worker uses one core.
    cores = (os.cpu_count() or 1) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    seeds = sample.seeds(config, SEED_COUNT, SAMPLE_COUNT)
    made = Campaign(seeds, counted.of(config).schedules, max(1, cores))
    yield made
    made.close()

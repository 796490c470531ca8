"""Counts the cases of the crash matrix, and prints them at the end of a run.

A case is one damaged or interrupted disk that was opened and compared with the written data.
Each test asserts a minimum for its own counts, so that no change can shrink the matrix unnoticed.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

KIND_WIDTH = 58
# A sample takes every fifth case.
# Five divides no field or row size, so the sample reaches every field.
SAMPLE_STEP = 5


class CrashTally:
    """Cases by target (log, journal, checkpoint, data directory) and kind."""

    def __init__(self, *, full: bool, has_floors: bool = True) -> None:
        # Run the complete matrix instead of the sample for CI.
        self.full = full
        # The distance between the cases of a sampled sweep.
        self.step = 1 if full else SAMPLE_STEP
        # The minimums were counted with the usual seeds.  Other seeds draw shorter workloads too.
        self._has_floors = has_floors
        self._counts: Counter[tuple[str, str]] = Counter()

    def seeds(self, first_seed: int, full_count: int, sample: Iterable[int]) -> list[int]:
        """Return the seeds of a sweep's workloads, counted from `first_seed`."""
        return [first_seed + each for each in (range(full_count) if self.full else sample)]

    def count(self, target: str, kind: str, cases: int = 1) -> None:
        """Add cases that were opened and checked."""
        self._counts[target, kind] += cases

    def cases(self, target: str, kind: str) -> int:
        return self._counts[target, kind]

    def require(self, target: str, kind: str, floor: int) -> None:
        """Fail if a kind has too few cases."""
        found = self.cases(target, kind)
        if not self._has_floors:
            floor = 1
        assert found >= floor, f"{target}: only {found} cases of {kind!r}, not {floor}"

    def require_sampled(self, target: str, kind: str, floor: int) -> None:
        """Like `require`, for a sweep that takes every `step`-th case.

        `floor` is for the whole sweep.
        """
        self.require(target, kind, floor // self.step)

    def content(self) -> list[tuple[str, str, int]]:
        """Return all counts, for `add` in another process."""
        return [(target, kind, cases) for (target, kind), cases in self._counts.items()]

    def add(self, content: Iterable[tuple[str, str, int]]) -> None:
        """Add the counts of another process."""
        for target, kind, cases in content:
            self.count(target, kind, cases)

    def table(self) -> Iterator[str]:
        """Yield the lines of a table; none if nothing was counted."""
        if not self._counts:
            return
        for (target, kind), cases in self._counts.items():
            yield f"{target:<16}{kind:<{KIND_WIDTH}}{cases:>9,}"
        total = sum(self._counts.values())
        yield f"{'all':<16}{'':<{KIND_WIDTH}}{total:>9,}"

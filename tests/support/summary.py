"""The totals of many simulated schedules, and the minimum counts that they must reach."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Protocol

# The counters, and their minimums per hundred schedules.
FLOORS = {
    "crashes": 300,
    "elections": 280,
    "truncations": 12,
    "partitions": 80,
    "pauses": 60,
    "lost pages": 1_500,
    "full disks": 70,
    "transfers": 20,
    "joins begun": 10,
    "removals": 2,
    "replacements": 2,
    "compactions": 100,
    "tables read": 500,
    "acknowledged": 38_000,
    "virtual seconds": 550,
}
# Counters without a minimum.
OTHERS = (
    "runs",
    "starts",
    "stops",
    "power cuts of all",
    "connections broken",
    "clock jumps",
    "wild clock jumps",
    "slow disks",
    "hanging disks",
    "duplicates answered",
    "unknown",
    "refused",
    "reads",
    "reads refused",
    "topic calls",
    "changes refused",
)
# The minimums apply only from this many schedules on.
FLOORS_FROM = 50


class Counts(Protocol):
    """The counters of one run."""

    @property
    def counts(self) -> Counter[str]: ...

    @property
    def failures(self) -> Sequence[str]: ...


class Summary:
    """The sum of many runs."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        # Schedules with a violation.
        self.failed_count = 0

    def add(self, run: Counts) -> None:
        self.counts.update(run.counts)
        if run.failures:
            self.failed_count += 1

    def table(self) -> Iterator[str]:
        """Yield lines for a terminal."""
        runs = max(1, self.counts["runs"])
        yield "| | in all | in a schedule |"
        yield "|---|---|---|"
        for name in ("runs", *FLOORS, *OTHERS[1:]):
            count = self.counts[name]
            yield f"| {name} | {count:,} | {count / runs:.1f} |"
        yield f"| schedules with a violation | {self.failed_count} | |"

    def below_floors(self, runs_min: int = FLOORS_FROM) -> list[str]:
        """Return the counters below their minimum; none with fewer than `runs_min` runs."""
        runs = self.counts["runs"]
        if runs < runs_min:
            return []
        expected = {name: max(1, floor * runs // 100) for name, floor in FLOORS.items()}
        return [
            f"only {self.counts[name]} {name} in {runs} schedules, expected {count}"
            for name, count in expected.items()
            if self.counts[name] < count
        ]

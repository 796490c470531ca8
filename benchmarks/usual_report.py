"""The rows of `python -m benchmarks.usual`, their targets, and its tables."""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.figures import Figure, markdown, number, table
from benchmarks.pages import write_table

DISTLOG, RELEASE = "distlog", "release"
KAFKA_SYNCED, KAFKA = "kafka-fsync", "kafka"
HEADINGS = {DISTLOG: "distlog", KAFKA_SYNCED: "Kafka, fsync", KAFKA: "Kafka, no fsync"}
MEMORY_MAX_MIB = 512


@dataclass(frozen=True, slots=True)
class Target:
    """A bound for the ratio of distlog's median to that of a system, in the same row or in another one."""

    system: str
    at_least: float | None = None
    at_most: float | None = None
    key: str | None = None


class Row:
    """A line of the tables."""

    def __init__(self, label: str, unit: str, *targets: Target) -> None:
        self.label, self.unit, self.targets = label, unit, targets


STEADY, CORE = "2,000 records/s", "% of a core"
JAVA_TARGETS = Target(RELEASE, 3), Target(KAFKA_SYNCED, 1)
MEMORY = "memory"
# A key is the name of a load and of one of its results.
ROWS = {
    "small-1 rate": Row("write 100 B, 1 partition", "records/s", Target(KAFKA_SYNCED, 1.1)),
    "small-16 rate": Row("write 100 B, 16 partitions", "records/s", Target(KAFKA, 2.2)),
    "small-256 rate": Row("write 100 B, 256 partitions", "records/s", Target(KAFKA, 2)),
    "large-16 rate": Row("write 1 KiB, 16 partitions", "records/s", Target(KAFKA_SYNCED, 0.85)),
    "large-16 read": Row(
        "read 1 KiB, 16 partitions", "records/s", Target(KAFKA_SYNCED, 1), Target(KAFKA, 1)
    ),
    **{
        f"steady-{count} {share}": Row(
            f"{STEADY} to a consumer, {count} partitions, {share}",
            "ms",
            Target(KAFKA, at_most=bound),
        )
        for count, bound in ((16, 0.25), (256, 0.1))
        for share in ("p50", "p99")
    },
    "java-1 rate": Row("Java's defaults, 1 partition", "MB/s", *JAVA_TARGETS),
    "java-8 rate": Row("Java's defaults, 8 partitions", "MB/s", *JAVA_TARGETS),
    "java-batches rate": Row("Java with `batch.size=262144`, 1 partition", "MB/s"),
    **{
        f"unread-16 {role}": Row(
            f"{STEADY} without a consumer, 16 partitions: {node}",
            CORE,
            Target(RELEASE, at_most=0.5),
        )
        for role, node in (("leader", "the leader"), ("follower", "a follower"))
    },
    "pauses-256 longest": Row(f"slowest single write beside {STEADY}, 256 partitions", "ms"),
    "small-256 record": Row("nodes' processor time, full speed, 256 partitions", "µs/record"),
    "small-2560 record": Row(
        "nodes' processor time, full speed, 2,560 partitions",
        "µs/record",
        Target(DISTLOG, at_most=2, key="small-256 record"),
    ),
    "steady-256 record": Row(f"nodes' processor time, {STEADY}, 256 partitions", "µs/record"),
    "steady-2560 record": Row(
        f"nodes' processor time, {STEADY}, 2,560 partitions",
        "µs/record",
        Target(DISTLOG, at_most=2, key="steady-256 record"),
    ),
    "large-16 megabyte": Row("leader's processor time, large batches", "ms/MB"),
    "unread-16 request": Row("leader's processor time, small requests", "µs/request"),
    MEMORY: Row("peak memory of a node, without mapped files", "MiB"),
}


class Results:
    """The values of all runs, by row and system."""

    def __init__(self, systems: Sequence[str], release: str | None = None) -> None:
        self._systems = systems
        self._headings = HEADINGS | {RELEASE: release or RELEASE}
        self._runs: dict[tuple[str, str], list[float]] = defaultdict(list)
        # The peak of each system in each turn.
        self._memory: dict[str, dict[int, float]] = defaultdict(dict)
        # Loads that failed or fell behind: the system, the load, and what happened.
        self.problems: list[tuple[str, str, str]] = []

    def add(self, key: str, system: str, value: float) -> None:
        self._runs[key, system].append(value)

    def add_memory(self, system: str, turn: int, size_mib: float) -> None:
        peaks = self._memory[system]
        peaks[turn] = max(size_mib, peaks.get(turn, 0))
        self._runs[MEMORY, system] = list(peaks.values())

    def comparison(self) -> str:
        """Return a table of all systems, and a table of the targets."""
        parts = (
            markdown(*self._table(self._systems)),
            self._notes(self._systems),
            table(self.targets()),
        )
        return "\n\n".join(filter(None, parts))

    def write(self, method: str) -> None:
        """Write the table of the manual, which describes only today's distlog."""
        systems = [system for system in self._systems if system != RELEASE]
        write_table("usual", f"{method} {self._notes(systems)}".strip(), *self._table(systems))

    def targets(self) -> list[Figure]:
        """Return a figure for each target whose two sides were measured."""
        figures = []
        for key, row in ROWS.items():
            for target in row.targets:
                runs = self._runs[key, DISTLOG]
                baseline = self._runs[target.key or key, target.system]
                if runs and baseline:
                    name = "256 partitions" if target.key else self._headings[target.system]
                    bounds = target.at_least, target.at_most
                    figures.append(Figure(row.label, row.unit, runs, baseline, name, *bounds))
        if peaks := self._runs[MEMORY, DISTLOG]:
            row = ROWS[MEMORY]
            figures.append(Figure(row.label, row.unit, [max(peaks)], at_most=MEMORY_MAX_MIB))
        return figures

    def _table(self, systems: Sequence[str]) -> tuple[list[str], list[list[str]]]:
        headings = [text for system in systems for text in (self._headings[system], "range")]
        rows = [
            [row.label, *(text for system in systems for text in self._cells(key, system))]
            for key, row in ROWS.items()
        ]
        return ["", *headings], [row for row in rows if any(row[1:])]

    def _cells(self, key: str, system: str) -> tuple[str, str]:
        if not (runs := self._runs[key, system]):
            return "", ""
        value = max(runs) if key == MEMORY else statistics.median(runs)
        return f"{number(value)} {ROWS[key].unit}", f"{number(min(runs))} to {number(max(runs))}"

    def _notes(self, systems: Sequence[str]) -> str:
        return "\n".join(
            f"{'One run' if count == 1 else f'Each of {count} runs'} of `{load}` on {self._headings[system]} {problem}."
            for (system, load, problem), count in Counter(self.problems).items()
            if system in systems
        )

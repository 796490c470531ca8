"""The rows of `python -m benchmarks.usual`, their targets, and its tables."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from benchmarks.harness.figures import Figure, markdown, table, with_range
from benchmarks.harness.pages import write_plot, write_table

DISTLOG = "distlog"
RELEASE = "release"
KAFKA_SYNCED = "kafka-fsync"
KAFKA = "kafka"
HEADINGS = {DISTLOG: "distlog", KAFKA_SYNCED: "Kafka, fsync", KAFKA: "Kafka, no fsync"}
MEMORY_MAX_MIB = 512


@dataclass(frozen=True, slots=True)
class Target:
    """A bound for the ratio of distlog's median to a system's median, in any row."""

    system: str
    at_least: float | None = None
    at_most: float | None = None
    key: str | None = None


class Row:
    """A line of the tables."""

    def __init__(self, label: str, unit: str, *targets: Target) -> None:
        self.label = label
        self.unit = unit
        self.targets = targets


STEADY = "2,000 records/s"
CORE = "% of a core"
MEMORY = "memory"


def delay_rows(partition_count: int, bound: float) -> dict[str, Row]:
    return {
        f"steady-{partition_count} {share}": Row(
            f"{STEADY} to a consumer, {partition_count} partitions, {share}",
            "ms",
            Target(KAFKA, at_most=bound),
        )
        for share in ("p50", "p99")
    }


# The two tables of the manual.  A key is the name of a load and of one of its results.
HEADLINE = {
    "small-1 rate": Row("write 100 B, 1 partition", "records/s", Target(KAFKA_SYNCED, 1.1)),
    "small-16 rate": Row("write 100 B, 16 partitions", "records/s", Target(KAFKA, 2.2)),
    "large-16 rate": Row("write 1 KiB, 16 partitions", "records/s", Target(KAFKA_SYNCED, 0.85)),
    "large-16 read": Row(
        "read 1 KiB, 16 partitions", "records/s", Target(KAFKA_SYNCED, 1), Target(KAFKA, 1)
    ),
    **delay_rows(16, 0.25),
}
COSTS = {
    "large-16 megabyte": Row("leader's CPU time, large batches", "ms/MB"),
    "unread-16 request": Row("leader's CPU time, small requests", "µs/request"),
    "unread-16 leader": Row(f"{STEADY} without a consumer, 16 partitions: the leader", CORE),
    "unread-16 follower": Row(f"{STEADY} without a consumer, 16 partitions: a follower", CORE),
    MEMORY: Row("peak memory of a node, without mapped files", "MiB"),
}
# Only printed, with --full.
FURTHER = {
    "small-256 rate": Row("write 100 B, 256 partitions", "records/s", Target(KAFKA, 2)),
    **delay_rows(256, 0.1),
    "java-1 rate": Row("Java's defaults, 1 partition", "MB/s", Target(KAFKA_SYNCED, 1)),
    "java-8 rate": Row("Java's defaults, 8 partitions", "MB/s", Target(KAFKA_SYNCED, 1)),
    "java-batches rate": Row("Java with `batch.size=262144`, 1 partition", "MB/s"),
    "pauses-256 longest": Row(f"slowest single write beside {STEADY}, 256 partitions", "ms"),
    "small-256 record": Row("nodes' CPU time, full speed, 256 partitions", "µs/record"),
    "small-2560 record": Row(
        "nodes' CPU time, full speed, 2,560 partitions",
        "µs/record",
        Target(DISTLOG, at_most=2, key="small-256 record"),
    ),
    "steady-256 record": Row(f"nodes' CPU time, {STEADY}, 256 partitions", "µs/record"),
    "steady-2560 record": Row(
        f"nodes' CPU time, {STEADY}, 2,560 partitions",
        "µs/record",
        Target(DISTLOG, at_most=2, key="steady-256 record"),
    ),
}
ROWS = HEADLINE | COSTS | FURTHER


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
            markdown(*self._table(ROWS, self._systems)),
            self._notes(self._systems),
            table(self.targets()),
        )
        return "\n\n".join(filter(None, parts))

    def write(self, method: str) -> None:
        """Write the tables and the plot of the manual, which describes only today's distlog."""
        systems = [system for system in self._systems if system != RELEASE]
        text = f"{method} {self._notes(systems)}".strip()
        write_table("usual", text, *self._table(HEADLINE, systems))
        same = "From the same runs as the table of Kafka's clients."
        write_table("usual.costs", same, *self._table(COSTS, [DISTLOG]))
        panels = {}
        for key, row in HEADLINE.items():
            better = "less" if row.unit == "ms" else "more"
            runs = {HEADINGS[each]: self._runs[key, each] for each in systems}
            if runs := {heading: values for heading, values in runs.items() if values}:
                panels[f"{row.label}\n{row.unit}, {better} is better"] = runs
        write_plot(panels)

    def targets(self) -> list[Figure]:
        """Return a figure for each fully measured target, and each ratio to the release."""
        figures = []
        for key, row in ROWS.items():
            for target in (*row.targets, Target(RELEASE)):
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

    def _table(
        self, keys: Iterable[str], systems: Sequence[str]
    ) -> tuple[list[str], list[list[str]]]:
        rows = [[ROWS[key].label, *(self._cell(key, each) for each in systems)] for key in keys]
        headings = ["", *(self._headings[system] for system in systems)]
        return headings, [row for row in rows if any(row[1:])]

    def _cell(self, key: str, system: str) -> str:
        runs = self._runs[key, system]
        return with_range(runs, ROWS[key].unit) if runs else ""

    def _notes(self, systems: Sequence[str]) -> str:
        return "\n".join(
            f"{'One run' if count == 1 else f'Each of {count} runs'} of `{load}` on "
            f"{self._headings[system]} {problem}."
            for (system, load, problem), count in Counter(self.problems).items()
            if system in systems
        )

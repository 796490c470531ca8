"""The loads that Kafka's users run, on distlog, on Kafka and on an earlier release.

Each system has three nodes on this machine, and the systems run in turns.

small, large   confluent-kafka writes records of 100 B or 1 KiB as fast as it can; large reads them
               back
steady         confluent-kafka writes 2,000 records/s to a consumer; unread has no consumer; pauses
               adds single writes, and a checkpoint
java           the Java client writes records of 1 KiB with its defaults, or with larger batches

By default, five loads run: four systems then take about 16 minutes.  --full runs all, in more than
an hour.  A load writes for 12 s, because in a shorter run the page cache absorbs the writes, and
reads for 4 s.  It begins when the files of earlier loads are freed and the disk is idle.

The number in a load's name counts the partitions.
confluent-kafka is idempotent, waits for all replicas, and gives each record a key.
Kafka is measured twice: by default it acknowledges a record before it is on disk; with
`flush.messages=1` it syncs first, as distlog does.
Kafka's brokers and the Java client first run the same loads as a warm-up.
Without Java or Kafka, their rows or columns are left out.

Each result goes to stderr at once.
A failed load does not end the run, and Ctrl-C prints the results so far.
"""

import argparse
import contextlib
import itertools
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.harness.figures import number
from benchmarks.harness.peer_clusters import kafka_cluster, missing_peers
from benchmarks.harness.processes import OtherLoad
from benchmarks.harness.program import method_of, parser_of
from benchmarks.harness.rest import wait_for_rest
from benchmarks.usual.clients import DRAIN_S, TOOLS, JavaProducer
from benchmarks.usual.loads import JAVA_LOADS, LOADS, MAIN_LOADS, READ_SHARE, STAGES, SYSTEMS, Trial
from benchmarks.usual.report import DISTLOG, KAFKA, KAFKA_SYNCED, RELEASE, ROWS, Results
from benchmarks.usual.systems import DistlogSystem, KafkaSystem, System, memory_samples

QUICK_S = 0.1
JAVA_WARM_UP_S = 10.0
# The loads of the warm-up are short, so that it reaches each of them.
WARM_UP_LOAD_S = 3.0


class Comparison(contextlib.ExitStack):
    """One run of the program."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        super().__init__()
        self._options = options
        self._directory = directory
        self._began_at = time.monotonic()
        self._loads = chosen_loads(options)
        self._names = chosen_systems(options)
        self._systems: dict[str, System] = {}
        # Kafka's brokers, which also run while another system is measured.
        self._kafka_pids: Sequence[int] = ()
        self._java = self.enter_context(contextlib.closing(JavaProducer()))
        self.results = Results(self._names, options.release)

    def start(self) -> None:
        for name, commit in ((DISTLOG, None), (RELEASE, self._options.release)):
            if name in self._names:
                system = self._systems[name] = DistlogSystem(self._directory, commit)
                self.callback(system.clear)
        if kafkas := [name for name in (KAFKA, KAFKA_SYNCED) if name in self._names]:
            root = self._directory / "kafka"
            root.mkdir()
            cluster = self.enter_context(kafka_cluster(root))
            self._kafka_pids = cluster.pids
            for name in kafkas:
                self._systems[name] = KafkaSystem(cluster, root, is_synced=name == KAFKA_SYNCED)
            self._say(None, KAFKA, "the brokers are ready")

    def warm_up(self) -> None:
        """Run the loads on Kafka until the time is over, and discard the results.

        Without Kafka, warm up only the Java client.
        """
        names = [name for name in self._systems if name in (KAFKA, KAFKA_SYNCED)]
        loads = self._loads
        seconds = self._options.warm_up
        if not names:
            names = self._names[:1]
            loads = [each for each in loads if each in JAVA_LOADS]
            seconds = min(seconds, JAVA_WARM_UP_S)
        ends_at = time.monotonic() + seconds
        for name, stage in itertools.cycle(self._visits(names, loads)):
            if time.monotonic() >= ends_at:
                return
            self._visit(name, stage, None, ends_at)

    def measure(self) -> None:
        """Measure all systems.  Each turn begins with another one."""
        ends_at = self._began_at + 60 * self._options.minutes
        visits = []
        for turn in range(self._options.runs):
            first = turn % len(self._names)
            names = self._names[first:] + self._names[:first]
            visits += [(*visit, turn) for visit in self._visits(names, self._loads)]
        # Repetitions of the slow last stage come at the end: if time runs out, the comparison is
        # whole.
        visits.sort(key=lambda visit: visit[2] > 0 and visit[1][0] in STAGES[-1])
        for name, stage, turn in visits:
            self._visit(name, stage, turn, ends_at)

    @staticmethod
    def _visits(names: Sequence[str], loads: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
        for stage, name in itertools.product(STAGES, names):
            if chosen := [each for each in stage if each in loads and name in stage[each].systems]:
                yield name, chosen

    def _visit(self, name: str, loads: Sequence[str], turn: int | None, ends_at: float) -> None:
        """Run the loads of a stage on a system.  turn: None for the warm-up."""
        for load in loads:
            problem = "was left out for lack of time"
            if time.monotonic() < ends_at:
                try:
                    problem = self._run(name, load, turn)
                # The cluster's functions end a program with SystemExit.
                except (Exception, SystemExit) as error:
                    problem = f"failed: {error!r}"
            if problem:
                self._say(turn, name, f"{load} {problem}")
                if turn is not None:
                    self.results.problems.append((name, load, problem))
            # The next load must not inherit a backlog.
            if problem or load == loads[-1]:
                try:
                    self._systems[name].clear()
                except Exception as error:
                    self._say(turn, name, f"cannot delete the topics: {error!r}")

    def _run(self, name: str, load: str, turn: int | None) -> str:
        """Run a load once, and keep its results; return a problem, or nothing."""
        system = self._systems[name]
        topics = system.open(LOADS[load].flags)

        seconds = WARM_UP_LOAD_S if turn is None else self._options.seconds

        def rest() -> None:
            if turn is not None and not self._options.quick:
                pids = list({*topics.pids, *self._kafka_pids})
                if problem := wait_for_rest(self._directory, pids):
                    self._say(turn, name, f"{load} begins although {problem}")
                    self.results.problems.append((name, load, "began before the disk was idle"))

        with memory_samples(topics.pids) as memory:
            topic = topics.topic(LOADS[load].partition_count)
            trial = Trial(system, topics, topic, seconds, self._java, rest)
            found = LOADS[load].measure(trial)
        texts = [f"{key} {number(value)}" for key, value in found.items()]
        self._say(turn, name, f"{load}: {', '.join(texts)}, memory {max(memory):.0f} MiB")
        if turn is not None:
            self.results.add_memory(name, turn, max(memory))
            for key, value in found.items():
                if f"{load} {key}" in ROWS:
                    self.results.add(f"{load} {key}", name, value)
        behind = f"was over {DRAIN_S:g} s behind, and counts with what it had done by then"
        return behind if trial.is_behind else ""

    def _say(self, turn: int | None, name: str, text: str) -> None:
        when = "warm-up" if turn is None else f"turn {turn + 1}"
        elapsed_s = time.monotonic() - self._began_at
        print(f"{elapsed_s:6.1f} s  {when:7}  {name:11}  {text}", file=sys.stderr, flush=True)


def chosen_loads(options: argparse.Namespace) -> list[str]:
    """Return the loads that are wanted and can run here."""
    loads = list(options.only or (LOADS if options.full or options.quick else MAIN_LOADS))
    has_java = shutil.which("javac") and any(TOOLS.glob("kafka-clients-*.jar"))
    if not has_java and JAVA_LOADS.keys() & loads:
        remedy = "install a JDK and Maven, and run `make kafka-tools`"
        print(f"The Java client is not installed: {remedy}", file=sys.stderr)
        return [each for each in loads if each not in JAVA_LOADS]
    return loads


def chosen_systems(options: argparse.Namespace) -> list[str]:
    """Return the systems that are wanted and can run here."""
    wanted = set(options.systems) - (set() if options.release else {RELEASE})
    if wanted & {KAFKA, KAFKA_SYNCED} and (remedy := missing_peers().get("Kafka")):
        print(f"Kafka is not installed: {remedy}", file=sys.stderr)
        wanted -= {KAFKA, KAFKA_SYNCED}
    if not wanted:
        raise SystemExit("no system is left to measure: see --systems and --release")
    return [name for name in SYSTEMS if name in wanted]


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = parser_of(__doc__, LOADS, can_write=True)
    parser.set_defaults(runs=3)
    add = parser.add_argument
    add("--release", metavar="COMMIT", help="also measure distlog at this commit")
    add("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="measure only these")
    add("--seconds", type=float, default=12.0, help="how long each load writes")
    add("--warm-up", type=float, default=75.0, metavar="SECONDS", help="Kafka's warm-up")
    add("--minutes", type=float, default=180.0, help="begin no load after this time")
    options = parser.parse_args(arguments)
    if options.quick:
        options.runs = 1
        options.seconds = QUICK_S
        options.warm_up = 0
    return options


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, print the tables, and end with an error if a load has no result."""
    options = parse(arguments)
    other_load = OtherLoad(is_quick=options.quick)
    with (
        tempfile.TemporaryDirectory(prefix="distlog-bench-", dir=options.directory) as directory,
        Comparison(options, Path(directory)) as comparison,
    ):
        comparison.start()
        results = comparison.results
        try:
            comparison.warm_up()
            comparison.measure()
        finally:
            method = (
                f"{method_of(options.runs, other_load)} Each load writes for "
                f"{options.seconds:g} s, and reads for {number(options.seconds * READ_SHARE)} s. "
                "Parentheses give the range of the runs."
            )
            print(f"{method}\n\n{results.comparison()}", flush=True)
        if options.write and DISTLOG in options.systems and not (options.only or options.quick):
            results.write(method)
    if any(problem.startswith("failed") for _, _, problem in results.problems):
        raise SystemExit("some loads have failed")


if __name__ == "__main__":
    # Stop the nodes and print the results, as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()

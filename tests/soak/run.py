"""`make soak`: run the random tests with new seeds on all cores, for a given time.

Each core runs one *turn* after another: a pytest process with one kind of test and a new first seed
(`turn.py`).  The kind that has had the least time goes next.  When the time is over, no further
test begins.  The running tests finish, so that the end of the time cannot hide a hang.
"""

import argparse
import asyncio
import contextlib
import math
import os
import random
import shlex
import signal
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

# The arguments of pytest for each kind.
KINDS = {
    "simulation": "tests/simulation -m seeded",
    "fuzz": "tests/fuzz tests/system/http -m seeded",
    "torture": "tests/replication tests/system -m torture",
    "crash-matrix": "tests/crash -m seeded",
    "linearizable": "tests/linearizable -m seeded",
}
TURN_S = 60.0
# A process hangs if it outlasts its turn by this time.  Usually pytest's timeout comes first.
HANG_S = 300.0
# The time that an interrupted pytest gets to stop its nodes.
CLEAN_UP_S = 15.0
# CI and the long targets use lower seeds.
SEEDS = range(1_000_000, 2_000_000_000)


@dataclass
class Kind:
    """One kind of test, and its results so far."""

    name: str
    arguments: list[str]
    # A running turn counts with its planned time.
    spent_s: float = 0.0
    passed_count: int = 0
    # For each failure: the command that repeats it, with a comment.
    failures: list[str] = field(default_factory=list)


async def soak(kinds: list[Kind], duration_s: float, core_count: int, logs: Path) -> None:
    """Share the time between the kinds.  `logs` keeps the output of the turns that fail."""
    end = time.monotonic() + duration_s
    # In a short run, short turns let every kind begin.
    turn_s = min(TURN_S, duration_s / len(kinds))

    async def use_core() -> None:
        while (left_s := end - time.monotonic()) > 0:
            kind = min(kinds, key=lambda each: each.spent_s)
            await take_turn(kind, min(turn_s, left_s), logs)

    async with asyncio.TaskGroup() as group:
        for _ in range(core_count):
            group.create_task(use_core())


async def take_turn(kind: Kind, turn_s: float, logs: Path) -> None:
    seed = random.choice(SEEDS)
    log = logs / f"{kind.name}-{seed}.log"
    events = log.with_suffix(".events")
    events.touch()
    command = [sys.executable, "-m", "pytest", *kind.arguments, f"--first-seed={seed}"]
    plugin = ["-p", "tests.soak.turn", f"--turn-s={turn_s}", f"--events={events}"]
    print(f"{kind.name}: seeds from {seed}", flush=True)
    kind.spent_s += turn_s
    planned_end = time.monotonic() + turn_s
    problem = ""
    try:
        problem = await run_process([*command, *plugin], log, turn_s + HANG_S)
    finally:
        kind.spent_s += time.monotonic() - planned_end
        passed_count, failed, unfinished = read_events(events)
        failures = [f"{each}  # see {log}" for each in failed]
        if problem and (unfinished or not failed):
            failures.append(f"{unfinished or shlex.join(command)}  # {problem}; see {log}")
        for failure in failures:
            print(f"FAILED {failure}", flush=True)
        kind.passed_count += passed_count
        kind.failures += failures
        events.unlink()
        if not failures:
            log.unlink()


async def run_process(command: list[str], log: Path, timeout_s: float) -> str:
    """Return how a command failed, or "".  No process of its group stays behind."""
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *command, stdout=output, stderr=output, start_new_session=True
        )
    try:
        status = await asyncio.wait_for(process.wait(), timeout_s)
        return f"exit status {status}" if status else ""
    except TimeoutError:
        return "hangs"
    finally:
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            process.send_signal(signal.SIGINT)
            await asyncio.wait_for(process.wait(), CLEAN_UP_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


def read_events(path: Path) -> tuple[int, list[str], str]:
    """Return the number of passed tests, the failed tests, and the unfinished test or ""."""
    outcomes = {}
    for line in path.read_text("utf-8").splitlines():
        outcome, _, command = line.partition(" ")
        outcomes[command] = outcome
    failed = [command for command, outcome in outcomes.items() if outcome == "failed"]
    unfinished = (command for command, outcome in outcomes.items() if outcome == "began")
    return list(outcomes.values()).count("passed"), failed, next(unfinished, "")


def report(kinds: list[Kind]) -> int:
    """Print the results, and return the exit status."""
    print(f"\n{'kind':<14}{'core minutes':>12}{'tests passed':>14}{'failed':>8}")
    for kind in kinds:
        minutes = kind.spent_s / 60
        print(f"{kind.name:<14}{minutes:>12.1f}{kind.passed_count:>14,}{len(kind.failures):>8}")
    failures = [failure for kind in kinds for failure in kind.failures]
    if failures:
        print("\nTo repeat each failure:", *failures, sep="\n")
    return 1 if failures else 0


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="make soak", usage="make soak MINUTES=30 ONLY=KIND,KIND")
    parser.add_argument("--minutes", type=float, required=True)
    parser.add_argument("--only", default="")
    options = parser.parse_args(arguments)
    names = options.only.replace(",", " ").split() or list(KINDS)
    if not set(names) <= set(KINDS):
        parser.error(f"ONLY={options.only}: choose from {', '.join(KINDS)}")
    if not 0 < options.minutes < math.inf:
        parser.error("MINUTES must be a number above 0")
    kinds = [Kind(name, KINDS[name].split()) for name in KINDS if name in names]
    logs = Path("build", "soak")
    logs.mkdir(parents=True, exist_ok=True)
    try:
        asyncio.run(soak(kinds, 60 * options.minutes, len(os.sched_getaffinity(0)), logs))
    except KeyboardInterrupt:
        return report(kinds) or 128 + signal.SIGINT
    return report(kinds)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Runs the named programs with whichever `distlog` Python finds, and writes their outcomes.

    python -m tests.compat.programs.supervisor DIRECTORY NAME...

All programs share one node, and all workers one outage.
"""

import asyncio
import inspect
import json
import logging
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

from distlog import Client, SyncClient, testing
from distlog.errors import DistlogError
from tests.compat.programs import bystanders, outages, parking, processes, refusals
from tests.compat.programs.surroundings import (
    FAILING,
    INPUTS,
    WAIT_MAX_S,
    Fault,
    Outage,
    Program,
    Run,
)

PROGRAMS = {
    f"{module.__name__.rpartition('.')[2]}.{name}": value
    for module in (refusals, parking, bystanders, outages, processes)
    for name, value in vars(module).items()
    if isinstance(value, Program)
}
START_COUNT_MAX = 3
# How many workers with refusals run at a time.
WORKER_COUNT = 8


class Warnings(logging.Handler):
    def __init__(self):
        super().__init__(logging.WARNING)
        self._lines = []

    def emit(self, record):
        self._lines.append(record.getMessage())

    def has(self, *words):
        return any(all(word in line for word in words) for line in self._lines)


def start_once(run):
    function = PROGRAMS[run.name].function

    async def main():
        async with Client(run.address) as run.log:
            run.out = await run.producer()
            run.bad = await run.doomed(stop_on_failure=False)
            await function(run)
            run.is_done = True

    if inspect.iscoroutinefunction(function):
        asyncio.run(main())
        return
    with SyncClient(run.address) as run.log:
        run.out = run.producer()
        run.bad = run.doomed(stop_on_failure=False)
        function(run)
        run.is_done = True


def supervise(run):
    while not run.is_done and run.start_count < START_COUNT_MAX:
        run.start_count += 1
        with suppress(DistlogError, ExceptionGroup):
            start_once(run)
        if run.fault is Fault.OUTAGE:
            run.wait_for_node()


def until(is_done):
    end = time.monotonic() + WAIT_MAX_S / 2
    while not is_done() and time.monotonic() < end:
        time.sleep(0.05)


def run_outage(node, runs, outage, warnings):
    """Stop the node when all workers are at input 5, and start it when all have noticed."""

    def has_noticed(run):
        has_stopped = run.out is not None and run.out.failure is not None
        return run.waits_for_node or has_stopped or warnings.has(run.target, "have failed")

    until(lambda: all(run.has_met_fault for run in runs))
    node.kill(*node.names)
    outage.has_begun.set()
    until(lambda: all(map(has_noticed, runs)))
    node.restart(*node.names)
    outage.is_over.set()


def outcome_of(run, call, log):
    if not call.done():
        return "hangs"
    if call.exception() is not None:
        return f"raises {call.exception()!r}"
    if not run.has_met_fault:
        return "meets no fault"
    if run.name.startswith("bystanders."):
        if run.start_count > 1:
            return "ends"
        return "repeats" if run.seen.total() > len(INPUTS) else "untouched"
    if not run.is_done:
        return "stops"
    written = {record.value for record in log.consume(run.target, end="latest")}
    if written.union(run.parked) != set(INPUTS):
        return "LOST"
    if not run.parked:
        is_stated = "kept in one start" in PROGRAMS[run.name].outcomes
        return "kept in one start" if is_stated and run.start_count == 1 else "kept"
    if run.start_count > 1:
        return "stops"
    if run.parked.count(FAILING) != 1:
        return "parks twice"
    return "goes on"


def run_workers(node, names):
    warnings = Warnings()
    logging.root.addHandler(warnings)
    outage = Outage()
    runs = [Run(name, node.address, PROGRAMS[name].fault, outage) for name in names]
    with SyncClient(node.address) as log:
        for run in runs:
            log.create_topic(run.source)
            log.create_topic(run.target)
            with log.producer(run.source) as producer:
                producer.produce_many(INPUTS)
    # The pools are never shut down, because a worker may hang.
    pool = ThreadPoolExecutor(WORKER_COUNT)
    calls = {run: pool.submit(supervise, run) for run in runs if run.fault is not Fault.OUTAGE}
    wait(calls.values(), WAIT_MAX_S)
    if cut_off := [run for run in runs if run.fault is Fault.OUTAGE]:
        pool = ThreadPoolExecutor(len(cut_off))
        calls |= {run: pool.submit(supervise, run) for run in cut_off}
        run_outage(node, cut_off, outage, warnings)
        wait(calls.values(), WAIT_MAX_S)
    with SyncClient(node.address) as log:
        return {run.name: outcome_of(run, call, log) for run, call in calls.items()}


def main(directory, names):
    own = [name for name in names if PROGRAMS[name].fault is Fault.OWN]
    # Some workers let their threads die.
    threading.excepthook = lambda _: None
    with testing.node() as node:
        outcomes = {name: PROGRAMS[name].function(node, directory) for name in own}
        outcomes |= run_workers(node, [name for name in names if name not in own])
    (directory / "outcomes.json").write_text(json.dumps(outcomes))
    os._exit(0)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])

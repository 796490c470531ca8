"""The tables of exits in docs/reference/groups.md, and workers that take each exit.

A worker copies records from one topic to another, and exits while it works on the record "b".
For exits that end the process:

    python -m tests.unit.client.groups.exits KIND ADDRESS_OR_DIRECTORY TOPIC EXIT
"""

import asyncio
import contextlib
import signal
import sys
from collections.abc import AsyncGenerator, Generator
from pathlib import Path
from typing import Any

import distlog
from tests.support.paths import ROOT

PAGE = ROOT / "docs/reference/groups.md"
END = "the end of the records"
STOP = "`stop()`"
BREAK = "`break`"
RETURN = "`return`"
GENERATOR = "the generator around the block is closed"
CLOSED = "the client is closed"
INTERRUPT = "Ctrl-C, or a cancelled task"
KILLED = "SIGTERM without a handler, or SIGKILL"
UNCLOSED = {
    "the program ends with an open `SyncClient`": "sync",
    "the program ends with an open `Client`": "async",
}
# So long that only an exit writes and commits.
NEVER_S = 600.0


def table(heading: str, page: Path = PAGE) -> list[list[str]]:
    """Return a row for each exit of the table whose first column has this heading."""
    text = page.read_text().partition(f"\n| {heading} |")[2].partition("\n\n")[0]
    rows = [line.strip("| ").split(" | ") for line in text.splitlines()[2:]]
    assert rows, f"{page} has no table {heading!r}"
    return [[way, *cells] for ways, *cells in rows for way in ways.split("; ")]


def opened(kind: str, place: str) -> Any:
    """Return a client for an address, or the log in a directory."""
    if place.startswith("/"):
        return distlog.open(place, durability="os")
    return distlog.Client(place) if kind == "async" else distlog.SyncClient(place)


def consumer(log: Any, topic: str, auto_commit: bool = True) -> Any:
    return log.consume(
        topic, group=topic, end="latest", auto_commit=auto_commit, commit_interval_s=NEVER_S
    )


def raise_for(way: str) -> None:
    """Take an exit that is the same with and without `async`."""
    if way == "an exception":
        raise LookupError
    if way == "`sys.exit`, with any code":
        sys.exit(0)
    signal.raise_signal({INTERRUPT: signal.SIGINT, KILLED: signal.SIGTERM}[way])


def work(place: str, topic: str, way: str, auto_commit: bool) -> Generator[None]:
    with (
        opened("sync", place) as log,
        log.producer(f"{topic}-copy", linger_s=NEVER_S) as producer,
        consumer(log, topic, auto_commit) as records,
    ):
        for record in records:
            producer.produce(record.value)
            if record.value != b"b" or way == END:
                continue
            if way == BREAK:
                break
            if way == RETURN:
                return
            if way == GENERATOR:
                yield
            elif way == STOP:
                records.stop()
            elif way == CLOSED:
                log.close()
            else:
                raise_for(way)


async def work_async(place: str, topic: str, way: str, auto_commit: bool) -> AsyncGenerator[None]:
    async with (
        opened("async", place) as log,
        await log.producer(f"{topic}-copy", linger_s=NEVER_S) as producer,
        consumer(log, topic, auto_commit) as records,
    ):
        async for record in records:
            await producer.produce(record.value)
            if record.value != b"b" or way == END:
                continue
            if way == BREAK:
                break
            if way == RETURN:
                return
            if way == GENERATOR:
                yield
            elif way == STOP:
                records.stop()
            elif way == CLOSED:
                await log.close()
            else:
                raise_for(way)
                # Ctrl-C cancels the task where it waits.
                await asyncio.sleep(0)


def run_worker(kind: str, place: str, topic: str, way: str, auto_commit: bool = True) -> None:
    async def run_async() -> None:
        async with contextlib.aclosing(work_async(place, topic, way, auto_commit)) as worker:
            await anext(worker, None)

    if kind == "async":
        asyncio.run(run_async())
    else:
        with contextlib.closing(work(place, topic, way, auto_commit)) as worker:
            next(worker, None)


def leave_open(kind: str, place: str, topic: str) -> object:
    """Work without `with`, and return what is still open."""

    async def run_async() -> object:
        log = opened(kind, place)
        producer = await log.producer(f"{topic}-copy", linger_s=NEVER_S)
        records = consumer(log, topic)
        for _ in "ab":
            await producer.produce((await anext(records)).value)
        return records, producer

    if kind == "async":
        return asyncio.run(run_async())
    log = opened(kind, place)
    producer = log.producer(f"{topic}-copy", linger_s=NEVER_S)
    records = consumer(log, topic)
    for _ in "ab":
        producer.produce(next(records).value)
    return records, producer


if __name__ == "__main__":
    if sys.argv[4] in UNCLOSED:
        still_open = leave_open(*sys.argv[1:4])
    else:
        run_worker(sys.argv[1], sys.argv[2], sys.argv[3], sys.argv[4])

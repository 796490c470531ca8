"""Workers that take each exit of the table in docs/reference/queues.md.

They accept the job "a", and exit while they work on "b".

For exits that end the process:

    python -m tests.unit.client.queues.queue_exits KIND STYLE ADDRESS TOPIC EXIT
"""

import asyncio
import signal
import sys
from typing import Any

from distlog import Job
from tests.support.paths import ROOT
from tests.unit.client.groups.exits import BREAK, CLOSED, INTERRUPT, KILLED, RETURN, opened

PAGE = ROOT / "docs/reference/queues.md"
STOP = "`jobs.stop()`"
EXCEPTION = "an exception"
UNCLOSED = "the program ends with an open client"
EXIT_IN_LOOP = "`sys.exit(0)` in a loop"
EXIT_IN_JOB = "`sys.exit(0)` in a handler of `run`"
EXIT_IN_SIGNAL = "`sys.exit(0)` in a signal handler"
RAISED: dict[str, BaseException] = {
    EXCEPTION: LookupError("bad job"),
    EXIT_IN_LOOP: SystemExit(0),
    EXIT_IN_JOB: SystemExit(0),
    EXIT_IN_SIGNAL: SystemExit(0),
    "`sys.exit` with another code": SystemExit(3),
}
OPTIONS: dict[str, Any] = {"retry_delay_s": 0, "prefetch": 5, "dead_letters": None}


def leave(way: str, jobs: Any) -> None:
    if way == STOP:
        jobs.stop()
    elif way == EXIT_IN_SIGNAL:
        before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
        try:
            signal.raise_signal(signal.SIGUSR1)
        finally:
            signal.signal(signal.SIGUSR1, before)
    elif way in RAISED:
        raise RAISED[way]
    elif way in (INTERRUPT, KILLED):
        signal.raise_signal(signal.SIGINT if way == INTERRUPT else signal.SIGTERM)


def work(style: str, place: str, topic: str, way: str) -> None:
    def handle(job: Job) -> None:
        if job.value == b"b":
            if way == KILLED:
                jobs.flush()
            if way == CLOSED:
                log.close()
            else:
                leave(way, jobs)

    log = opened("sync", place)
    jobs = log.queue(topic, group=topic, **OPTIONS)
    if way == UNCLOSED:
        next(jobs).accept()
        globals()["kept"] = jobs, next(jobs)
        return
    with log, jobs:
        if style == "run":
            jobs.run(handle)
        for job in jobs:
            if job.value == b"b" and way == BREAK:
                break
            if job.value == b"b" and way == RETURN:
                return
            handle(job)
            job.accept()


async def work_async(style: str, place: str, topic: str, way: str) -> None:
    async def handle(job: Job) -> None:
        if job.value == b"b":
            if way == KILLED:
                await jobs.flush()
            if way == CLOSED:
                await log.close()
            else:
                leave(way, jobs)
            if way == INTERRUPT:
                await asyncio.Event().wait()

    if way == UNCLOSED:
        jobs = opened("async", place).queue(topic, group=topic, **OPTIONS)
        (await anext(jobs)).accept()
        globals()["kept"] = jobs, await anext(jobs)
        return
    async with opened("async", place) as log, log.queue(topic, group=topic, **OPTIONS) as jobs:
        if style == "run":
            await jobs.run(handle)
        async for job in jobs:
            if job.value == b"b" and way == BREAK:
                break
            if job.value == b"b" and way == RETURN:
                return
            await handle(job)
            job.accept()


def run_worker(kind: str, *arguments: str) -> None:
    if kind == "sync":
        work(*arguments)
    else:
        asyncio.run(work_async(*arguments))


if __name__ == "__main__":
    run_worker(*sys.argv[1:])

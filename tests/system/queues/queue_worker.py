"""A worker that fails one job in a hundred.

It notes each job that it runs and each confirmed accept, with the time.

    python -m tests.system.queues.queue_worker ADDRESS FILE [UNTIL_EMPTY]
"""

import logging
import os
import sys
import threading
import time
from collections import deque

from distlog import Confirmation, Job, SyncClient

ATTEMPT_COUNT = 6
# One job in fifty takes this time, so that a kill finds the workers busy.
WORK_S = 0.1


def always_fails(number: int) -> bool:
    return number % 100 == 7


def main(address: str, path: str, ends: str = "") -> None:
    notes = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    accepts: deque[tuple[int, Confirmation]] = deque()
    idle = threading.Event()

    def handle(job: Job) -> None:
        number = int(job.value)
        os.write(notes, b"ran %d %f\n" % (number, time.monotonic()))
        if number % 50 == 0:
            idle.wait(WORK_S)
        while accepts and accepts[0][1].is_done:
            accepted, confirmation = accepts.popleft()
            if confirmation.error is None:
                os.write(notes, b"confirmed %d %f\n" % (accepted, time.monotonic()))
        if always_fails(number):
            raise ValueError(f"job {number} is bad")
        accepts.append((number, job.accept()))

    logging.disable(logging.WARNING)
    with (
        SyncClient(address) as log,
        log.queue(
            "jobs",
            group="workers",
            attempts=ATTEMPT_COUNT,
            retry_delay_s=0.02,
            until_empty=bool(ends),
        ) as jobs,
    ):
        jobs.run(handle)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A worker of an ordered queue.  It notes the key and the value of each job that it begins.

python -m tests.system.queues.ordered_worker ADDRESS FILE [UNTIL_EMPTY]
"""

import logging
import os
import sys
import threading

from distlog import SyncClient

WORK_S = 0.005


def main(address, path, ends=""):
    notes = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    idle = threading.Event()

    def handle(job):
        os.write(notes, b"ran %s %s\n" % (job.key, job.value))
        idle.wait(WORK_S)
        if job.offset % 17 == 0 and job.attempt == 1:
            raise ValueError("try again")

    logging.disable(logging.WARNING)
    options = {"ordered": True, "retry_delay_s": 0.02, "until_empty": bool(ends)}
    with SyncClient(address) as log, log.queue("jobs", group="workers", **options) as jobs:
        jobs.run(handle, concurrency=4)


if __name__ == "__main__":
    main(*sys.argv[1:])

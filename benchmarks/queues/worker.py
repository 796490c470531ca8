"""The worker process of `python -m benchmarks.queues`.

It has its own module, because a spawned process does not import a package's `__main__`.
"""

import time
from multiprocessing.connection import Connection

from benchmarks.queues.systems import System

# A worker that has had no job for this long reports.
IDLE_S = 0.25


def work(system: System, name: str, pipe: Connection) -> None:
    """At each True, work until no job comes.

    Report their number, the time of the last confirmation, and how late the timed ones came.
    """
    with system.worker(name) as step:
        while pipe.recv():
            done_count = 0
            done_at = 0.0
            late_s = []
            while (found := step(IDLE_S))[1]:
                done_count = done_count + len(found[1])
                done_at = time.monotonic()
                if float(found[1][0]):
                    late_s += [found[0] - float(each) for each in found[1]]
            pipe.send((done_count, done_at, late_s))

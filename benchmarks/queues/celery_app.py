"""The Celery app of the benchmarks.  As a program, it is a worker: URL NOTES [early]."""

import os
import sys
import time

from celery import Celery

import distlog.celery  # noqa: F401

TASK = "note"
SLOW_TASK = "slow"
SLOW_TASK_S = 0.01
CONCURRENCY = 2
# When the worker acknowledges a task.  Celery's default is early.
EARLY = "early"
LATE = "late"


def app_of(url: str, acks: str = LATE) -> Celery:
    app = Celery(broker=url, set_as_current=False)
    app.conf.task_acks_late = acks == LATE
    app.conf.task_reject_on_worker_lost = acks == LATE
    if url.startswith("amqp"):
        app.conf.task_default_queue_type = "quorum"
        app.conf.broker_transport_options = {"confirm_publish": True}
    return app


def work(url: str, notes_path: str, acks: str = LATE) -> None:
    """Run a worker whose tasks write lines to a file."""
    app = app_of(url, acks)
    notes = os.open(notes_path, os.O_WRONLY | os.O_APPEND)

    @app.task(name=TASK)
    def note(sent_at: float) -> None:
        os.write(notes, b"%f %f\n" % (sent_at, time.monotonic()))

    @app.task(name=SLOW_TASK)
    def slow(name: str) -> None:
        os.write(notes, f"begin {name}\n".encode())
        time.sleep(SLOW_TASK_S)
        os.write(notes, f"end {name}\n".encode())

    flags = f"--concurrency={CONCURRENCY}", "--without-mingle", "--without-gossip"
    app.worker_main(["worker", *flags])


if __name__ == "__main__":
    work(*sys.argv[1:])

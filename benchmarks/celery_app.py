"""The Celery app of benchmarks/celery_brokers.py.  As a program, it is a worker: URL NOTES."""

from __future__ import annotations

import os
import sys
import time

from celery import Celery

import distlog.celery  # noqa: F401

TASK = "note"
CONCURRENCY = 2


def app_of(url: str) -> Celery:
    app = Celery(broker=url, set_as_current=False)
    app.conf.task_acks_late = True
    app.conf.task_reject_on_worker_lost = True
    if url.startswith("amqp"):
        app.conf.task_default_queue_type = "quorum"
        app.conf.broker_transport_options = {"confirm_publish": True}
    return app


def work(url: str, notes_path: str) -> None:
    """Run a worker whose task writes a line with the times of its sending and of its start."""
    app = app_of(url)
    notes = os.open(notes_path, os.O_WRONLY)

    @app.task(name=TASK)
    def note(sent_at: float) -> None:
        os.write(notes, b"%f %f\n" % (sent_at, time.monotonic()))

    flags = f"--concurrency={CONCURRENCY}", "--without-mingle", "--without-gossip"
    app.worker_main(["worker", *flags])


if __name__ == "__main__":
    work(*sys.argv[1:])

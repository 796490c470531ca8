"""The Celery app of the tests' workers.  The variable TEST_CELERY has its settings.

Like a packaged application, it does not import distlog.
"""

import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

from celery import Celery

app = Celery()
app.conf.update(json.loads(os.environ["TEST_CELERY"]))
DIRECTORY = Path(app.conf.test_directory)


@app.task(name="note")
def note(value):
    with (DIRECTORY / "notes").open("a") as notes:
        notes.write(json.dumps([value, time.time()]) + "\n")
    return value


@app.task(name="work")
def work(value, duration_s):
    note(value)
    threading.Event().wait(duration_s)


@app.task(name="note_pid")
def note_pid():
    note(os.getpid())


@app.task(name="add", bind=True)
def add(task, first, second):
    """Succeed at the first retry, so that each run also sends a task."""
    assert not sys.modules["distlog.celery.launcher"].THREADS
    if not task.request.retries:
        raise task.retry(countdown=0.05)
    return first + second


@app.task(name="hold")
def hold(value):
    """Run until the test opens the pipe `gate`."""
    note(value)
    (DIRECTORY / "gate").read_bytes()
    return value


@app.task(name="poll")
def poll(value):
    """Run until the file `go` exists.  Unlike `hold`, this blocks no other greenlet."""
    note(value)
    while not (DIRECTORY / "go").exists():
        threading.Event().wait(0.05)


@app.task(name="hold_and_retry", bind=True)
def hold_and_retry(task):
    if not task.request.retries:
        hold("first run")
        raise task.retry(countdown=0.5)
    return note("retry")


@app.task(name="crash")
def crash(value):
    """Kill the process, until the file `go` exists."""
    if not (DIRECTORY / "go").exists():
        os.kill(os.getpid(), signal.SIGKILL)
    return note(value)


def site():
    """Return a WSGI application.  With --preload, gunicorn then forks with an open connection."""
    note.delay("loaded")

    def answer(_environment, start_response):
        note.apply_async([os.getpid()], retry=False)
        start_response("200 OK", [])
        return [b"sent"]

    return answer

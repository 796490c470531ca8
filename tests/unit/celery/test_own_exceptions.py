"""An exception from a signal handler reaches a sender, even if a socket could have raised it."""

import threading

import pytest
from celery import Celery

from distlog.celery.launcher import THREADS
from tests.support.interruptions import passing_through


@pytest.mark.parametrize("kind", [TimeoutError, ConnectionResetError])
@pytest.mark.parametrize("function", ["send", "recv"])
def test_send_raises_it_and_the_next_one_works(kind, function, distlog_broker_url):
    with Celery(broker=distlog_broker_url, set_as_current=False) as app:
        app.send_task("first")
        with passing_through(kind("timed out"), function, below="basic_publish"):
            app.send_task("interrupted")
        app.send_task("last")
        with app.connection() as connection, connection.SimpleQueue("celery") as inbox:
            sent = {"first", "last"} if function == "send" else {"first", "interrupted", "last"}
            assert {inbox.get(timeout=20).headers["task"] for _ in sent} == sent


def test_it_does_not_wait_for_the_interrupted_send(distlog_broker_url):
    is_released = threading.Event()
    with Celery(broker=distlog_broker_url, set_as_current=False) as app:
        app.send_task("first")
        # The bridge now answers nothing, as if its node were frozen.
        waits = []
        for bridge in THREADS.values():
            bridge._thread.call_soon(lambda: waits.append(is_released.wait(20)))
        try:
            with passing_through(TimeoutError(), "recv", below="basic_publish"):
                app.send_task("interrupted")
            assert not waits
        finally:
            is_released.set()

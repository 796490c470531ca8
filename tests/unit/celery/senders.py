"""The programs that test_senders.py runs.

python -m tests.unit.celery.senders PROGRAM BROKER_URL
"""

import atexit
import gc
import multiprocessing
import sys
import threading

from celery import Celery

import distlog.celery  # noqa: F401

app = Celery()


def send():
    app.send_task("task")


def acknowledge_without_closing():
    for _ in range(3):
        send()
    app.inbox = app.connection().SimpleQueue("celery")
    for message in [app.inbox.get(timeout=30) for _ in range(3)]:
        message.ack()


def acknowledge_in_child():
    multiprocessing.get_context("fork").Process(target=acknowledge_without_closing).start()


def send_from_finalizer():
    """The garbage collector runs finalizers in any thread, also in that of the bridge."""

    def finalize(*_):
        if threading.current_thread().name == "distlog client":
            gc.callbacks.remove(finalize)
            gc.set_threshold(*thresholds)
            send()

    connection = app.connection()
    send()
    thresholds = gc.get_threshold()
    gc.callbacks.append(finalize)
    gc.set_threshold(1)
    connection.connect()


def send_at_exit():
    """A function of `atexit` sends while the process can start no thread."""
    atexit.register(send)
    threading.stack_size(1 << 60)


def acknowledge_at_exit():
    """The hook is older than the first connection."""
    atexit.register(lambda: app.message.ack())
    send()
    app.inbox = app.connection().SimpleQueue("celery")
    app.message = app.inbox.get(timeout=30)


def send_in_traces():
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    for name in "first", "second":
        with provider.get_tracer("web").start_as_current_span(name):
            send()
    spans = exporter.get_finished_spans()
    assert len(spans) == 2, [(each.name, each.context.trace_id) for each in spans]


if __name__ == "__main__":
    app.conf.broker_url = sys.argv[2]
    globals()[sys.argv[1]]()

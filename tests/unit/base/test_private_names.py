"""The private names of Python and of libraries that distlog uses.

Most uses have a fallback, or override a method, so nothing else fails when a name disappears.
The names of Celery's pool are in tests/unit/celery/test_children.py, those of django-celery-beat in
tests/applications, and `check_library` pins those of pysyncobj.
"""

import asyncio
import contextvars
import inspect
import queue
import re
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial, reduce

import billiard.process
import grpc.aio
import pytest
from celery.apps import worker
from h2.connection import H2Connection

from distlog.client.queues import job_threads
from distlog.server.grpc.transport import core


def test_queue_in_pure_python():
    """base/runtime.py needs it under gevent and eventlet."""
    jobs = queue._PySimpleQueue()
    jobs.put("job")
    assert jobs.get() == "job"


def test_wake_up_of_an_event_loop():
    """client/process/loop_thread.py replaces the method, and writes to the socket."""
    wake_ups = []
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        assert isinstance(loop._csock, socket.socket)
        loop._write_to_self = partial(wake_ups.append, "woken")
        loop.call_soon_threadsafe(int)
        del loop._write_to_self
    assert wake_ups == ["woken"]


def test_frames_and_size_of_a_thread_pool():
    job = object()
    context = contextvars.copy_context()
    context.run(job_threads.CURRENT_JOB.set, job)
    with ThreadPoolExecutor(1) as pool:

        def look():
            calls = job_threads.calls_of(job)
            return [call.pool for call in calls], job_threads.fill_a_pool(calls)

        assert pool.submit(partial(context.run, look)).result() == ([pool], True)


def test_shutdown_flag_of_threading():
    """client/process/interruptions.py tells an ending script from a prompt by it."""
    assert threading._SHUTTING_DOWN is False


async def test_cython_call_of_a_grpc_stream():
    """client/transport/streams.py writes to it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        async with grpc.aio.insecure_channel(address) as channel:
            call = channel.stream_stream("/log.v1.Log/ProduceBatch")()
            assert callable(call._cython_call.send_serialized_message)


def test_core_of_grpc():
    """Only a node with TLS uses some of these names."""
    paths = re.findall(r"\bcygrpc\.([\w.]+)", inspect.getsource(core))
    assert "auth_context" in paths
    for path in paths:
        assert reduce(getattr, path.split("."), core.cygrpc) is not None
    credentials = grpc.ssl_server_credentials([(b"key", b"certificate")])
    assert isinstance(credentials._credentials, core.cygrpc.ServerCredentials)


def test_goaway_handler_of_h2():
    """client/transport/h2_connection.py overrides it."""
    handlers = H2Connection()._frame_dispatch_table.values()
    assert "_receive_goaway_frame" in [handler.__name__ for handler in handlers]


def test_process_of_billiard():
    """client/process/child_exit.py recognizes a child of Celery's pool by these."""
    assert billiard.process._current_process is billiard.process.current_process()
    assert billiard.process._current_process._parent_pid is None
    assert billiard.Process(target=print)._target is print


def test_restart_of_a_celery_worker():
    """celery/link.py replaces the function."""
    assert inspect.getsource(worker).count(worker._reload_current_worker.__name__) > 1


def test_modules_that_pytest_rewrites(pytestconfig: pytest.Config):
    """testing_plugin.py takes distlog out of this set."""
    hook = pytestconfig.pluginmanager.rewrite_hook
    hook.mark_rewrite("no_such_module")
    hook._must_rewrite.remove("no_such_module")
    assert "distlog" not in hook._must_rewrite


def test_fixtures_of_a_pytest_item(request: pytest.FixtureRequest, monkeypatch):
    """testing_plugin.py finds the overrides of `distlog_settings` there."""
    assert request.node._fixtureinfo.name2fixturedefs["monkeypatch"]

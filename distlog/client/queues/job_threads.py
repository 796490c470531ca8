"""Finds the threads in which `asyncio.to_thread` runs the calls of a job.

Cancelling a handler does not end such a call, and asyncio keeps no record of it.  So this module
looks at the stacks of the threads: each call has a copy of its handler's context variables.  If a
later Python changes the private parts of `ThreadPoolExecutor`, the search finds nothing.
"""

import concurrent.futures
import contextvars
import gc
import sys
from collections import Counter
from collections.abc import Iterable
from functools import partial
from types import BuiltinMethodType, FrameType, FunctionType
from typing import Any, NamedTuple

from distlog.client.consuming.job import Job

# Set in the context of a handler.  The tasks and calls that the handler starts inherit it.
CURRENT_JOB: contextvars.ContextVar[Job] = contextvars.ContextVar("distlog_job")
# How many libraries may have wrapped a function on its way into a pool.
WRAPPER_COUNT_MAX = 4


class ThreadCall(NamedTuple):
    """A call that has begun in a thread of a pool."""

    future: concurrent.futures.Future[Any]
    pool: concurrent.futures.ThreadPoolExecutor

    def blocks_exit(self) -> bool:
        """Tell whether the call still runs, although its pool or Python is shutting down."""
        try:
            self.pool.submit(int).cancel()
        except RuntimeError:
            return not self.future.done()
        return False


def calls_of(job: Job) -> list[ThreadCall]:
    """Return the running calls that the handler of a job, or one of its tasks, has started."""
    frames = map(_pool_loop_of, sys._current_frames().values())
    return [call for frame in frames if frame and (call := _call_in(frame, job))]


def fill_a_pool(calls: Iterable[ThreadCall]) -> bool:
    """Tell whether these calls occupy all threads of a pool."""
    counts = Counter(each.pool for each in calls if not each.future.done())
    return any(count == getattr(pool, "_max_workers", None) for pool, count in counts.items())


def _pool_loop_of(frame: FrameType | None) -> FrameType | None:
    """Return the frame of the pool's loop that has called a frame; None in other threads."""
    # Each failed job runs this for all threads.  `traceback.walk_stack` takes twice as long.
    while frame is not None:
        if (
            frame.f_code.co_name == "_worker"
            and frame.f_globals.get("__name__") == "concurrent.futures.thread"
        ):
            return frame
        frame = frame.f_back
    return None


def _call_in(frame: FrameType, job: Job) -> ThreadCall | None:
    """Return the call that the loop of a pool's thread runs, if the call belongs to the job."""
    try:
        item = frame.f_locals["work_item"]
        pool = frame.f_locals["executor_reference"]()
        future = item.future
        # The task is the function together with its arguments.
        function = item.task[0]
    except KeyError, AttributeError:
        # The thread is idle.
        return None
    if pool is None or future.done() or not _runs_for(job, function, WRAPPER_COUNT_MAX):
        return None
    return ThreadCall(future, pool)


def _runs_for(job: Job, function: object, wrapper_count_max: int) -> bool:
    """Tell whether a submitted function runs in the context of a job.

    `to_thread` submits `partial(context.run, ...)`, which Sentry and OpenTelemetry each wrap in a
    closure.  A closure may also hold lazy objects of the program, which `isinstance` would load.
    """
    if type(function) is FunctionType and wrapper_count_max:
        # Unlike `cell_contents`, this skips empty cells.
        enclosed = gc.get_referents(*(function.__closure__ or ()))
        return any(_runs_for(job, value, wrapper_count_max - 1) for value in enclosed)
    run = function.func if type(function) is partial else function
    context = run.__self__ if type(run) is BuiltinMethodType else None
    return type(context) is contextvars.Context and context.get(CURRENT_JOB) is job


def has_orphans(job: Job) -> bool:
    return not all(call.done() for call in job.orphans)

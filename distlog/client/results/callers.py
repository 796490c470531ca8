"""Finds the thread or task that calls the client, and the tasks that wait for a future.

asyncio has no public way to ask who waits, so this module reads the callbacks of futures.  If a
later Python changes them, the search finds fewer tasks.

Each call that a `ThreadPoolExecutor` runs counts as a task, because one thread of a pool works for
many inputs.  That has no public interface either, so this module searches the thread's stack.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Collection, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeAlias

Caller: TypeAlias = "asyncio.Task[Any] | Future[Any] | threading.Thread"

# In the callbacks of `gather` and `shield`, this variable is the future that gets the outcome.
OUTER = "outer"
# In the callback of `asyncio.wait`, this variable is a future that only wakes the task.
WAITER = "waiter"


def current_caller() -> Caller:
    """Return the running task, the future of a pool's running call, or else the thread."""
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    if task is not None:
        return task
    thread = threading.current_thread()
    if _is_of_pool(thread):
        return _future_of_pool_call() or thread
    return thread


class CallerCache(threading.local):
    """Remembers `current_caller` for each thread, while no event loop runs in it."""

    caller: Caller | None = None

    def find(self) -> Caller:
        """Return `current_caller`, and set `caller` for as long as that stays the same."""
        caller = current_caller()
        if isinstance(caller, Future) and caller is not self.caller:
            self.caller = caller
            # The pool's thread runs this callback before its next call.
            caller.add_done_callback(self._forget)
        elif isinstance(caller, threading.Thread) and not _is_of_pool(caller):
            self.caller = caller
        return caller

    def _forget(self, _call: Future[Any]) -> None:
        self.caller = None


def _is_of_pool(thread: threading.Thread) -> bool:
    target = getattr(thread, "_target", None)
    return getattr(target, "__module__", None) == "concurrent.futures.thread"


def _future_of_pool_call() -> Future[Any] | None:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_qualname != "_WorkItem.run":
        frame = frame.f_back
    if frame is None:
        return None
    variables = frame.f_locals
    future = getattr(variables.get("self"), "future", None)
    if isinstance(variables, dict):
        # Before Python 3.13 this is a copy, which would form a cycle with the call's exception.
        variables.clear()
    return future


def is_thread(caller: Caller | None) -> bool:
    return isinstance(caller, threading.Thread)


def is_running(caller: Caller) -> bool:
    if isinstance(caller, threading.Thread):
        # `is_alive` may raise for a thread that Python has not started.
        return caller in threading.enumerate()
    return not caller.done()


def with_waiting_tasks(caller: Caller) -> list[Caller]:
    """Return a caller, and all tasks that wait for its end, also through other tasks."""
    found = [caller]
    for each in found:
        if not isinstance(each, threading.Thread | Future):
            waiting = {*tasks_awaiting(each, (OUTER, WAITER)), *_tasks_leaving_group_of(each)}
            found += waiting.difference(found)
    return found


def _tasks_leaving_group_of(task: asyncio.Task[Any]) -> Iterator[asyncio.Task[Any]]:
    """Yield the task that waits for this one at the end of the block of a `TaskGroup`."""
    for callback, _ in getattr(task, "_callbacks", None) or ():
        group = getattr(callback, "__self__", None)
        if isinstance(group, asyncio.TaskGroup):
            completed = getattr(group, "_on_completed_fut", None)
            if completed is not None:
                yield from tasks_awaiting(completed)


def tasks_awaiting(
    future: asyncio.Future[Any], variables: Collection[str] = (OUTER,)
) -> Iterator[asyncio.Task[Any]]:
    """Yield the tasks that await a future, directly or by `gather`, `shield` or `wait_for`."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, asyncio.Task):
            yield owner
        elif isinstance(callback, partial) and _is_of_asyncio(callback.func):
            # Before Python 3.12, `wait_for` waits for a future of its own.
            for waiter in filter(asyncio.isfuture, callback.args):
                yield from tasks_awaiting(waiter, variables)
        else:
            for name, cell in cells_of(callback).items():
                if name in variables:
                    yield from tasks_awaiting(cell.cell_contents, variables)


def cells_of(callback: Any) -> dict[str, Any]:
    """Return the closure of one of asyncio's own callbacks by name; nothing for other callbacks."""
    if not (_is_of_asyncio(callback) and getattr(callback, "__closure__", None)):
        return {}
    return dict(zip(callback.__code__.co_freevars, callback.__closure__, strict=True))


def _is_of_asyncio(function: object) -> bool:
    return getattr(function, "__module__", None) == "asyncio.tasks"

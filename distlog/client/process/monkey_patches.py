"""Detects libraries that replace threads or clocks, so that the client adapts or refuses at once.

gevent and eventlet turn threads into greenlets.
gRPC's poller then blocks the only real thread for ever.
freezegun and time-machine change the time, but gRPC's C code keeps the real time.
freezegun also stops the timers of asyncio.

This module imports none of these libraries: a library that is not loaded has patched nothing.
"""

import asyncio
import sys
import time
from types import BuiltinFunctionType
from typing import Any

from distlog.errors import InvalidRequest

# For each library: its module, and the function that tells whether it has patched a module of
# Python.
GREEN_LIBRARIES = {
    "gevent": ("gevent.monkey", "is_module_patched"),
    "eventlet": ("eventlet.patcher", "is_monkey_patched"),
}


def patcher_of(*modules: str) -> str:
    """Return "gevent" or "eventlet" if it has patched one of these modules; otherwise ""."""
    for library, (module, function) in GREEN_LIBRARIES.items():
        is_patched = getattr(sys.modules.get(module), function, None)
        if is_patched is not None and any(map(is_patched, modules)):
            return library
    return ""


def green_threads() -> str:
    """Return the library that has turned threads into greenlets; otherwise ""."""
    return patcher_of("threading", "thread")


def check_threads() -> None:
    """Raise InvalidRequest if gRPC cannot start a real thread."""
    if library := green_threads():
        problem = (
            f"{library} has replaced the threads of this process, and gRPC needs real ones: use a "
            "Kafka client such as kafka-python, or run with real threads (gunicorn -k gthread, or "
            "patch with thread=False)"
        )
        raise InvalidRequest("client", problem)


def check_timers(loop: asyncio.AbstractEventLoop) -> None:
    """Raise InvalidRequest if the event loop's clock is frozen, so that no timeout would end."""
    if isinstance(time.monotonic, BuiltinFunctionType):
        return
    # Two readings of a running clock differ.  uvloop is the exception: its own clock advances only
    # between two turns.
    if isinstance(loop, asyncio.BaseEventLoop) and loop.time() == loop.time():
        problem = (
            "time.monotonic is frozen, as by freezegun, so the event loop runs no timers: use "
            "freeze_time(..., real_asyncio=True), time-machine, or the client without async"
        )
        raise InvalidRequest("client", problem)


def is_wall_clock_patched() -> bool:
    """Tell whether `time.time` may differ from the time of the machine."""
    return not isinstance(time.time, BuiltinFunctionType) or _time_machine() is not None


def real_wall_s() -> float:
    """Return the time of the machine in seconds since the Unix epoch, whatever `time.time` says."""
    if (escape_hatch := _time_machine()) is not None:
        return float(escape_hatch.time.time())
    return time.clock_gettime(time.CLOCK_REALTIME)


def _time_machine() -> Any:
    """Return time-machine's access to the real clocks while it is active; otherwise None.

    time-machine patches the functions of `time` in place, so saved references to them do not help.
    """
    escape_hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    return escape_hatch if escape_hatch is not None and escape_hatch.is_travelling() else None

"""Ends the background work of a consumer, a worker or a table that the program has dropped."""

from collections.abc import Callable
from weakref import WeakMethod, finalize

Callback = Callable[[], object]


def when_dropped(
    owner: object, method: Callback, schedule: Callable[[Callback], object] | None = None
) -> None:
    """Call a bound method when `owner` is collected, unless the method's object is gone too.

    That object may keep a failure, whose traceback refers to `owner`.  So a strong reference from
    here would keep both for ever.

    Args:
        schedule: Passes the call to the thread in which it must run.
    """
    weak_method = WeakMethod(method)

    def call() -> None:
        living = weak_method()
        if living is None:
            return
        if schedule is None:
            living()
        else:
            schedule(living)

    finalize(owner, call).atexit = False

"""Ends a send before a web server would kill the process that waits for it.

kombu repeats a failed send, and each attempt waits for the cluster.  So the attempts of one send
share a deadline.  Workers and beats have none, because Celery drops what they cannot send.
"""

import inspect
import math
import sys
import time
import traceback
from contextvars import ContextVar
from typing import Any

from celery import current_app

from distlog.celery.launcher import WORKERS
from distlog.celery.settings import DEFAULT_RETRY_POLICY

# A link notices the deadline up to a second late, and `delay()` must raise within 20 s.
SEND_TIMEOUT_S = 18.0
# Celery's function that fires `before_task_publish`, and then sends the task.
SENDER = ("celery.app.amqp", "send_task_message")
# Celery's function that calls the receivers of a signal.  Their requests are no part of the send.
DISPATCHER = ("celery.utils.dispatch.signal", "send")

# The deadline of the send in this thread or greenlet, on the monotonic clock.
DEADLINE_S: ContextVar[float] = ContextVar("distlog_send_deadline_s", default=math.inf)


def begin_send(retry_policy: Any = None, **_: Any) -> None:
    """Receive Celery's signal `before_task_publish`."""
    # Celery 5.5 passes only the call's own policy.  `has_default_waits` finds that of the app.
    is_limited = retry_policy in (None, DEFAULT_RETRY_POLICY) and not _is_worker_or_beat()
    DEADLINE_S.set(time.monotonic() + SEND_TIMEOUT_S if is_limited else math.inf)


def end_send(**_: Any) -> None:
    """Receive Celery's signal `after_task_publish`."""
    DEADLINE_S.set(math.inf)


def is_send_overdue() -> bool:
    """Tell whether the caller is part of a send whose deadline has passed."""
    if time.monotonic() <= DEADLINE_S.get():
        return False
    # Celery has no signal for a send that has failed, so its deadline may be left.
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        caller = (frame.f_globals.get("__name__"), frame.f_code.co_name)
        if caller in (SENDER, DISPATCHER):
            return caller == SENDER
    return False


def _is_worker_or_beat() -> bool:
    # A pool's process that was not forked knows no worker, but it knows its task.
    running = current_app.current_worker_task
    is_in_task = running is not None and not running.request.is_eager
    # Only `celery beat` loads this module.  Its signal can come before the transport is imported.
    return bool(WORKERS) or is_in_task or "celery.apps.beat" in sys.modules

"""Keeps a worker from beginning a task that another worker may have got.

A reserved task returns to its queue when its worker loses the lock.  Celery does not expect a task
with early acknowledgement to run twice, so such a task waits while its lock is in doubt.  If the
doubt lasts, the connection ends, and Celery drops its reserved tasks.

Celery forgets to drop those that wait in a pool of threads, and the checks here drop them too.
"""

import contextlib
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from amqp.exceptions import RecoverableConnectionError

from distlog.celery import children
from distlog.celery.channel import Channel


def guard_start(request: Any, sender: Any, **_: Any) -> None:
    """Receive Celery's signal `task_received`.  Its sender is the worker's consumer."""
    message = request.message
    if not isinstance(message.channel, Channel):
        return
    message.channel.reserve(message.delivery_tag, acks_late=bool(request.task.acks_late))
    # A strong reference would keep the task's arguments until a garbage collection.
    reference = weakref.ref(request)
    # Only prefork has the semaphore.  Its children report a task after they have begun it.
    has_children = sender.pool.uses_semaphore
    if has_children:
        request.execute_using_pool = partial(_execute_in_child, reference)
    request.on_accepted = partial(_on_accepted, reference, has_children)


def _execute_in_child(reference: Callable[[], Any], pool: Any, **options: Any) -> Any:
    request = reference()
    message = request.message
    try:
        message.channel.check_start(message.delivery_tag)
    except RecoverableConnectionError:
        # The caller may be handling another task's result.  The event loop gets the same error.
        return None
    job = type(request).execute_using_pool(request, pool, **options)
    if job is not None and pool.flush is not None:
        children.track(pool, job, message)
        _keep_lock(request)
    return job


def _on_accepted(reference: Callable[[], Any], has_begun: bool, *arguments: Any) -> None:
    request = reference()
    message = request.message
    _keep_lock(request)
    if not has_begun:
        message.channel.check_start(message.delivery_tag)
    type(request).on_accepted(request, *arguments)
    if request.acknowledged:
        # Celery leaves this to its event loop, which a solo pool blocks and a thread does not wake.
        with contextlib.suppress(RecoverableConnectionError):
            message.channel.basic_ack(message.delivery_tag)


def _keep_lock(request: Any) -> None:
    """Let a task keep its lock if the connection ends, unless Celery cancels the task then."""
    cancels = request.app.conf.worker_cancel_long_running_tasks_on_connection_loss
    # Celery never settles a task that it has cancelled, so the queue must get that task back.
    if not (cancels and request.task.acks_late):
        request.message.channel.note_start(request.message.delivery_tag)

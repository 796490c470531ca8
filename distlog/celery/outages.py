"""Requeues a task that has failed because it could not send its retry or its next step.

Celery acknowledges or rejects such a task.  An outage of RabbitMQ breaks the connection, so the
task returns all the same.  But the bridge outlives an outage, and would finish the task afterwards.
"""

import logging
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from amqp.exceptions import RecoverableConnectionError
from billiard.einfo import ExceptionWithTraceback
from celery.exceptions import Reject
from kombu.exceptions import OperationalError

from distlog.celery.channel import Channel
from distlog.celery.link import OUTAGE_PREFIX

logger = logging.getLogger("distlog.client.celery")


def watch_request(request: Any, **_: Any) -> None:
    """Receive Celery's signal `task_received`, in the process that acknowledges the task."""
    if request.task.acks_late and isinstance(request.message.channel, Channel):
        # A strong reference would keep the task's arguments until a garbage collection.
        request.on_failure = partial(_on_failure, weakref.ref(request))


def _on_failure(reference: Callable[[], Any], exc_info: Any, *rest: Any, **options: Any) -> Any:
    request = reference()
    error = exc_info.exception
    if isinstance(error, ExceptionWithTraceback):
        error = error.exc
    # `Task.retry` wraps the error of its send.
    cause = error.reason if isinstance(error, Reject) else error
    if _is_outage(cause):
        logger.warning("requeued a task that could not send a message id=%r", request.id)
        if isinstance(error, Reject):
            # Otherwise Celery would store a failure.
            error.requeue = True
        # Celery settles a request only once, so its acknowledgement then has no effect.
        request.reject(requeue=True)
    return type(request).on_failure(request, exc_info, *rest, **options)


def _is_outage(error: object) -> bool:
    # kombu replaces the link's error, and only the text gets from the pool to this process.
    is_from_broker = isinstance(error, OperationalError | RecoverableConnectionError)
    return is_from_broker and str(error).startswith(OUTAGE_PREFIX)

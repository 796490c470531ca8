"""Keeps track of the tasks of a prefork pool when the connection ends.

Celery then *flushes* its pool, and forgets each task that a child has not yet reported as started.
Celery 5.5 even forgets the running tasks.  A child runs such a task all the same, but nobody
acknowledges it, so the task would run again.  Celery has no hook for this, so this file uses the
pool's own fields.
"""

from typing import Any
from weakref import WeakKeyDictionary

from billiard.pool import RUN
from kombu.message import Message


class Flush:
    """Replaces the method `flush` of a pool."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool._pool
        # The message of each of the pool's jobs.
        self.messages: WeakKeyDictionary[Any, Message] = WeakKeyDictionary()

    def __call__(self) -> None:
        """Give back the tasks that wait for a child, and keep all others."""
        pool = self._pool
        if pool._state != RUN:
            return
        for job in list(pool._cache.values()):
            writer = job._writer() if hasattr(job, "_writer") else None
            if writer in pool._active_writers:
                # The event loop has dropped this write, so the child has only a part of its task.
                pool._flush_writer(job._write_to, writer)
        # If a child has ended without reading its task, that task now waits for a child again.
        pool.maintain_pool()
        # The pool keeps the closed descriptor of such a child, and watches it again after the
        # reconnection.  Another file may have that number by then, and reading it blocks for ever.
        for descriptor, child in list(pool._fileno_to_outq.items()):
            if child not in pool._pool:
                del pool._fileno_to_outq[descriptor]
        while pool.outbound_buffer:
            job = pool.outbound_buffer.popleft()
            if job.accepted():
                continue
            job.discard()
            if (message := self.messages.get(job)) is not None:
                message.channel.give_back(message.delivery_tag)


def track(pool: Any, job: Any, message: Message) -> None:
    """Make sure that a pool's job gets an outcome, even if the pool is flushed."""
    if not isinstance(pool.flush, Flush):
        pool.flush = Flush(pool)
    pool.flush.messages[job] = message

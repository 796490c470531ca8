"""Keeps track of the tasks in the children of a prefork pool when the connection ends.

Celery then *flushes* its pool, and forgets each task whose start it has not read yet.  Celery 5.5
even forgets the running ones.  A child runs such a task all the same, but nobody acknowledges it,
so the task would run again.  Celery has no hook for this, so this file uses the pool's own fields.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from kombu.message import Message


class Flush:
    """Replaces the method `flush` of a pool."""

    def __init__(self, pool: Any) -> None:
        self._flush = pool.flush
        self._pool = pool._pool
        # The message of each of the pool's jobs.
        self.messages: WeakKeyDictionary[Any, Message] = WeakKeyDictionary()

    def __call__(self) -> None:
        """Keep the tasks that children have, and give back those that the pool drops."""
        jobs = dict(self._pool._cache)
        self._flush()
        for number, job in jobs.items():
            message = self.messages.get(job)
            if message is None or job.ready():
                continue
            child = job._write_to
            is_in_child = child is not None and child._is_alive()
            if is_in_child:
                # Otherwise the next task would wait in this child's pipe, where nothing stops it.
                self._pool._busy_workers.add(child.inqW_fd)
            if is_in_child or job.accepted():
                self._pool._cache[number] = job
            else:
                message.channel.give_back(message.delivery_tag)


def track(pool: Any, job: Any, message: Message) -> None:
    """Make sure that a pool's job gets an outcome, even if the pool is flushed."""
    if not isinstance(pool.flush, Flush):
        pool.flush = Flush(pool)
    pool.flush.messages[job] = message

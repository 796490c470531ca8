"""Limits of queues that a simulation can reach, and faults that the check of progress must find."""

from distlog.cluster.queues import capacity, folding, schedule
from distlog.cluster.queues.capacity import Capacity
from distlog.cluster.queues.dispatch import Dispatcher
from distlog.cluster.queues.wakeups import Wakeups

DELAYED_COUNT_MAX = 40
RETRY_ROW_COUNT_MAX = 40


def shrink(monkeypatch):
    monkeypatch.setattr(capacity, "DELAYED_COUNT_MAX", DELAYED_COUNT_MAX)
    monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", RETRY_ROW_COUNT_MAX)
    monkeypatch.setattr(folding, "FOLDED_ROW_COUNT_MIN", 4)
    monkeypatch.setattr(folding, "FOLDED_ROW_COUNT_MAX", 20)
    monkeypatch.setattr(folding, "DELAY_MS_MIN", 2000)
    monkeypatch.setattr(schedule, "LOADED_COUNT_MIN", 3)


def stopped_by(count_of):
    """Return a fault: a queue begins no jobs while this count is at the limit of retries."""

    def plant(monkeypatch):
        room = Capacity.room

        def lax(self, queue):
            count = count_of(queue, self._attachment.state.queues)
            return room(self, queue)._replace(may_begin_jobs=count < RETRY_ROW_COUNT_MAX)

        monkeypatch.setattr(Capacity, "room", lax)

    return plant


def without(owner, name):
    return lambda monkeypatch: monkeypatch.setattr(owner, name, lambda *_: None)


# Each fault: how to plant it, and the check that notices.
FAULTS = {
    "delays stop due jobs": (stopped_by(lambda queue, _: queue.usage.delayed_count), "no progress"),
    "retries stop others": (stopped_by(lambda _, all: all.usage.retry_row_count), "no progress"),
    "no timer": (without(Wakeups, "_set_timer"), "no progress"),
    "folds are forgotten": (without(Dispatcher, "reschedule"), "all have run"),
}

"""Runs one seeded story with a scheduler of the original library, and with several of distlog's.

A story has rounds on a grid of five minutes.  In a round, the beats tick at its start and 61 s
later.  An edit may follow after 120 s, with a tick, and the last tick is after 150 s.  Each
interval is three minutes longer than some rounds.  So a run that is taken over from a dead beat
stays in its round, and moves no later run to another round.
"""

import contextlib
from collections import Counter
from datetime import datetime, timedelta
from random import Random

from celery.signals import after_task_publish, before_task_publish

ROUND = timedelta(minutes=5)
INTERVALS_S = [180, 480, 1380, 5580]
# An ordinary day, and the evenings before summer time begins and ends in Berlin.
DAYS = ["2026-01-14T21:00Z", "2026-03-28T23:00Z", "2026-10-24T23:00Z"]
ROUND_COUNT = 30


class Killed(BaseException):
    """Ends a beat between its lease and its send."""


class WithoutEndlessRuns:
    """Keeps an original scheduler from repeating a crontab's run when summer time ends."""

    def is_due(self, entry):
        is_due, next_s = super().is_due(entry)
        return (False, 1) if is_due and next_s == 0 else (is_due, next_s)


class Beats(contextlib.ExitStack):
    """The beats of one app.  `start` returns a new scheduler."""

    def __init__(self, seed, start, count):
        super().__init__()
        self._random = Random(seed)
        self._start = start
        self._count = count
        self.running = []
        self.sent = []
        after_task_publish.connect(self._note)
        self.callback(after_task_publish.disconnect, self._note)
        self.callback(self.stop)

    def _note(self, sender, **_):
        self.sent.append(sender)

    def stop(self):
        while self.running:
            self._close(self.running.pop())

    def _close(self, scheduler):
        connection = scheduler.connection
        scheduler.close()
        connection.release()

    def tick(self):
        """Start the missing beats, and tick each in a random order until it would sleep."""
        while len(self.running) < self._count:
            self.running.append(self._start())
        self._random.shuffle(self.running)
        for scheduler in self.running:
            assert any(scheduler.tick() > 0 for _ in range(100))

    def disturb(self):
        """Sometimes kill one of several beats, in its next send if a run is due."""
        if len(self.running) < 2 or self._random.random() > 0.2:
            return

        def kill(**_):
            raise Killed

        victim = self.running.pop()
        before_task_publish.connect(kill)
        try:
            with contextlib.suppress(Killed):
                victim.tick()
        finally:
            before_task_publish.disconnect(kill)
            self._close(victim)


def runs_of(seed, beats, set_time, edit, interrupt):
    """Return the start of each round, with its tasks.

    set_time: sets the clock of the beats.
    edit: changes the schedule, by the `Random` that it gets.
    interrupt: is called when an outage begins.
    """
    random = Random(seed)
    start = datetime.fromisoformat(random.choice(DAYS))
    set_time(start - ROUND + timedelta(seconds=120))
    for _ in range(4):
        edit(random)
    set_time(start - ROUND + timedelta(seconds=121))
    beats.tick()
    rounds = []
    for _ in range(ROUND_COUNT):
        set_time(start)
        beats.disturb()
        beats.tick()
        set_time(start + timedelta(seconds=61))
        beats.tick()
        set_time(start + timedelta(seconds=120))
        if random.random() < 0.5:
            edit(random)
            set_time(start + timedelta(seconds=121))
            beats.tick()
        set_time(start + timedelta(seconds=150))
        beats.tick()
        rounds.append((start.isoformat(), dict(Counter(beats.sent))))
        beats.sent.clear()
        start += ROUND
        if random.random() < 0.15:
            interrupt()
            start += ROUND * random.choice([1, 7, 80, 600])
    return rounds

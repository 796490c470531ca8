"""Runs real threads one at a time, and lets a seed switch between them at any line.

    with Interleaving(random, traced_files, 10) as threads:
        threads.run(main)       # `main` starts further threads, and may ask for `threads.new_loop`

Locks that these threads create wait in virtual time, which passes only while no thread can run.
So a deadlock fails at once, and names the line of each thread.
"""

import _thread
import gc
import math
import sys
import threading
import traceback
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

import pytest

from tests.support.virtual_loop import VirtualLoop

TIME_LIMIT_S = 300.0
# At each line.  A call of the product has a few dozen.
BREAK_IN_CHANCE = 0.03
# More switches than this are a livelock.
SWITCH_COUNT_MAX = 200_000
# Switches become rarer after this many, because each one needs the scheduler of the system.
FREQUENT_SWITCH_COUNT = 300


def held_lock():
    lock = _thread.allocate_lock()
    lock.acquire()
    return lock


@dataclass(eq=False)
class Actor:
    """A thread of an interleaving.  It runs only after another one has released its baton."""

    thread: threading.Thread
    # How often the seed chooses this thread, relative to the others.
    weight: float
    baton: object = field(default_factory=held_lock)
    # While it waits: whether it can go on, and when its wait times out.
    is_ready: object = None
    deadline: float = math.inf
    # Called before each traced line, like a signal handler.
    on_line: object = None


class Interleaving(ExitStack):
    def __init__(self, random, traced_files, line_count_mean, cached_functions=()):
        """Switch after about `line_count_mean` lines of files that begin with `traced_files`.

        The lines of cached functions do not count, or a run would depend on the runs before it.
        """
        super().__init__()
        self.now = 0.0
        # Called wherever threads could switch, while all of them stand still.
        self.on_step = lambda: None
        self._random = random
        self._traced_files = traced_files
        self._cached_functions = cached_functions
        self._line_count_mean = line_count_mean
        self._lines_left = 0
        self._switch_count = 0
        self.is_switching = False
        self._actors = []
        # The thread that is in `break_in`.
        self._intruder = None
        self._local = threading.local()
        self._failure = None
        self._ended = held_lock()

    def __enter__(self):
        patch = self.enter_context(pytest.MonkeyPatch.context())
        # The moment of a collection depends on earlier tests.
        if gc.isenabled():
            gc.disable()
            self.callback(gc.enable)
        real_rlock = threading.RLock
        patch.setattr(threading, "Lock", self._new_lock)
        patch.setattr(threading, "_allocate_lock", self._new_lock)
        patch.setattr(
            threading, "RLock", lambda: threading._PyRLock() if self.actor else real_rlock()
        )
        patch.setattr(threading, "Thread", self._thread_class())
        return self

    @property
    def actor(self):
        """The calling thread; None if it is not interleaved."""
        return getattr(self._local, "actor", None)

    def run(self, main):
        """Return when all threads have ended.  After a failure, the others stand still for ever."""
        first = threading.Thread(target=main, name="main", daemon=True)
        first.start_interleaved()
        self._actors[0].baton.release()
        self._ended.acquire()
        if self._failure is not None:
            raise self._failure

    def new_loop(self):
        return InterleavedLoop(self)

    def wait(self, is_ready, timeout_s=math.inf):
        """Let other threads run until a condition holds or the time is up; return the condition."""
        actor = self.actor
        actor.is_ready = is_ready
        actor.deadline = self.now + timeout_s
        self._switch(actor)
        actor.is_ready = None
        actor.deadline = math.inf
        return is_ready()

    def break_in(self, is_ready, timeout_s):
        """Like `wait`, but interrupt the running thread within a few lines of the condition."""
        self._intruder = self.actor
        self.wait(is_ready, timeout_s)
        self._intruder = None

    def _on_call(self, frame, _event, _argument):
        code = frame.f_code
        is_traced = code.co_filename.startswith(self._traced_files)
        is_traced = is_traced and code.co_name not in self._cached_functions
        return self._on_line if is_traced and not self.is_switching else None

    def _on_line(self, _frame, event, _argument):
        if event == "line":
            actor = self._local.actor
            if actor.on_line is not None:
                actor.on_line()
            self._lines_left -= 1
            intruder = self._intruder
            if intruder and intruder.is_ready() and self._random.random() < BREAK_IN_CHANCE:
                self._switch(actor, intruder)
            elif self._lines_left < 0:
                self._switch(actor)
            else:
                self.on_step()
        return self._on_line

    def _switch(self, actor, preferred=None):
        """Hand the baton to a thread that can run, and wait for its return."""
        self.is_switching = True
        try:
            self.on_step()
            chosen = self._choose()
        except Exception as error:
            self._fail(error)
        self.is_switching = False
        chosen = preferred or chosen
        if chosen is not actor:
            chosen.baton.release()
            if actor is not None:
                actor.baton.acquire()

    def _choose(self):
        # A rare long turn lets a thread finish whole calls while another one is interrupted.
        mean = self._line_count_mean * self._random.choice((1, 1, 1, 10))
        mean *= 1 + self._switch_count / FREQUENT_SWITCH_COUNT
        self._lines_left = int(self._random.expovariate(1 / mean))
        self._switch_count += 1
        assert self._switch_count < SWITCH_COUNT_MAX, f"the threads spin\n{self._stacks()}"
        while not (ready := list(filter(self._can_run, self._actors))):
            self.now = min(each.deadline for each in self._actors)
            assert self.now < TIME_LIMIT_S, f"no thread makes progress\n{self._stacks()}"
        (chosen,) = self._random.choices(ready, [each.weight for each in ready])
        return chosen

    def _can_run(self, actor):
        return actor.is_ready is None or actor.deadline <= self.now or actor.is_ready()

    def _stacks(self):
        frames = sys._current_frames()
        return "\n".join(
            f"{each.thread.name}:\n" + "".join(traceback.format_stack(frames[each.thread.ident]))
            for each in self._actors
        )

    def _fail(self, error):
        self._failure = error
        self._ended.release()
        held_lock().acquire()

    def _new_lock(self):
        return InterleavedLock(self) if self.actor else _thread.allocate_lock()

    @contextmanager
    def _with_real_locks(self):
        actor = self.actor
        self._local.actor = None
        try:
            yield
        finally:
            self._local.actor = actor

    def _act(self, actor, run):
        actor.baton.acquire()
        self._local.actor = actor
        sys.settrace(self._on_call)
        try:
            run()
        except BaseException as error:
            self._fail(error)
        sys.settrace(None)
        self._actors.remove(actor)
        if self._actors:
            self._switch(None)
        else:
            self._ended.release()
        self._local.actor = None

    def _thread_class(self):
        threads = self

        class Meta(type):
            def __instancecheck__(cls, instance):
                return isinstance(instance, real_thread)

        real_thread = threading.Thread

        class Thread(real_thread, metaclass=Meta):
            def __init__(self, *arguments, **options):
                with threads._with_real_locks():
                    super().__init__(*arguments, **options)

            def start(self):
                if threads.actor:
                    self.start_interleaved()
                else:
                    super().start()

            def start_interleaved(self):
                actor = Actor(self, weight=threads._random.choice((1, 1, 10)))
                threads._actors.append(actor)
                run = self.run
                self.run = lambda: threads._act(actor, run)
                with threads._with_real_locks():
                    super().start()

        return Thread


class InterleavedLock:
    def __init__(self, threads):
        self._threads = threads
        self._is_locked = False

    def acquire(self, blocking=True, timeout=-1):
        if self._is_locked and blocking and self._threads.actor:
            self._threads.wait(lambda: not self._is_locked, math.inf if timeout < 0 else timeout)
        if self._is_locked:
            return False
        self._is_locked = True
        return True

    __enter__ = acquire

    def release(self):
        if not self._is_locked:
            raise RuntimeError("release unlocked lock")
        self._is_locked = False

    def __exit__(self, *_):
        self.release()

    def locked(self):
        return self._is_locked


class InterleavedLoop(VirtualLoop):
    """An event loop that lets the other threads run while it has nothing to do."""

    def __init__(self, threads):
        super().__init__()
        self._threads = threads

    def time(self):
        return self._threads.now

    def _run_once(self):
        if not self._ready and not self._stopping:
            due = self._scheduled[0] if self._scheduled else math.inf
            self._threads.wait(lambda: self._ready, due - self.time())
        self._now = self.time()
        is_due = self._scheduled and self._scheduled[0] < self._now + self._clock_resolution
        if self._ready or self._stopping or is_due:
            # Keeps the base class from jumping to the next timer.
            self.call_soon(int)
            super()._run_once()

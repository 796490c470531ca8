"""Run distlog with a profiler.

`python -m benchmarks.profiles.instrumented MODE OUTPUT ARGUMENT...` runs `distlog ARGUMENT...`.

sampled    OUTPUT has the number of samples for each package
called     OUTPUT has every call and return of a function after the signal SIGUSR1 (`Calls`)

Both profilers slow the program down, so use them for shares and order, not for absolute times.
"""

import atexit
import dis
import json
import re
import signal
import statistics
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

INTERVAL_S = 0.002
# The folder below distlog/, or the library.
PACKAGE = re.compile(r".*/distlog/([\w/]+)/\w+\.py|.*/(pysyncobj)/")
REST = "event loop, gRPC, interpreter"
# Frames beyond these only started the event loop.
LOOPS = ("/asyncio/runners.py", "/asyncio/base_events.py")


def instrumented(mode: str, output: Path) -> tuple[str, ...]:
    """Return the arguments of Python that run distlog with a profiler."""
    return ("-m", "benchmarks.profiles.instrumented", mode, str(output))


def part_of(frame: FrameType | None) -> str | None:
    """Return the innermost known package of a stack; None while a module is being imported."""
    part = None
    while frame is not None:
        file = frame.f_code.co_filename
        if file.startswith("<frozen importlib"):
            return None
        if part is None and (found := PACKAGE.match(file)):
            part = found[1] or found[2]
        elif part is None and file.endswith(LOOPS):
            part = REST
        frame = frame.f_back
    return part or REST


def sample(output: Path) -> None:
    """Take a sample after every INTERVAL_S of CPU time."""
    counts: Counter[str] = Counter()

    def fired(_number: int, frame: FrameType | None) -> None:
        part = part_of(frame)
        if part is not None:
            counts[part] += 1

    signal.signal(signal.SIGPROF, fired)
    signal.setitimer(signal.ITIMER_PROF, INTERVAL_S, INTERVAL_S)

    def stop() -> None:
        # Python removes the handler at its exit, and the signal would end the process.
        signal.setitimer(signal.ITIMER_PROF, 0)
        output.write_text(json.dumps(counts), "utf-8")

    atexit.register(stop)


class Calls:
    """Notes every call and return of functions, in Python and in C, in all threads.

    `write` makes a JSON object of them.  `functions` has [file, name, first line, position] of each
    function.  A call starts at this position of the code; at any other position a function resumes
    after an await or a yield.  `threads` has a flat list for each thread, the event loop's first.
    Each event has five numbers: its kind (an index of EVENTS), the function, the position in it,
    nanoseconds of the monotonic clock, and nanoseconds of the thread's CPU time.  `cost_ns`
    is the time that the profiler needs for one event.
    """

    EVENTS = ("call", "return", "c_call", "c_return", "c_exception")
    FIELD_COUNT = 5
    # Reading a thread's CPU time is slow.
    # The profiler reads it only after a pause this long, in which the thread may have waited.
    PAUSE_NS = 20_000

    def __init__(self) -> None:
        self._is_on = False
        self._threads: list[list[Any]] = [[]]

    def prepare(self) -> None:
        """Start to note calls at the signal.  Call this before the first thread starts."""
        threading.setprofile(lambda *_: self._join())
        signal.signal(signal.SIGUSR1, lambda *_: self._begin())

    def _begin(self) -> None:
        self._is_on = True
        self._watch(self._threads[0])

    def _join(self) -> None:
        """Give a new thread its own list."""
        self._threads.append([])
        self._watch(self._threads[-1])

    def _watch(self, events: list[Any]) -> None:
        """Note the events of this thread in `events`."""
        note = events.extend
        now = time.monotonic_ns
        # The time of the last event, and how long this thread has waited so far.
        last = away = 0

        def noted(frame: FrameType, event: str, _argument: object) -> None:
            nonlocal last, away
            if not self._is_on:
                return
            at = now()
            if at - last < self.PAUSE_NS:
                note((event, frame.f_code, frame.f_lasti, at, at - away))
            else:
                away = at - time.thread_time_ns()
                note((event, frame.f_code, frame.f_lasti, at, at - away))
                # Reading the clock does not count for the next event.
                away += now() - at
            last = at

        sys.setprofile(noted)

    def _cost_ns(self) -> float:
        """Return the cost of one event: the time from an empty function's call to its return."""
        events: list[Any] = []
        self._is_on = True
        self._watch(events)
        for _ in range(1000):
            _nothing()
        sys.setprofile(None)
        self._is_on = False
        kinds = events[:: self.FIELD_COUNT]
        times = events[3 :: self.FIELD_COUNT]
        pairs = zip(kinds, times, times[1:], strict=False)
        return statistics.median(after - before for kind, before, after in pairs if kind == "call")

    def write(self, output: Path) -> None:
        """Stop, and write the events."""
        cost_ns = self._cost_ns()
        numbers: dict[CodeType, int] = {}
        for events in self._threads:
            for place in range(0, len(events), self.FIELD_COUNT):
                events[place] = self.EVENTS.index(events[place])
                events[place + 1] = numbers.setdefault(events[place + 1], len(numbers))
        # A dict keeps the order of the numbers.
        functions = [
            (code.co_filename, code.co_qualname, code.co_firstlineno, _beginning(code))
            for code in numbers
        ]
        found = {"functions": functions, "threads": self._threads, "cost_ns": cost_ns}
        output.write_text(json.dumps(found), "utf-8")


def _nothing() -> None:
    pass


def _beginning(code: CodeType) -> int:
    """Return the position at which a call starts; a generator or coroutine is created before it."""
    return next(
        (
            each.offset
            for each in dis.get_instructions(code)
            if each.opname == "RESUME" and not each.arg
        ),
        0,
    )


def note_calls(output: Path) -> None:
    """Note every call after SIGUSR1."""
    calls = Calls()
    calls.prepare()
    atexit.register(calls.write, output)


def main() -> int:
    mode, output, *arguments = sys.argv[1:]
    from distlog.cli.main import main as distlog

    {"sampled": sample, "called": note_calls}[mode](Path(output))
    return distlog(arguments)


if __name__ == "__main__":
    sys.exit(main())

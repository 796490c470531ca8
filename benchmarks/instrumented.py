"""distlog, watched from inside: `python -m benchmarks.instrumented MODE OUTPUT ARGUMENT...` runs `distlog ARGUMENT...`.

sampled    OUTPUT has, for each part of the program, how often it was at work when a timer of the processor's time fired
traced     OUTPUT has when, by the machine's monotonic clock, the stations on the way of one append were passed
called     OUTPUT has every call and return of a function after the signal SIGUSR1 (`Calls`)

All cost some time themselves, so what they tell is shares and order; how long something takes without them is measured elsewhere.
"""

from __future__ import annotations

import atexit
import dis
import functools
import json
import signal
import statistics
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

INTERVAL_S = 0.002
# Of the file of the innermost frame that is known, the first that fits: which part was at work.
PARTS = (
    ("/distlog/journal/", "journal"),
    ("/distlog/state/commands", "entries: encode, decode"),
    ("/distlog/state/", "apply: topic logs"),
    ("/distlog/consensus/proposals", "entries: encode, decode"),
    ("/distlog/block", "blocks: check, cut, join"),
    ("/distlog/client/records", "blocks: check, cut, join"),
    ("/distlog/storage/", "apply: topic logs"),
    ("/distlog/peer/", "connections to peers"),
    ("/distlog/raft/messages", "connections to peers"),
    ("/distlog/raft/", "Raft: rules and driver"),
    ("/distlog/consensus/", "Raft: rules and driver"),
    ("/pysyncobj/", "Raft: pysyncobj"),
    ("/distlog/server/", "calls"),
    ("/distlog/api/", "calls"),
    ("/distlog/client/", "client"),
    ("/distlog/cli/bench", "the load itself"),
)
REST = "event loop, gRPC, interpreter"
# What runs a loop: behind it is only who started it.
LOOPS = ("run_forever", "run_until_complete", "_run_once")
LOADING = "<frozen importlib"


def part_of(frame: FrameType | None) -> str | None:
    """Return which part is at work; None while a module is being loaded."""
    part = None
    while frame is not None:
        code = frame.f_code
        if code.co_filename.startswith(LOADING):
            return None
        if part is None:
            if code.co_name in LOOPS:
                part = REST
            else:
                part = next((found for name, found in PARTS if name in code.co_filename), None)
        frame = frame.f_back
    return part or REST


def sample(output: Path) -> None:
    """Count, from now on, what is at work each time the process has used INTERVAL_S of the processor."""
    counts: Counter[str] = Counter()

    def fired(_number: int, frame: FrameType | None) -> None:
        part = part_of(frame)
        if part is not None:
            counts[part] += 1

    signal.signal(signal.SIGPROF, fired)
    signal.setitimer(signal.ITIMER_PROF, INTERVAL_S, INTERVAL_S)

    def stop() -> None:
        # Behind this the handler is gone, and the signal would end the process.
        signal.setitimer(signal.ITIMER_PROF, 0)
        output.write_text(json.dumps(counts), "utf-8")

    atexit.register(stop)


def trace(output: Path) -> None:
    """Note when the stations of an append are passed."""
    from distlog.cluster.raft.pysyncobj_adapter import Library
    from distlog.cluster.replica.proposals import Proposals
    from distlog.cluster.replica.replica import Replica
    from distlog.cluster.transport.network import Stream
    from distlog.server.grpc.produce import ProduceCalls
    from distlog.state.machine import StateMachine
    from distlog.storage.journal.journal import JournalWriter
    from distlog.storage.journal.sync import JournalSync

    passed: list[tuple[float, str]] = []

    def note(kind: type, method: str, before: str, after: str) -> None:
        inner: Callable[..., Any] = getattr(kind, method)

        @functools.wraps(inner)
        def noted(*arguments: Any, **named: Any) -> Any:
            if before:
                passed.append((time.monotonic(), before))
            try:
                return inner(*arguments, **named)
            finally:
                if after:
                    passed.append((time.monotonic(), after))

        setattr(kind, method, noted)

    note(Proposals, "submit", "the call is proposed", "")
    note(Library, "tick", "Raft's tick", "")
    note(Stream, "flush", "sent to a peer", "")
    note(JournalWriter, "write_small", "journal written, sync asked for", "")
    note(Replica, "frame_received", "received from a peer", "")
    note(JournalSync, "_finish", "journal synced", "")
    note(StateMachine, "apply_payload", "", "applied")
    answer = ProduceCalls.produce

    async def produce(*arguments: Any) -> Any:
        passed.append((time.monotonic(), "the call arrives"))
        try:
            return await answer(*arguments)
        finally:
            passed.append((time.monotonic(), "the call is answered"))

    ProduceCalls.produce = produce  # type: ignore[method-assign]
    atexit.register(lambda: output.write_text(json.dumps(passed), "utf-8"))


class Calls:
    """Notes every call and return of functions, in Python and in C, in all threads.

    `write` makes a JSON object of them.  `functions` has [file, name, first line, position] of each function.  A call starts at this
    position of the code; at any other position a function resumes after an await or a yield.  `threads` has a flat list for each thread,
    the event loop's first.  Each event has five numbers: its kind (an index of EVENTS), the function, the position in it, nanoseconds of
    the monotonic clock, and nanoseconds of the thread's processor time.  `cost_ns` is the time that the profiler needs for one event.
    """

    EVENTS = ("call", "return", "c_call", "c_return", "c_exception")
    FIELD_COUNT = 5
    # Reading a thread's processor time is slow.  The profiler reads it only after a pause this long, in which the thread may have waited.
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
        note, now = events.extend, time.monotonic_ns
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
        """Return the time that one event takes: from the call to the return of an empty function."""
        events: list[Any] = []
        self._is_on = True
        self._watch(events)
        for _ in range(1000):
            _nothing()
        sys.setprofile(None)
        self._is_on = False
        kinds, times = events[:: self.FIELD_COUNT], events[3 :: self.FIELD_COUNT]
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

    {"sampled": sample, "traced": trace, "called": note_calls}[mode](Path(output))
    return distlog(arguments)


if __name__ == "__main__":
    sys.exit(main())

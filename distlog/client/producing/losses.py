"""Failed records, and whether the program has handled their failure.

The *author* of a record is the thread or task that has produced it.  A failure is *handled* if the
author receives it before the author ends an input:

    serial   1        2              3        4
             result   end of input   result   `flush` raises the failure of both results
             ^ unhandled             ^ handled

Any thread may note a receipt.  That is one step on a dict, so it needs no lock.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple
from weakref import WeakKeyDictionary, ref

from distlog.client.producing.callers import Caller, current_caller, is_running, is_thread
from distlog.errors import DistlogError


class Author:
    """Stands for a thread or task, without keeping it alive."""

    def __init__(self, caller: Caller | None = None) -> None:
        self._caller = None if caller is None else ref(caller)
        # The serial at which the author last ended a group's input or a job; 0 if it never has.
        self.input_ended_at = 0

    @property
    def is_running(self) -> bool:
        caller = None if self._caller is None else self._caller()
        return caller is not None and is_running(caller)

    def may_work_for_others(self, opener: Caller | None) -> bool:
        """Tell whether this is a thread that ends no inputs, and uses another thread's producer."""
        caller = None if self._caller is None else self._caller()
        return is_thread(caller) and caller is not opener and not self.input_ended_at


class Authors:
    """The authors of one client."""

    def __init__(self) -> None:
        self._by_caller: WeakKeyDictionary[Caller, Author] = WeakKeyDictionary()

    def of(self, caller: Caller | None) -> Author:
        """Return the author of a caller.  None is a callback of the event loop."""
        if caller is None:
            return Author()
        return self._by_caller.get(caller) or self._by_caller.setdefault(caller, Author(caller))

    def act_for(self, caller: Caller) -> None:
        """Let the running task produce records and receive failures for another caller."""
        self._by_caller[current_caller()] = self.of(caller)


class Receipt(NamedTuple):
    """The moment at which an author has first received a failure."""

    serial: int
    # The author's `input_ended_at` at that moment.  Only later records are handled.
    input_ended_at: int


class Receipts:
    """The authors that have received one failure."""

    def __init__(self, authors: Authors, next_serial: Callable[[], int]) -> None:
        self._authors = authors
        self._next_serial = next_serial
        self.by_author: WeakKeyDictionary[Author, Receipt] = WeakKeyDictionary()
        # Whether consumers have stopped waiting for further receipts.
        self.is_overdue = False

    def note(self, caller: Caller) -> None:
        author = self._authors.of(caller)
        self.by_author.setdefault(author, Receipt(self._next_serial(), author.input_ended_at))

    def expire(self) -> None:
        self.is_overdue = True


class SerialRange(NamedTuple):
    first: int
    last: int


class Loss(NamedTuple):
    """Records that a producer has taken, and that have failed together."""

    ranges: Mapping[Author, SerialRange]
    # The serial of the failure itself.
    failed_at: int
    # The error is held weakly, because its traceback keeps the variables of the program.
    original_error: ref[DistlogError]
    spare_error: DistlogError
    receipts: Receipts

    @property
    def error(self) -> DistlogError:
        return self.original_error() or copy.copy(self.spare_error)

    def unhandled(self, as_of: float = math.inf) -> Iterator[SerialRange]:
        """Yield the records whose failure was not handled at the serial `as_of`."""
        for author, serials in self.ranges.items():
            receipt = self.receipts.by_author.get(author)
            if receipt is None or receipt.serial > as_of:
                yield serials
            elif serials.first < receipt.input_ended_at:
                yield SerialRange(serials.first, min(serials.last, receipt.input_ended_at))

    def first_unhandled(self, as_of: float = math.inf) -> float:
        """Return the lowest serial of `unhandled`; infinite if there is none."""
        return min((serials.first for serials in self.unhandled(as_of)), default=math.inf)

    def undecided(self) -> Iterator[int]:
        """Yield the first serial of each author that may still handle the failure in time."""
        if not self.receipts.is_overdue:
            for author, serials in self.ranges.items():
                is_in_work = serials.first > author.input_ended_at
                if is_in_work and author not in self.receipts.by_author and author.is_running:
                    yield serials.first

"""The inputs that a loop has in work, as far as its producers must know them.

A *loop* is the program's loop over a group, or one slot of a queue's `run`.  Only the loop's own
thread changes it.  A loss keeps the `Input` that was in work when its records failed.
"""

from __future__ import annotations

import math


class Input:
    """What a loop gets from one request: a record, a batch, the records of `take`, or a job."""

    __slots__ = ("began_at", "ended_at", "is_claimed", "is_taken", "record_count")

    def __init__(self, began_at: int, record_count: float) -> None:
        # The serials of the end of the previous input, and of this input's end.
        self.began_at = began_at
        self.ended_at = math.inf
        # How many records the program must write after an outage: one for each that is in work.
        self.record_count = record_count
        # Whether the input came from `take` or `next`.  The next request then ends it, even if an
        # exception has left the work on it.
        self.is_taken = False
        # Whether a loss keeps this object.
        self.is_claimed = False

    def exempt(self) -> None:
        """Ask for no retry, because no automatic commit follows this work on the input."""
        self.record_count = 0
        self.is_taken = False


class InputLoop:
    """Works on one input after the other."""

    def __init__(
        self, record_count: float = 1, run: InputLoop | None = None, *, is_run: bool = False
    ) -> None:
        """Begin the first input.

        Args:
            record_count: The default of each input; infinite if the inputs overlap.
            run: The whole `run`, if this loop is one of its several slots.
            is_run: Whether this loop is a whole `run`.
        """
        self.is_run = is_run
        self._record_count = record_count
        self._run = run
        self._is_closed = False
        self.input = Input(0, record_count)
        # Why a producer has refused a record at its call during the input.  That ends no loop.
        self.skip_reason: str | None = None

    @property
    def whole(self) -> InputLoop:
        """The loop that the helpers of this one work for: a helper may serve any slot."""
        return self._run or self

    @property
    def is_open(self) -> bool:
        return not self.whole._is_closed

    def end_input(self, serial: int) -> None:
        ended = self.input
        if ended.is_claimed:
            ended.ended_at = serial
            self.input = Input(serial, self._record_count)
        else:
            # This runs for every record, so it reuses the object.  A loss that claims the object
            # meanwhile gets the next input, as if it had come a moment later.
            ended.began_at = serial
            ended.record_count = self._record_count
            ended.is_taken = False

    def claim_input(self) -> Input:
        """Return the input in work, from any thread.  The object then stays with that input."""
        claimed = self.input
        claimed.is_claimed = True
        return claimed

    def close(self) -> None:
        self._is_closed = True

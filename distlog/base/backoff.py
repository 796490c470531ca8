"""Pauses that double after each attempt.  A caller that needs jitter multiplies them itself."""

# More doublings change no pause, and a much larger power would overflow.
DOUBLING_COUNT_MAX = 60


class Backoff:
    """Pauses that begin with `first_s`, and double up to `max_s`."""

    def __init__(self, first_s: float, max_s: float) -> None:
        self._first_s = first_s
        self._max_s = max_s
        # The pauses that `next_s` has returned since the last reset.
        self.count = 0

    def next_s(self) -> float:
        """Return the next pause, and double the one after it."""
        self.count += 1
        return self.after_s(self.count - 1)

    def after_s(self, count: int) -> float:
        """Return the pause that follows `count` others, for a caller that does the counting."""
        return min(self._max_s, self._first_s * 2.0 ** min(count, DOUBLING_COUNT_MAX))

    def reset(self) -> None:
        """Begin again with the first pause, after a success."""
        self.count = 0

"""Limits a rate on average, and allows a burst after a quiet time."""


class TokenBucket:
    """Earns `rate` tokens in a second, and saves them up for `burst_s`.  It begins full."""

    __slots__ = ("__weakref__", "_at_s", "_balance", "_burst_s", "rate")

    def __init__(self, rate: float, burst_s: float, now_s: float) -> None:
        self.rate = rate
        self._burst_s = burst_s
        # The tokens at the time `_at_s`; negative for a debt.
        self._balance = rate * burst_s
        self._at_s = now_s

    def charge(self, amount: float, now_s: float) -> float:
        """Take `amount`, even on debt.

        Return the seconds until the debt is paid; negative if there is no debt.
        """
        earned = self._balance + (now_s - self._at_s) * self.rate
        self._balance = min(earned, self.rate * self._burst_s) - amount
        self._at_s = now_s
        return -self._balance / self.rate

    def admits(self, now_s: float) -> bool:
        """Take one token if there is one, and tell whether there was."""
        self.charge(0, now_s)
        if self._balance < 1:
            return False
        self._balance -= 1
        return True

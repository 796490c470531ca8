"""Limits how often a warning is logged."""

from collections.abc import Hashable


class Throttle:
    """Lets each event through once in an interval.  The caller keeps the number of keys small."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        # By key: the time from which the event is let through again.
        self._due_at: dict[Hashable, float] = {}

    def allows(self, now_s: float, key: Hashable = None) -> bool:
        """Tell whether to log the event now.  If so, its next interval begins."""
        if self.is_held(now_s, key):
            return False
        self._due_at[key] = now_s + self._interval_s
        return True

    def is_held(self, now_s: float, key: Hashable = None) -> bool:
        """Tell whether `allows` would refuse the event."""
        return now_s < self._due_at.get(key, now_s)

    def prune(self, now_s: float) -> None:
        """Forget the events that are due again, for a caller whose keys keep changing."""
        self._due_at = {key: due_s for key, due_s in self._due_at.items() if now_s < due_s}

    def hold(self, until_s: float) -> None:
        """Suppress the event without a key until `until_s`."""
        self._due_at[None] = until_s

    def forget(self, key: Hashable = None) -> None:
        """Let the next event through."""
        self._due_at.pop(key, None)

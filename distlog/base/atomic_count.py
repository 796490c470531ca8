"""A count that threads and signal handlers share without a lock."""


class AtomicCount:
    """Keeps its value as the length of a list: a list changes in one step, but `+=` does not."""

    __slots__ = ("_units",)

    def __init__(self, value: int = 0) -> None:
        self._units = [None] * value

    @property
    def value(self) -> int:
        return len(self._units)

    @value.setter
    def value(self, value: int) -> None:
        self._units[:] = [None] * value

    def add(self, count: int) -> None:
        self._units.extend([None] * count)

    def subtract(self, count: int) -> None:
        """Lower the value, but not below 0."""
        del self._units[:count]

"""The warning for inputs that are committed or accepted although a result has failed."""

from __future__ import annotations

import asyncio
import logging

from distlog.base.atomic_count import AtomicCount
from distlog.base.throttle import Throttle

# The least time between two warnings of one consumer.
WARN_INTERVAL_S = 1.0


class SkippedInputs:
    """Counts such inputs in any thread, and logs them in the session's event loop."""

    def __init__(self, logger: logging.Logger, group: str) -> None:
        self._logger = logger
        self._group = group
        self._count = AtomicCount()
        # The topic, partition and offset of the latest input, and the error of its result.
        self._latest = ("", 0, 0, "")
        self._throttle = Throttle(WARN_INTERVAL_S)

    def add(self, topic: str, partition: int, offset: int, problem: str) -> None:
        self._latest = topic, partition, offset, problem
        self._count.add(1)

    def warn_if_due(self) -> None:
        if self._count.value and self._throttle.allows(asyncio.get_running_loop().time()):
            self.warn()

    def warn(self) -> None:
        """Log the inputs since the last warning, if there are any."""
        if count := self._count.value:
            self._count.subtract(count)
            self._logger.warning(
                "inputs count as processed without a record that failed during their work, because "
                "the program has received that failure: if the record was a result, write it again "
                "or store its input elsewhere group=%r inputs=%d topic=%s partition=%d offset=%d "
                "problem=%s",
                self._group,
                count,
                *self._latest,
            )

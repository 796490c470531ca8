"""A bundle: one message of a ProduceBatch stream that carries several requests, or responses.

A gRPC message costs more than a small block.  A bundle only saves messages: each part has its own
checks and its own response (docs/decisions/speed.md).
"""

import math

BUNDLE_COUNT_MAX = 256
# Bytes of the whole message.  It counts as small in the node's budget for writes.
BUNDLE_SIZE_MAX = 64 << 10
# The same for requests to a node that names this limit.  Such a message counts as large.
LARGE_BUNDLE_SIZE_MAX = 2 << 20
# The tag and the length before a part take at most so many bytes.
PART_PREFIX_SIZE = 4


class Bundle:
    """Collects the parts of one message.  The first part always fits, because it can go alone."""

    def __init__(self, count_max: int = BUNDLE_COUNT_MAX, size_max: int = BUNDLE_SIZE_MAX) -> None:
        self.parts: list[bytes] = []
        # The size of the largest part that still fits; negative if none does.
        self.room = math.inf
        self._count_max = count_max
        self._size_max = size_max
        self._size = 0

    def add(self, part: bytes) -> None:
        assert len(part) <= self.room, "the caller begins another bundle"
        self.parts.append(part)
        self._size += PART_PREFIX_SIZE + len(part)
        if len(self.parts) < self._count_max:
            self.room = self._size_max - self._size - PART_PREFIX_SIZE
        else:
            self.room = -1

"""The state of a member's life, and the events by which its parts wake each other."""

import asyncio
from enum import Enum, auto

from distlog.client.group_values import CALLED_BACK_BY
from distlog.client.process.stored_errors import copy_of


class MemberState(Enum):
    """The package's docstring has the transitions, also those of `PartitionState`."""

    OPEN = auto()
    # The program has closed or dropped the consumer.
    CLOSED = auto()
    # The client has closed first.
    CUT_OFF = auto()


class MemberStatus:
    """The program's thread and the session's loop share this object without a lock."""

    def __init__(self, group: str) -> None:
        self.group = group

        # --- Written by the program's thread ---
        # For `handler_timeout_s`: how often the program has asked for records.
        self.request_count = 0
        # Whether the program has called `stop`.
        self.is_stopped = False

        # --- Written by the session's loop ---
        self.state = MemberState.OPEN
        self.failure: BaseException | None = None
        # The session's event loop; None before `join`.
        self.loop: asyncio.AbstractEventLoop | None = None
        # Commits and leaves for the last time.
        self.leaving: asyncio.Task[None] | None = None
        # The running waits of the program.
        self.waiting_count = 0
        # Whether the program was told that it has reached the end.
        self.has_ended = False
        # Whether a partition may wait to be released.
        self.has_revoked = False
        # Set when the first partitions are open.
        self.joined = asyncio.Event()
        # Wakes the program's waits.
        self.arrived = asyncio.Event()
        self.rebalance_due = asyncio.Event()

    @property
    def is_called_back(self) -> bool:
        """Whether the caller is a callback of this session, or a task that one has started."""
        return self in CALLED_BACK_BY.get()

    @property
    def is_closed(self) -> bool:
        """Whether closing has begun."""
        return self.state is not MemberState.OPEN

    @property
    def has_left(self) -> bool:
        """Whether closing is complete."""
        return self.leaving is not None and self.leaving.done()

    def fail(self, error: Exception) -> None:
        """Store an error, which the program's next request raises."""
        self.failure = self.failure or error
        self.joined.set()
        self.arrived.set()

    def raise_failure(self) -> None:
        if self.failure is not None:
            raise copy_of(self.failure)

"""Faults for one produce request, and the errors that the client sees."""

from enum import Enum, auto

from distlog.errors import (
    DistlogError,
    InternalError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ShuttingDown,
    StorageFull,
)


class Fault(Enum):
    """A fault for one produce request.

    AFTER means that the record is written but not acknowledged.
    """

    NONE = auto()
    # The connection breaks, so the client gets a status that no node sent.
    BREAK_BEFORE = auto()
    BREAK_AFTER = auto()
    # The stream ends as if the client had ended it.
    END_AFTER = auto()
    # The node reports an unknown outcome.
    UNKNOWN_BEFORE = auto()
    UNKNOWN_AFTER = auto()
    INTERNAL_AFTER = auto()
    # Leadership moves.  The old leader names the new one, does not know it, or stays silent.
    MOVE = auto()
    MOVE_UNHINTED = auto()
    MOVE_AND_BREAK_AFTER = auto()
    # There is no leader until clients have asked for the leader twice.
    ELECTION = auto()
    ELECTION_AFTER = auto()
    # The node refuses the request, and writes nothing.
    OVERLOADED = auto()
    FULL = auto()
    STOPPING = auto()
    # The leader refuses the sequence as out of order, and accepts it after catching up.
    NOT_CAUGHT_UP = auto()
    # From now on the stream writes its requests but sends no responses.
    MUTE = auto()


REFUSALS: dict[Fault, DistlogError] = {
    Fault.OVERLOADED: Overloaded("proposals", 1),
    Fault.FULL: StorageFull("data"),
    Fault.STOPPING: ShuttingDown(0.1),
    Fault.UNKNOWN_BEFORE: OutcomeUnknown("leadership lost"),
    Fault.MOVE_UNHINTED: NotLeader("", ""),
    Fault.ELECTION: NoLeader("election", 0.1),
}
UNTOLD: dict[Fault, DistlogError] = {
    Fault.UNKNOWN_AFTER: OutcomeUnknown("leadership lost"),
    Fault.INTERNAL_AFTER: InternalError("1f"),
    Fault.ELECTION_AFTER: NoLeader("election", 0.1),
}

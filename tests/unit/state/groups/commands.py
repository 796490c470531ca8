"""Builds group commands and applies them to a state machine."""

from distlog.errors import (
    DistlogError,
)
from distlog.state.commands import (
    Command,
    CommitOffsets,
    RaiseLevel,
    StoreGroup,
)
from distlog.state.groups.stored import CommittedOffset, StoredGroup, StoredMember
from tests.support.states import Replica


def member(name: str) -> StoredMember:
    return StoredMember(name, "", "client", "/127.0.0.1", 10_000, 60_000, b"topics", b"partitions")


def group(generation: int, *members: str, name: str = "workers") -> StoreGroup:
    return StoreGroup(
        StoredGroup(name, generation, "consumer", "range", "", tuple(map(member, members)))
    )


def commit(
    offset: int, who: str = "", generation: int = -1, name: str = "workers"
) -> CommitOffsets:
    return CommitOffsets(name, who, generation, (CommittedOffset(1, 0, offset),))


def replica() -> Replica:
    made = Replica()
    made.apply(RaiseLevel(3))
    return made


def refusal(of: Replica, command: Command) -> type[DistlogError]:
    before = of.machine.groups.capture()
    (error,) = of.apply(command)
    assert isinstance(error, DistlogError), error
    assert of.machine.groups.capture() == before
    return type(error)

"""Rule sets with one rule disabled, to show that the rule is needed."""

import dataclasses
from collections.abc import Callable
from typing import Any

from distlog.cluster.raft.messages import AppendEntries, AppendReply
from distlog.cluster.raft.rules import ConfigurationLog, Filtered, Rules, complete_rules


class NoPersistenceGate:
    held = ()

    def __init__(self, transmit: Any) -> None:
        self._transmit = transmit

    def send(self, receiver: str, message: Any, **_: int) -> None:
        self._transmit(receiver, message)

    def release(self, _durable: int) -> None: ...

    def drop(self, _receiver: str) -> None: ...


class NoCommitGate:
    def __init__(self, _transmit: Any) -> None: ...

    def admit(self, _voter: str, reply: AppendReply, _durable: int) -> AppendReply:
        return reply

    def release(self, _durable: int) -> list[Any]:
        return []

    def drop(self, _voter: str) -> None: ...

    def clear(self) -> None: ...


class NoAppendFilter:
    def __init__(self, _transmit: Any) -> None: ...

    def admit(self, message: AppendEntries, **_: Any) -> Filtered:
        return Filtered(message, None)


class NoVoteFilter:
    def __init__(self, _transmit: Any) -> None: ...

    def admits(self, *_: Any, **__: Any) -> bool:
        return True


class NoAcknowledgementFilter:
    def __init__(self, _transmit: Any) -> None: ...

    def admit(self, voter: str, reply: AppendReply, *, voters: Any, **_: Any) -> AppendReply | None:
        # The leader has a `Progress` only for members.
        return reply if voter in voters else None

    def drop(self, _voter: str) -> None: ...

    def clear(self) -> None: ...


class NoSendWindow:
    """Everything is sent at once."""

    def __init__(self, _transmit: Any) -> None: ...

    def has_room(self, _follower: str) -> bool:
        return True

    def sent(self, *_: Any) -> None: ...

    def acknowledged(self, *_: Any) -> None: ...

    def drop(self, _follower: str) -> None: ...

    def clear(self) -> None: ...


class NoPreVote:
    """Every voter campaigns without a pre-vote when its election timeout expires."""

    is_asking = False

    def __init__(self, _transmit: Any) -> None:
        self._term: int | None = None

    def begin(self, term: int) -> int:
        self._term = term
        return 0

    def abandon(self) -> None:
        self._term = None

    def take(self, *_: Any) -> None: ...

    def is_won(self, term: int, _voters: Any) -> bool:
        return self._term == term

    def grants(self, *_: Any, **__: Any) -> bool:
        return True


class NoConfigurationLog(ConfigurationLog):
    """The last applied configuration is in force.

    So a restarted node knows no configuration until it applies the entry again.
    """

    def __init__(self, _transmit: Any) -> None:
        ConfigurationLog.__init__(self)

    def restored(self, _configuration: Any) -> None: ...

    def truncated(self, _raft_index: int) -> bool:
        return False

    def appended(self, configuration: Any) -> None:
        self._configurations.append(configuration)


class NoOneChange:
    def __init__(self, _transmit: Any) -> None: ...

    def admits(self, **_: Any) -> bool:
        return True


class NoCaughtUp:
    def __init__(self, _transmit: Any) -> None: ...

    def watch(self, _learner: str, **_: Any) -> bool:
        return True

    def drop(self, _learner: str) -> None: ...

    def clear(self) -> None: ...


class NoIdentity:
    def __init__(self, _transmit: Any) -> None: ...

    def is_member(self, **_: Any) -> bool:
        return True


class NoCandidacy:
    def __init__(self, _transmit: Any) -> None: ...

    def may_campaign(self, *_: Any) -> bool:
        return True


MISSING: dict[str, Callable[[Any], Any]] = {
    "persistence_gate": NoPersistenceGate,
    "commit_gate": NoCommitGate,
    "append_filter": NoAppendFilter,
    "vote_filter": NoVoteFilter,
    "pre_vote": NoPreVote,
    "acknowledgements": NoAcknowledgementFilter,
    "send_window": NoSendWindow,
    "configuration_log": NoConfigurationLog,
    "one_change": NoOneChange,
    "caught_up": NoCaughtUp,
    "identity": NoIdentity,
    "candidacy": NoCandidacy,
}


def without(name: str) -> Callable[[Any, int], Rules]:
    """Return a factory of rules in which the rule `name` does nothing."""

    def make(transmit: Any, size_max: int) -> Rules:
        part: Any = MISSING[name](transmit)
        return dataclasses.replace(complete_rules(transmit, size_max), **{name: part})

    return make

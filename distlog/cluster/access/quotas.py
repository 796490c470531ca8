"""The replicated quotas, as one node has applied them."""

from collections.abc import Callable, Mapping

from distlog.cluster.replica.replica import Replica
from distlog.errors import InvalidRequest
from distlog.security.subject import TOKEN_GROUP
from distlog.security.unmatched_names import NO_GROUP_QUOTAS
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import QuotaEntity, QuotaTable, Rates

QuotaListener = Callable[[Mapping[QuotaEntity, Rates]], None]


class ReplicatedQuotas:
    """The table of quotas of a node, which outlasts a replacement of the state machine."""

    def __init__(self) -> None:
        self._table = QuotaTable()
        self._listeners: list[QuotaListener] = []

    def attach(self, replica: Replica) -> None:
        """Follow the state of a new replica."""
        state = replica.state_machine
        self._table = state.quotas
        state.quotas_changed.append(self._notify)
        self._notify()

    @property
    def current(self) -> Mapping[QuotaEntity, Rates]:
        return self._table.rates

    def follow(self, listener: QuotaListener) -> None:
        """Call `listener` with the quotas now, and after each change."""
        self._listeners.append(listener)
        listener(self.current)

    def check(self, command: ChangeQuota) -> None:
        """Raise InvalidRequest if the command would be refused now."""
        check_new_quota(command)
        if refusal := self._table.check(command.entity, command.values):
            raise refusal

    def _notify(self) -> None:
        for listener in self._listeners:
            listener(self.current)


def check_new_quota(command: ChangeQuota) -> None:
    """Raise InvalidRequest if a command sets limits for a token's group.

    Such limits that are already stored still replay, and can be removed.
    """
    if command.entity.subject.startswith(TOKEN_GROUP) and any(command.values):
        raise InvalidRequest("subject", NO_GROUP_QUOTAS)

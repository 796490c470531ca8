"""Raises the cluster level, which says what the entries of the journal mean (base/levels.py).

A ready leader proposes `RaiseLevel` before any other command.  So this version never writes a
command below BASE_LEVEL, whichever release has written the journal so far.  It asks no member
first, because nodes refuse a peer that lacks BASE_LEVEL.

A higher level follows once every member of every shard has reported it.  The controller decides
that, and data shards follow (cluster/shards/fetcher.py).
"""

from collections.abc import Callable

from distlog.base.levels import BASE_LEVEL
from distlog.cluster.raft.voter import Raft
from distlog.state.commands import RaiseLevel, encode_entry
from distlog.state.machine import StateMachine


class ClusterLevel:
    """One node's view of the cluster level."""

    def __init__(
        self, raft: Raft, state: StateMachine, common_level: Callable[[], int], is_data_shard: bool
    ) -> None:
        """Create the view.

        Args:
            common_level: Returns the highest level that all members of this shard know.
            is_data_shard: From the node's settings.  The state learns it only from the controller.
        """
        self._raft = raft
        self._state = state
        self._common_level = common_level
        self._is_data_shard = is_data_shard
        # The level that this node has last proposed, and the term in which it did.
        self._proposed = 0
        self._proposed_term = 0

    @property
    def reached(self) -> int:
        """The level that a peer must know."""
        proposed = self._proposed if self._proposed_term == self._raft.term else 0
        return max(BASE_LEVEL, self._state.level, proposed)

    @property
    def is_rising(self) -> bool:
        """Whether a higher level is possible, but not applied yet, as just after a first start."""
        return self._state.level < self._possible()

    def raise_if_due(self) -> None:
        """Propose the highest possible level.  A leader calls this before it proposes commands."""
        raft = self._raft
        level = self._possible()
        is_proposed = self._proposed_term == raft.term and self._proposed >= level
        if raft.is_ready_leader and self._state.level < level and not is_proposed:
            self._proposed = level
            self._proposed_term = raft.term
            # Like a new leader's no-op, the entry needs no room and does not advance the time.
            # It must not wait: a command that overtook it would run at level 1, and be lost at the
            # next start.
            payload = encode_entry([RaiseLevel(level)], self._state.now_ms)
            raft.propose(payload, lambda _result, _failure: None)

    def _possible(self) -> int:
        if self._is_data_shard:
            return BASE_LEVEL
        shards = self._state.shards
        others = [shards.by_number[number].level for number in shards.metadata_logs]
        return max(BASE_LEVEL, min([self._common_level(), *others]))

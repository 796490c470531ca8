"""The cluster level: which parts of the replicated format the members may write.

A node stops when it applies a command that its version does not support.  So the leader proposes a
newer kind of command only when every member has reported support for it, and proposes `RaiseLevel`
first.  The level never falls, and it rises only when a client uses a new feature.  Until then every
node can be downgraded.  A command that works better at a higher level raises the cluster to it as
soon as all members support it.  The table in distlog/state/commands.py has both levels of each
command, unless they depend on the leader's disk or clock.

    command -> check: a member is too old       -> UpgradeNeeded
                      a member has not reported -> wait for its report, and check again;
                                                   UpgradeNeeded when the request's time is over
                      all members support it    -> RaiseLevel, then the command
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from enum import Enum

from distlog.base.levels import DORMANT_WINDOWS_LEVEL, FIRST_LEVEL, SEALING_LEVEL
from distlog.cluster.raft.read_index import no_leader
from distlog.errors import UpgradeNeeded, causes
from distlog.state.commands import (
    Append,
    Atomic,
    Command,
    ReplaceShards,
    TrimTopic,
    kind_of,
    need_of,
)
from distlog.state.machine import StateMachine
from distlog.state.shards.records import ShardInfo

# A request waits this long for members that have not reported.  The ports' timeouts are longer.
REPORT_WAIT_S = 8.0
# The interval at which a waiting request checks for the reports.
REPORT_POLL_S = 0.05
# The wait ends this long before the client gives up, so that the client learns which members are
# missing.
ANSWER_TIME_S = 0.5
# Returns the seconds until the client of the running request gives up; None if they are unknown.
TIME_LEFT: ContextVar[Callable[[], float | None] | None] = ContextVar("time_left", default=None)


class Obstacle(Enum):
    """Why a member blocks a level, in the words of UpgradeNeeded."""

    TOO_OLD = "older version"
    # Clients before 0.7.0 retry if they find these words.
    NOT_CONNECTED = "not connected"


class ClusterLevel:
    """The leader's view of the cluster level, and of the members that block a higher level."""

    def __init__(
        self,
        state_machine: StateMachine,
        lacking: Callable[[int], Mapping[str, Obstacle]],
        is_full: Callable[[], bool],
        wall_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        """Create the view.

        Args:
            lacking: Returns the members that have not reported support for a level, each with the
                reason.
            is_full: Tells whether this leader refuses writes for lack of space.
            wall_ms: Returns the time that this leader would give to an entry.
        """
        self._wall_ms = wall_ms
        self._is_full = is_full
        self._state_machine = state_machine
        self._lacking = lacking
        # The level that this node has proposed as leader, whether or not it is applied yet.
        self._proposed = FIRST_LEVEL
        # Until this time, a member that has not reported is most likely still connecting.
        self._starting_until_s = asyncio.get_running_loop().time() + REPORT_WAIT_S

    @property
    def reached(self) -> int:
        """The level that holds for everything that is proposed from now on."""
        return max(self._state_machine.level, self._proposed)

    def missing(self, command: Command) -> int:
        """Return the level that the cluster must reach before `command` is proposed, or 0."""
        if self._may_expire_windows(command) and self._all_shards_support(DORMANT_WINDOWS_LEVEL):
            return DORMANT_WINDOWS_LEVEL
        kind = kind_of(command)
        if kind.better_level is not None:
            better = kind.better_level(self._state_machine, command)
            if isinstance(command, TrimTopic) and self._is_full():
                # Below this level a trim frees no byte of an active segment.
                better = SEALING_LEVEL
            if self.reached < better and not self.lacking(better):
                return better
        need = kind.need(command)
        return need.level if need.level > FIRST_LEVEL and need.level > self.reached else 0

    def _may_expire_windows(self, command: Command) -> bool:
        """Tell whether, at the present level, a command may drop a quiet producer's window."""
        if isinstance(command, Atomic):
            return any(map(self._may_expire_windows, command.appends))
        if not isinstance(command, Append):
            return False
        stamp = command.producer
        if stamp is None or not stamp.is_kafka or self.reached >= DORMANT_WINDOWS_LEVEL:
            return False
        state = self._state_machine
        # Replicated time stands still in an idle cluster, until the entry of this very command.
        now_ms = max(state.now_ms, self._wall_ms())
        windows = state.kafka_producers
        return windows.may_expire_others(stamp.producer_id, command.partition_id, now_ms)

    def _all_shards_support(self, level: int) -> bool:
        """Tell whether all members support a level, also those of other shards.

        So a single old node keeps the way back open for the whole cluster.
        """
        infos = list(self._state_machine.shards.by_number.values())
        return not self.lacking(level, infos)

    def check(self, command: Command) -> UpgradeNeeded | None:
        """Return an error if the cluster cannot reach the level that `command` needs, or None."""
        missing = self.missing(command)
        if not missing:
            return None
        # A restored shard 0 may know the shards only from before their upgrade.
        groups = command.replacement.groups if isinstance(command, ReplaceShards) else ()
        return self.refusal(need_of(command).feature, missing, [each.info for each in groups])

    def refusal(
        self, feature: str, level: int, newer_infos: Sequence[ShardInfo] = ()
    ) -> UpgradeNeeded | None:
        """Return the error for a feature if any member blocks its level, or None."""
        obstacles = self._obstacles(level, newer_infos)
        if not obstacles:
            return None
        cause = None if Obstacle.TOO_OLD in obstacles.values() else causes.MEMBERS_NOT_CONNECTED
        return UpgradeNeeded(feature, self.lacking(level, newer_infos), cause=cause)

    def lacking(self, level: int, newer_infos: Sequence[ShardInfo] = ()) -> str:
        """Return the members that block `level`, each with the reason in parentheses, or ""."""
        obstacles = self._obstacles(level, newer_infos)
        return ", ".join(f"{name} ({obstacle.value})" for name, obstacle in obstacles.items())

    def _obstacles(self, level: int, newer_infos: Sequence[ShardInfo]) -> dict[str, Obstacle]:
        table = self._state_machine.shards
        # Shard 0 publishes metadata of its own level, which all data shards must understand.
        infos = {each: table.by_number[each] for each in table.metadata_logs}
        infos |= {each.number: each for each in newer_infos}
        old = [number for number, info in infos.items() if info.level < level]
        shards = {f"shard {each}": Obstacle.TOO_OLD for each in old}
        return {**self._lacking(level), **shards}

    async def await_reports(self, nodes: str) -> bool:
        """Wait for the members in `nodes` to report their levels, and tell whether they have.

        `nodes` is a result of `lacking`.  The wait ends within the time of the running request.
        The result is False at once if one of the members is known to be too old.

        Raises NoLeader, which makes every client ask again, in two cases: the client has time for
        another attempt, or the request cannot wait and this node has only just started.
        """
        # Every release supports the first level, so only members that have not reported lack it.
        if nodes != self.lacking(FIRST_LEVEL):
            return False
        loop = asyncio.get_running_loop()
        left_s = time_left_s()
        wait_s = REPORT_WAIT_S if left_s is None else min(left_s, REPORT_WAIT_S)
        end_s = loop.time() + wait_s
        while nodes and loop.time() < end_s:
            await asyncio.sleep(REPORT_POLL_S)
            nodes = self.lacking(FIRST_LEVEL)
        if nodes and left_s is not None:
            is_starting = left_s <= 0 and loop.time() < self._starting_until_s
            has_time_to_retry = left_s > REPORT_WAIT_S + 2 * ANSWER_TIME_S
            if is_starting or has_time_to_retry:
                raise no_leader(f"the first use of a feature waits for {nodes}")
        return not nodes

    def proposed(self, level: int) -> None:
        """Record that this node has proposed `RaiseLevel`, ahead of all waiting commands."""
        self._proposed = level

    def abandon(self) -> None:
        """Forget the proposed level: this node has lost leadership, so the proposal may be lost."""
        self._proposed = FIRST_LEVEL


def time_left_s() -> float | None:
    """Return how long the running request may still wait; None if its client has named no limit."""
    time_left = TIME_LEFT.get()
    left_s = None if time_left is None else time_left()
    return None if left_s is None else left_s - ANSWER_TIME_S

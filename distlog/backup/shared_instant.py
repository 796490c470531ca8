"""Fixes one instant for all shards.

States of different moments would lose work: a job is finished on one shard, and its result is
missing on another.  So the writes pause:

    prepare all calls -> each leader pauses, and names its last raft index
        -> one node of each shard catches up, and freezes its state -> the leaders go on

Consider the moment at which the last leader has answered.  Each named index was committed before
that moment, and each frozen state has all that was committed at that moment.  If the two indexes
are equal, the state is exactly the state of that moment.  So the result depends on no timer: if a
pause expires or a leader changes, the indexes differ, and the backup tries again.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.backup.node_stream import RESPONSE_TIMEOUT_S, NodeCall, NodeFailed
from distlog.client.transport.member_name import MemberName
from distlog.client.transport.routing import ATTEMPT_TIMEOUT_S, Routing
from distlog.errors import DistlogError, InvalidRequest, NoLeader

# Shorter than the leaders' pause, so that a slow leader fails, and not those that wait for it.
PAUSING_TIMEOUT_S = 1.5

# By shard.
Calls = Mapping[int, NodeCall]
Responses = Mapping[int, log_pb2.BackupResponse]


class SharedInstant:
    """Opens the calls for the attempts of one backup."""

    def __init__(self, routings: Mapping[int, Routing]) -> None:
        self._routings = routings
        # The last instant has paused the writes for at most this long.
        self.pause_s = 0.0

    async def open(self, names: Mapping[int, MemberName]) -> list[NodeCall]:
        """Freeze the same instant at one node of each of these shards.  Raises NodeFailed.

        Returns the calls in the order of the shards.  The caller must cancel them.
        """
        sources = {
            shard: NodeCall(self._routings[shard], names[shard], shard) for shard in sorted(names)
        }
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(_cancel, sources)
            _check_members(sources, await self._freeze(sources))
            on_failure.pop_all()
        return list(sources.values())

    async def _freeze(self, sources: Calls) -> Responses:
        leaders = await self._at_each(sources, self._call_leader)
        loop = asyncio.get_running_loop()
        try:
            # Connections and logins must not lengthen the pause.  And a shard that is down fails
            # here, before it has paused the others.
            await self._ask(sources, log_pb2.BACKUP_STEP_PREPARE, ATTEMPT_TIMEOUT_S)
            await self._ask(leaders, log_pb2.BACKUP_STEP_PREPARE, ATTEMPT_TIMEOUT_S)
            paused_at = loop.time()
            paused = await self._ask(leaders, log_pb2.BACKUP_STEP_PAUSE, PAUSING_TIMEOUT_S)
            frozen = await self._ask(sources, log_pb2.BACKUP_STEP_DESCRIBE, RESPONSE_TIMEOUT_S)
        finally:
            _cancel(leaders)
        self.pause_s = loop.time() - paused_at
        _check_indexes(paused, frozen)
        return frozen

    async def _call_leader(self, shard: int) -> NodeCall:
        routing = self._routings[shard]
        leader = await routing.leader()
        return NodeCall(routing, leader.name, shard)

    async def _ask(self, calls: Calls, step: Any, timeout_s: float) -> Responses:
        return await self._at_each(
            calls, lambda shard: calls[shard].ask(log_pb2.BackupRequest(step=step), timeout_s)
        )

    async def _at_each[Result](
        self, shards: Iterable[int], action: Callable[[int], Awaitable[Result]]
    ) -> dict[int, Result]:
        """Run an action for all shards at once.  The first failure cancels the rest."""

        async def run(shard: int) -> Result:
            try:
                return await action(shard)
            except DistlogError as error:
                self._routings[shard].note_failure(error)
                raise NodeFailed(error, shard) from None

        try:
            async with asyncio.TaskGroup() as group:
                tasks = {shard: group.create_task(run(shard)) for shard in shards}
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None
        return {shard: task.result() for shard, task in tasks.items()}


def _cancel(calls: Calls) -> None:
    for call in calls.values():
        call.cancel()


def _check_indexes(paused: Responses, frozen: Responses) -> None:
    for shard, head in frozen.items():
        leader = paused[shard]
        if (head.cluster_id, head.raft_index) != (leader.cluster_id, leader.raft_index):
            problem = f"the leader of shard {shard} changed, or its pause ended before the backup"
            raise NodeFailed(NoLeader(problem, retry_delay_s=0.0), shard)


def _check_members(sources: Calls, frozen: Responses) -> None:
    """Refuse a node that the lowest answering shard does not list, such as a replaced one."""
    accepted = frozen[min(frozen)].shard_ids
    for shard, head in frozen.items():
        if accepted and head.cluster_id != accepted.get(shard):
            problem = f"the cluster does not accept it as shard {shard}: see `distlog shard list`"
            raise NodeFailed(InvalidRequest(sources[shard].title, problem), shard)

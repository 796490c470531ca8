"""Forwards four commands from a follower to the leader, for clients that cannot be redirected.

Kafka clients ask any node to create a topic, to issue a producer id, to change a topic's settings or to change ACLs, and they retry on the
same node.  A follower refuses all other writes and names the leader.  The leader does not know the client, so the follower must
catch up and check the permission first (`Caller.catch_up` in `server/kafka/caller.py`).

    follower   Delegate(number, topic, command) ->  leader   proposes the command, waits until it is applied
               <- Delegated(number, id, error)

If the leader changes meanwhile, the outcome is unknown.  All four commands are safe to retry: a topic is created only once, an unused
producer id is harmless, and settings and rules can be set again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from distlog import errors
from distlog.cluster.raft.messages import Delegate, Delegated, Message
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.raft.voter import Raft
from distlog.errors import DistlogError, OutcomeUnknown, Overloaded, UnrecognizedError

# The maximum number of delegated commands that a leader runs at the same time.
COUNT_MAX = 1000
CLASSES = {each.reason: each for each in errors.all_errors()}


class Delegation:
    """Sends delegated commands as a follower, and runs them as the leader."""

    def __init__(
        self,
        raft: Raft,
        transmit: Callable[[str, Message], None],
        carry_out: Callable[[str, bytes], Awaitable[int]],
    ) -> None:
        """carry_out(topic, command): runs a `Delegate` request on the leader; returns the new topic id or producer id, or 0."""
        self._raft = raft
        self._transmit = transmit
        self._carry_out = carry_out
        self._number = 0
        # Request number -> the leader that was asked, and the future for its reply.
        self.asked: dict[int, tuple[str, asyncio.Future[int]]] = {}
        # Tasks that run commands for other nodes.
        self._tasks: set[asyncio.Task[None]] = set()

    async def ask(self, topic: str, command: bytes = b"") -> int:
        """Send a `Delegate` request to the leader, and return the id in its reply.

        Raises the command's own errors, NoLeader, and OutcomeUnknown if the leader changes.  The caller must set a timeout.
        """
        leader = self._raft.leader_id
        if leader is None or leader not in self._raft.connected:
            raise no_leader("an election is under way, or too few nodes are up")
        self._number += 1
        number = self._number
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.asked[number] = (leader, future)
        self._transmit(leader, Delegate(self._raft.term, number, topic, command))
        try:
            return await future
        finally:
            del self.asked[number]

    def receive(self, sender: str, message: Delegate | Delegated) -> None:
        """Handle a request or a reply from another member."""
        if isinstance(message, Delegate):
            task = asyncio.get_running_loop().create_task(self._serve(sender, message))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return
        leader, future = self.asked.get(message.number, ("", None))
        if future is None or leader != sender or future.done():
            return
        if message.reason:
            future.set_exception(_error_of(message))
        else:
            future.set_result(message.id)

    async def _serve(self, sender: str, message: Delegate) -> None:
        found, error = 0, None
        try:
            if len(self._tasks) > COUNT_MAX:
                raise Overloaded(queue="commands for other nodes", limit=COUNT_MAX)
            found = await self._carry_out(message.topic, message.command)
        except DistlogError as raised:
            error = raised
        reason, fields = ("", {}) if error is None else (error.reason, error.metadata())
        self._transmit(sender, Delegated(self._raft.term, message.number, found, reason, fields))

    def progressed(self) -> None:
        """Fail the pending requests whose leader has changed or disconnected.  Call it after each step."""
        for leader, future in self.asked.values():
            is_gone = leader != self._raft.leader_id or leader not in self._raft.connected
            if is_gone and not future.done():
                future.set_exception(OutcomeUnknown(cause="the leader changed before it replied"))

    def close(self) -> None:
        """Fail all pending requests, and cancel the tasks that run commands for other nodes."""
        for _, future in self.asked.values():
            if not future.done():
                future.set_exception(no_leader("this node is stopping"))
        for task in self._tasks:
            task.cancel()


def _error_of(message: Delegated) -> DistlogError:
    found = CLASSES.get(message.reason)
    if found is None:
        return UnrecognizedError(unknown_reason=message.reason, message="the leader refused")
    return found.from_metadata(message.fields)

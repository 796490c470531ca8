"""The part of queues in a move between shards.

A lock cannot move, so the source pauses the moving partitions until their jobs have ended.  The
pause begins while the move is still COPYING, because QUIESCING also holds back transactions, whose
timeouts can be shorter than a worker needs for its reserved jobs.  The move waits for reserved jobs
too, because Celery gives them back only together with its connection.

Like the locks, that early pause is only in the leader's memory.  A new leader can hand out jobs
before the controller has asked it.  That costs only time, because QUIESCING counts the jobs again.
A replicated pause would need a higher cluster level for every move, and would stop the queue during
an outage of the controller.
"""

import asyncio
from collections.abc import Collection, Hashable

from distlog.base.display import count_text
from distlog.cluster.queues.running_queues import RunningQueues
from distlog.cluster.replica.attachment import Attachment
from distlog.state.shards.records import Move, MovePhase

# An early pause ends this long after the controller has last asked for it.
PAUSE_LEASE_S = 5.0


class JobCutover:
    """Pauses and counts the jobs that a move waits for.  Only a leader may call the methods."""

    def __init__(self, attachment: Attachment, running: RunningQueues) -> None:
        self._attachment = attachment
        self._running = running
        # Identifies the state of the moves that the dispatchers reflect.
        self._move_stamp: Hashable = None
        # Set for an instant whenever that state changes.
        self.moved = asyncio.Event()
        # The cutover of the last early pause, and the end of that pause in the time of the engine.
        self._paused_cutover: tuple[int, int] | None = None
        self._paused_until_s = 0.0

    def pause(self, move: Move) -> None:
        """Begin or prolong the early pause of a move's partitions."""
        self._paused_cutover = move.move_id, move.failure_count
        self._paused_until_s = self._running.now_s + PAUSE_LEASE_S
        self.follow_moves()

    def running_jobs(self, partition_ids: Collection[int]) -> str:
        """Describe the jobs that would run twice if these partitions moved now; "" if none."""
        self._running.lead()
        moving_ids = set(partition_ids)
        for name, stored in self._attachment.state.queues.by_name.items():
            count = 0
            for partition_id in moving_ids.intersection(stored.positions):
                queue = self._running.queue(name)
                if self._running.is_held_back(queue):
                    return f"the workers of the queue {name!r} are still joining a new leader"
                if (dispatcher := queue.current_dispatcher(partition_id)) is not None:
                    count += len(dispatcher.locks) + len(dispatcher.settling)
            if count:
                return f"the queue {name!r} has {count_text(count, 'running or reserved job')}"
        return ""

    def follow_moves(self) -> None:
        """End the locks of sealed partitions, and wake all takes, if a move has changed."""
        state = self._attachment.state
        is_paused_early = self._is_paused_early()
        stamp = state.topic_table.relocation_count, state.moves.last, is_paused_early
        if stamp == self._move_stamp:
            return
        self._move_stamp = stamp
        # Every pause ends here, for all partitions in one step, so that priorities hold.
        moves = state.moves
        self._running.paused_ids = moves.moving_ids if is_paused_early else moves.quiesced_ids
        for name in [each for each in self._running.by_name if each in state.queues.by_name]:
            queue = self._running.queue(name)
            for partition_id in list(queue.dispatchers):
                self._running.dispatcher(name, queue, partition_id)
            queue.wakeups.start_over()
        self.moved.set()
        self.moved.clear()

    def _is_paused_early(self) -> bool:
        move = self._attachment.state.moves.running
        if move is None or move.phase is not MovePhase.COPYING:
            return False
        is_same_cutover = self._paused_cutover == (move.move_id, move.failure_count)
        return is_same_cutover and self._running.now_s < self._paused_until_s

"""The part of queues in a move between shards."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Hashable

from distlog.cluster.queues.running_queues import RunningQueues
from distlog.cluster.replica.attachment import Attachment


class JobCutover:
    """Counts the jobs that a move waits for, and lets the dispatchers follow the move."""

    def __init__(self, attachment: Attachment, running: RunningQueues) -> None:
        self._attachment = attachment
        self._running = running
        # Identifies the state of the moves that the dispatchers reflect.
        self._move_stamp: Hashable = None
        # Set for an instant whenever that state changes.
        self.moved = asyncio.Event()

    def running_jobs(self, partition_ids: Collection[int]) -> str:
        """Describe the jobs that would run twice if these partitions moved now; "" if none."""
        self._running.lead()
        moving_ids = set(partition_ids)
        for name, stored in self._attachment.state.queues.by_name.items():
            count = 0
            for partition_id in moving_ids.intersection(stored.positions):
                queue = self._running.queue(name)
                position = stored.positions[partition_id]
                if self._running.is_held_back(queue, position):
                    return f"the workers of the queue {name!r} are still joining a new leader"
                dispatcher = queue.dispatchers.get(partition_id)
                if dispatcher is not None and dispatcher.position is position:
                    count += len(dispatcher.locks) + len(dispatcher.settling)
            if count:
                return f"the queue {name!r} has {count} running {'job' if count == 1 else 'jobs'}"
        return ""

    def follow_moves(self) -> None:
        """Let all takes look again if partitions have come, gone, or may deliver again."""
        state = self._attachment.state
        stamp = state.topic_table.relocation_count, state.moves.last
        if stamp == self._move_stamp:
            return
        self._move_stamp = stamp
        for name in [each for each in self._running.by_name if each in state.queues.by_name]:
            queue = self._running.queue(name)
            for partition_id in list(queue.dispatchers):
                self._running.dispatcher(name, queue, partition_id)
            queue.wakeups.start_over()
        self.moved.set()
        self.moved.clear()

"""Runs the blocking steps of reads, for as long as the node keeps the state that they read."""

from collections.abc import Callable
from typing import Any

from distlog.base.runtime import Worker
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.replica.attachment import Attachment


class ReadWorker:
    """Ends a read after its current step if the node installs a snapshot.

    The node waits only for the steps that are submitted.  A later step would read closed logs.
    """

    def __init__(self, attachment: Attachment, worker: Worker) -> None:
        self._attachment = attachment
        self._worker = worker

    async def submit[Result](self, step: Callable[..., Result], *arguments: Any) -> Result:
        """Return the result of a step.  Raises NoLeader if the node gives up its state."""
        replica = self._attachment.replica
        result = await self._worker.submit(step, *arguments)
        if self._attachment.attached is not replica:
            raise no_leader("this node went over to a copied checkpoint during the read")
        return result

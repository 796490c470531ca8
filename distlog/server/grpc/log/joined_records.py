"""Joins the records that wait together on one ProduceStream, so that they share a command.

Proposing, storing and applying a command costs more than reading its request.  Only consecutive
requests are joined, so a refusal still ends the stream with no later record written.
"""

import asyncio

from distlog.cluster.writes import Writes
from distlog.records.block import ATTRIBUTE_KAFKA, Block
from distlog.records.partitions import TopicPartition
from distlog.state.results import AppendResult

# A read of one record checks its whole batch, so the batches stay short.
RECORD_COUNT_MAX = 128
SIZE_MAX = 64 << 10


def is_joinable(block: Block) -> bool:
    """Tell whether the block of one record may share a batch with others."""
    return not block.attributes & ATTRIBUTE_KAFKA and not block.due_ms


class JoinedRecords:
    """The records of one stream that are not proposed yet.  They wait for one step of the loop."""

    def __init__(self, writes: Writes) -> None:
        self._writes = writes
        self._loop = asyncio.get_running_loop()
        self._blocks: list[Block] = []
        # The rest describes `_blocks`, while there are any.
        self._size = 0
        self._partition: TopicPartition
        self._result: asyncio.Future[AppendResult]
        # The error with which the leader has refused some records at once.  The stream must propose
        # nothing after it.
        self.refusal: Exception | None = None

    def add(
        self, partition: TopicPartition, block: Block
    ) -> tuple[asyncio.Future[AppendResult], int]:
        """Return the result of the record's batch, and the number of the record in that batch.

        Raises `refusal`.
        """
        if not self._has_room(partition, block):
            self.flush()
            self._partition = partition
            self._result = self._loop.create_future()
            self._loop.call_soon(self._propose)
        self._blocks.append(block)
        self._size += len(block.frames)
        return self._result, len(self._blocks) - 1

    def flush(self) -> None:
        """Propose the waiting records now, before a later one.  Raises `refusal`."""
        self._propose()
        if self.refusal is not None:
            raise self.refusal

    def _has_room(self, partition: TopicPartition, block: Block) -> bool:
        return (
            0 < len(self._blocks) < RECORD_COUNT_MAX
            and self._size + len(block.frames) <= SIZE_MAX
            and partition == self._partition
            and block.attributes == self._blocks[0].attributes
        )

    def _propose(self) -> None:
        blocks = self._blocks
        self._blocks = []
        self._size = 0
        # The result is cancelled if the stream has ended.
        if not blocks or self._result.done():
            return
        try:
            block = Block.join(blocks)
            self._writes.propose_append_for(self._result, self._partition, block, is_kafka=False)
        except Exception as error:
            self.refusal = error.with_traceback(None)
            self._result.set_exception(error)

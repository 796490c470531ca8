"""The call AppendMirrored: appends another cluster's batches to a mirror topic."""

from collections.abc import Sequence
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import Worker
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import InvalidRequest, RecordTooLarge
from distlog.records.block import Block
from distlog.records.kafka.mirrored import BATCH_COUNT_MAX, mirrored_block
from distlog.records.kafka.refusals import BatchRefused, BatchTooLarge
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import charged
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.requests import partition_of
from distlog.server.grpc.handling.throttling import stream_meter
from distlog.state.kinds.appends import KAFKA_BATCH_HEADROOM

# The batches in one job of the worker.  The checks of other writes run between two jobs.
BATCHES_PER_JOB = 16


class MirrorCall:
    """Checks all batches of a request, and then proposes them."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits, worker: Worker | None) -> None:
        """Create the call.  Without a worker, the event loop checks the batches."""
        self._log = log
        self._limits = limits
        self._worker = worker

    async def run(
        self, request: log_pb2.AppendMirroredRequest, call: Call
    ) -> log_pb2.AppendMirroredResponse:
        """Append the batches; answer when all are acknowledged."""
        partition = partition_of(request)
        blocks = await self._blocks(request.batches)
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.writes.append_mirrored(
                partition,
                blocks,
                source=request.source,
                offset=request.expected_offset,
                start_offset=request.start_offset,
            )
        return log_pb2.AppendMirroredResponse()

    async def _blocks(self, batches: Sequence[bytes]) -> list[Block]:
        """Return the batches as checked blocks.  Raises InvalidRequest and RecordTooLarge."""
        if not 1 <= len(batches) <= BATCH_COUNT_MAX:
            raise InvalidRequest("batches", f"send 1 to {BATCH_COUNT_MAX}, not {len(batches)}")
        # The topic's own limit may have been higher when the source took a record.
        size_max = self._limits.topic_record_size_max + KAFKA_BATCH_HEADROOM
        blocks: list[Block] = []
        for first in range(0, len(batches), BATCHES_PER_JOB):
            check = partial(_checked, batches[first : first + BATCHES_PER_JOB], size_max)
            if self._worker is None:
                blocks += check()
            else:
                blocks += await self._worker.submit(charged(stream_meter(), check))
        return blocks


def _checked(batches: Sequence[bytes], size_max: int) -> list[Block]:
    try:
        return [mirrored_block(batch, size_max) for batch in batches]
    except BatchTooLarge as error:
        raise RecordTooLarge(error.size, error.size_max) from None
    except BatchRefused as error:
        raise InvalidRequest("batches", str(error)) from None

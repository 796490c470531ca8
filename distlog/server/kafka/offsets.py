"""ListOffsets and OffsetForLeaderEpoch: find the offset of the start, the end, a time or the end of a term."""

from __future__ import annotations

import struct
from collections.abc import Sequence

from distlog.base.runtime import Worker
from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.cluster.replica.status import Consistency
from distlog.errors import DistlogError
from distlog.records.kafka import first_at_or_after
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import RefusalConfirmer, confirm
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT32, NO_THROTTLE
from distlog.server.kafka.error_codes import Code, code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.pacing import paced
from distlog.server.kafka.permission import KafkaRefusal, refusal_of
from distlog.server.kafka.reading import PartitionNumbers

# Special values instead of a time: the end, the start, the record with the greatest time, and the first record on the nodes' own disks.
END, START, LATEST, LOCAL_START = -1, -2, -3, -4
# The same for records in other storage, of which distlog has none.
ELSEWHERE = (-5, -6)
# partition i32, error i16, timestamp i64, offset i64
OFFSET_OF = struct.Struct(">ihqq")
# error i16, partition i32, leader epoch i32, end offset i64
END_OF_EPOCH = struct.Struct(">hiiq")
UNKNOWN = -1
EPOCH_MAX = (1 << 31) - 1
# Enough for one batch: a read returns at least one.
ONE_BATCH = 1


class OffsetsService:
    """Answers both requests."""

    def __init__(self, log: ReplicatedLog, limits: KafkaLimits, worker: Worker) -> None:
        """worker: unpacks batches."""
        self._log = log
        self._limits = limits
        self._worker = worker

    async def list_offsets(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a ListOffsets."""
        access = request.caller.enter(request.api)
        encoding, version = request.encoding, request.version
        body: PartitionNumbers = request.body
        refusal = await self._refusal_of_all()
        refusals = RefusalConfirmer(self._log, self._limits.read_timeout_s)
        parts = [INT32.pack(request.correlation_id), encoding.end]
        parts += (
            NO_THROTTLE if version >= 2 else b"",
            encoding.count(len(body.topics)),
        )
        async for name, partitions in paced(body.topics):
            refused = refusal or refusal_of(name, access)
            parts += encoding.text(name), encoding.count(len(partitions))
            async for partition, wanted in paced(partitions):
                code, timestamp_ms, offset = refused.code if refused else 0, UNKNOWN, UNKNOWN
                if not code:
                    code, timestamp_ms, offset = await self._offset_of(
                        name, partition, wanted, refusals
                    )
                code = request.note(code)
                parts.append(OFFSET_OF.pack(partition, code, timestamp_ms, offset))
                # The epoch of the record is left out.  Clients do not need it.
                parts += INT32.pack(UNKNOWN) if version >= 4 else b"", encoding.end
            parts.append(encoding.end)
        return (b"".join((*parts, encoding.end)),)

    async def _refusal_of_all(self) -> KafkaRefusal | None:
        """Return why this node cannot tell the end of logs; None: it leads, and knows every acknowledged record."""
        if not self._log.is_leader:
            return KafkaRefusal(Code.NOT_LEADER_OR_FOLLOWER, "another node leads")
        try:
            await confirm(self._log, self._limits.read_timeout_s)
        except DistlogError as error:
            return KafkaRefusal(code_of(error), str(error))
        return None

    async def _offset_of(
        self, topic: str, partition: int, wanted: int, refusals: RefusalConfirmer
    ) -> tuple[int, int, int]:
        """Return error, timestamp and offset."""
        if partition < 0:
            return Code.UNKNOWN_TOPIC_OR_PARTITION, UNKNOWN, UNKNOWN
        log = TopicPartition(topic, partition)
        try:
            extent = self._log.extent(log)
            if wanted == END:
                return 0, UNKNOWN, extent.high_watermark
            if wanted in (START, LOCAL_START):
                return 0, UNKNOWN, extent.start_offset
            if wanted == LATEST:
                return 0, *await self._latest_record(log)
            if wanted in ELSEWHERE:
                return 0, UNKNOWN, UNKNOWN
            if wanted < 0:
                return Code.UNSUPPORTED_VERSION, UNKNOWN, UNKNOWN
            return 0, *await self._first_record_at(log, wanted)
        except DistlogError as error:
            return code_of(await refusals.confirmed(error)), UNKNOWN, UNKNOWN

    async def _latest_record(self, log: TopicPartition) -> tuple[int, int]:
        """Return time and offset of the record with the greatest time; -1, -1 if there is none."""
        position = await self._log.latest_record(log)
        if position.timestamp_ms is None:
            return UNKNOWN, UNKNOWN
        return position.timestamp_ms, position.offset

    async def _first_record_at(self, log: TopicPartition, timestamp_ms: int) -> tuple[int, int]:
        """Return time and offset of the first record with this time or a later one; -1, -1 if there is none."""
        position = await self._log.offset_for_time(log, timestamp_ms, consistency=Consistency.LOCAL)
        offset = position.offset
        while offset < self._log.extent(log).high_watermark:
            batches = await self._log.read(
                log, offset, size_max=ONE_BATCH, consistency=Consistency.LOCAL
            )
            for batch in batches:
                found = await self._worker.submit(first_at_or_after, batch, timestamp_ms)
                if found is not None:
                    # The log may have been trimmed within the batch.
                    return found[1], max(found[0], offset)
                offset = batch.base_offset + batch.record_count
        return UNKNOWN, UNKNOWN

    async def offset_for_leader_epoch(self, request: Request) -> Sequence[bytes]:
        """Return the answer to an OffsetForLeaderEpoch.

        Logs hold only committed records, so no consumer has read what another term has replaced.
        """
        access = request.caller.enter(request.api)
        body: PartitionNumbers = request.body
        encoding, topics = request.encoding, body.topics
        refusal = await self._refusal_of_all()
        refusals = RefusalConfirmer(self._log, self._limits.read_timeout_s)
        parts = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
        parts.append(encoding.count(len(topics)))
        async for name, partitions in paced(topics):
            refused = refusal or refusal_of(name, access)
            parts += encoding.text(name), encoding.count(len(partitions))
            async for partition, wanted in paced(partitions):
                code, epoch, end = refused.code if refused else 0, UNKNOWN, UNKNOWN
                if not code:
                    code, epoch, end = await self._epoch_end(name, partition, wanted, refusals)
                code = request.note(code)
                parts += END_OF_EPOCH.pack(code, partition, epoch, end), encoding.end
            parts.append(encoding.end)
        return (b"".join((*parts, encoding.end)),)

    async def _epoch_end(
        self, topic: str, partition: int, epoch: int, refusals: RefusalConfirmer
    ) -> tuple[int, int, int]:
        """Return the error, the last epoch up to `epoch` with records, and its end."""
        if partition < 0 or epoch < 0:
            return Code.UNKNOWN_TOPIC_OR_PARTITION, UNKNOWN, UNKNOWN
        try:
            found, end = await self._log.epoch_end(TopicPartition(topic, partition), epoch)
        except DistlogError as error:
            return code_of(await refusals.confirmed(error)), UNKNOWN, UNKNOWN
        return 0, min(found, EPOCH_MAX), end

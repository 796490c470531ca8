"""DescribeLogDirs: the sizes of partitions on the disk of this node."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Collection, Sequence

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.cluster.replica.status import TopicDescription
from distlog.errors import DistlogError
from distlog.server.common.deadlines import confirm_if_possible
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT16, INT32, INT64, NO_THROTTLE, Encoding
from distlog.server.kafka.error_codes import Code, code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.permission import cluster_refusal_of
from distlog.server.kafka.reading import DescribeLogDirs

# partition i32, size i64, records that it lacks i64, whether it is moving to another directory
PARTITION = struct.Struct(">iqq?")
UNKNOWN = -1
# Partitions that are described in one step of the event loop.
PARTITIONS_PER_STEP = 200


class LogDirsService:
    """Answers DescribeLogDirs."""

    def __init__(
        self,
        log: ReplicatedLog,
        limits: KafkaLimits,
        directory: str,
        disk_free_size: Callable[[], int],
    ) -> None:
        """directory: that of the node's data.  disk_free_size(): free bytes on its disk; raises DistlogError."""
        self._log = log
        self._timeout_s = limits.read_timeout_s
        self._directory = directory
        self._disk_free_size = disk_free_size

    async def describe_log_dirs(self, request: Request) -> Sequence[bytes]:
        """Return the answer: one directory, with the partitions in the request."""
        encoding, version = request.encoding, request.version
        refusal = cluster_refusal_of(request.caller.enter(request.api))
        code = refusal.code if refusal else Code.NONE
        topics: list[bytes] = []
        if not refusal:
            try:
                topics = await self._topics(request)
            except DistlogError as error:
                code = code_of(error)
        request.note(code)
        parts = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
        parts.append(INT16.pack(code) if version >= 3 else b"")
        if refusal:
            # Only clients with the permission learn the directory.
            return (b"".join((*parts, encoding.count(0), encoding.end)),)
        parts += encoding.count(1), INT16.pack(code), encoding.text(self._directory)
        parts += encoding.count(len(topics)), *topics
        if version >= 4:
            parts += INT64.pack(UNKNOWN), INT64.pack(self._free_size())
        # Partitions may be put there.
        parts.append(b"\0" if version >= 5 else b"")
        return (b"".join((*parts, encoding.end, encoding.end)),)

    def _free_size(self) -> int:
        try:
            return self._disk_free_size()
        except DistlogError:
            return UNKNOWN

    async def _topics(self, request: Request) -> list[bytes]:
        """Return the part of the answer for each topic.  Raises NoLeader while this node has no state."""
        body: DescribeLogDirs = request.body
        wanted: dict[str, set[int]] | None = None
        if body.topics is not None:
            wanted = {}
            for name, partitions in body.topics:
                wanted.setdefault(name, set()).update(partitions)
        found = []
        await confirm_if_possible(self._log, self._timeout_s)
        for page in self._log.topic_pages(PARTITIONS_PER_STEP):
            for topic in page:
                if wanted is None:
                    found.append(_topic(request.encoding, topic, None))
                elif topic.name in wanted:
                    found.append(_topic(request.encoding, topic, wanted[topic.name]))
            await asyncio.sleep(0)
        return found


def _topic(encoding: Encoding, topic: TopicDescription, wanted: Collection[int] | None) -> bytes:
    """Return the part of the answer for one topic.  wanted: partitions; None: all."""
    rows = [
        PARTITION.pack(partition, size, 0, False) + encoding.end
        for partition, size in enumerate(each.size for each in topic.partitions)
        if wanted is None or partition in wanted
    ]
    return b"".join((encoding.text(topic.name), encoding.count(len(rows)), *rows, encoding.end))

"""Reads the records of one key, by ConsumeKey."""

from typing import Literal

from distlog.api.log.v1 import log_pb2
from distlog.client.arguments import bytes_of, check_texts, topic_name, whole_number
from distlog.client.producing.partitioning import KnownPartitions
from distlog.client.transport.attempts import Deadline, naming_transactions
from distlog.client.transport.nodes import attempt_of
from distlog.client.transport.placement import forget_placement, placement_of, read_partition
from distlog.client.transport.responses import record_of
from distlog.client.transport.routing import Routing
from distlog.client.values import Record
from distlog.errors import InvalidRequest, OffsetOutOfRange, PartitionCountChanged, TopicNotFound
from distlog.records.partitions import partition_of_key


class KeyRead:
    """One call of `Client.history` or `Client.last_record`."""

    def __init__(
        self,
        routing: Routing,
        partitions: KnownPartitions,
        timeout_s: float,
        topic: str,
        key: bytes,
        *,
        local: bool,
        prefer: str,
    ) -> None:
        """Check the arguments.  Raises TypeError and InvalidRequest."""
        check_texts(prefer=prefer or None)
        self._routing = routing
        self._partitions = partitions
        self._topic = topic_name(topic)
        self._key = bytes_of(key, "a key")
        self._consistency = log_pb2.CONSISTENCY_LOCAL if local else log_pb2.CONSISTENCY_LINEARIZABLE
        self._prefer = prefer
        self._timeout_s = timeout_s

    async def last_record(self) -> Record | None:
        page = await self._page(log_pb2.ConsumeKeyRequest(latest_only=True))
        return next(iter(_records_of(page)), None)

    async def history(self, start: int | Literal["earliest"]) -> list[Record]:
        if start == "earliest":
            first = log_pb2.ConsumeKeyRequest(from_earliest=True)
        elif isinstance(start, str):
            raise InvalidRequest("start", f'must be an offset or "earliest", not {start!r}')
        else:
            first = log_pb2.ConsumeKeyRequest(offset=whole_number("start", start))
        deadline = Deadline(self._timeout_s)
        while True:
            try:
                return await self._pages(first)
            except OffsetOutOfRange:
                # A trim has overtaken the read.
                if not (first.from_earliest and deadline.allows()):
                    raise

    async def _pages(self, first: log_pb2.ConsumeKeyRequest) -> list[Record]:
        page = await self._page(first)
        topic_id = page.topic_id
        records = _records_of(page)
        while page.HasField("next_offset"):
            page = await self._page(log_pb2.ConsumeKeyRequest(offset=page.next_offset))
            if page.topic_id != topic_id:
                raise TopicNotFound(f"{self._topic} with id {topic_id}")
            records += _records_of(page)
        return records

    async def _page(self, request: log_pb2.ConsumeKeyRequest) -> log_pb2.ConsumeKeyResponse:
        """Complete a request, and send it to the shard of the key."""
        routing = self._routing
        deadline = Deadline(self._timeout_s)
        request.topic = self._topic
        request.key = self._key
        request.consistency = self._consistency
        attempt = attempt_of(lambda node: node.log.ConsumeKey, request)
        while True:
            if routing.shards.by_number:
                # The shard of a wrong partition may be down.
                placement = await placement_of(routing, self._topic, deadline)
                self._partitions.learn(self._topic, len(placement.shards))
            # The node corrects a wrong number.  So a local read needs no lookup at a leader.
            request.partition_count = self._partitions.count(self._topic)
            partition = partition_of_key(self._key, request.partition_count)
            request.partition = partition
            try:
                with naming_transactions(routing.names_text):
                    return await read_partition(
                        routing, self._topic, partition, attempt, deadline, self._prefer
                    )
            except PartitionCountChanged as error:
                self._partitions.learn(self._topic, error.partition_count)
                forget_placement(routing, self._topic, error)
                if not deadline.allows():
                    raise


def _records_of(page: log_pb2.ConsumeKeyResponse) -> list[Record]:
    return [record_of(each, of_several=page.partition_count > 1) for each in page.records]

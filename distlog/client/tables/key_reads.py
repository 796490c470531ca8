"""The methods of `Client` that read the records of one key, by ConsumeKey."""

from collections.abc import Awaitable
from typing import Literal

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import AdminCalls
from distlog.client.arguments import bytes_of, check_texts, topic_name, whole_number
from distlog.client.producing.partitioning import KnownPartitions
from distlog.client.transport.attempts import key_wait_ms, naming_transactions
from distlog.client.transport.nodes import RemoteNode, attempt_of
from distlog.client.transport.placement import forget_placement, placement_of, read_partition
from distlog.client.transport.responses import record_of
from distlog.client.transport.routing import FailureTimes, Routing
from distlog.client.values import Record
from distlog.errors import InvalidRequest, OffsetOutOfRange, PartitionCountChanged, TopicNotFound
from distlog.records.partitions import partition_of_key


class KeyMethods(AdminCalls):
    def __init__(self, routing: Routing, timeout_s: float) -> None:
        super().__init__(routing, timeout_s)
        self._key_partitions = KnownPartitions()
        # A node that is down, cut off, or still building its indexes would delay every read.
        self._key_failures: FailureTimes = {}

    async def history(
        self,
        topic: str,
        key: bytes,
        *,
        start: int | Literal["earliest"] = 0,
        local: bool = False,
        prefer: str = "",
    ) -> list[Record]:
        """Return the committed records of a key, oldest first, tombstones included.

        The topic needs the config `distlog.key.index.enable`.

        Args:
            topic: The name of the topic.
            key: The key.
            start: Leave out the records before this offset.  With "earliest", it is no error if
                retention or a trim has removed the first records.
            local: Whether the node answers from its own log alone.  Otherwise the result has every
                write that was acknowledged before the call.
            prefer: The address of the node to ask first.

        Raises:
            OffsetOutOfRange: The partition was trimmed beyond `start`, so records may be missing.
                Or the read is not local, and `start` lies beyond the end of the partition.
            TransactionOpen: An open transaction hid a record of the key until the timeout.
            InvalidRequest: The topic has no key index.
            KeyIndexFull: The node has no memory for the newest records of the index.
            TopicNotFound: The topic does not exist.
        """
        request = _key_request(topic, key, local, prefer)
        if start == "earliest":
            request.from_earliest = True
        elif isinstance(start, str):
            raise InvalidRequest("start", f'must be an offset or "earliest", not {start!r}')
        else:
            request.offset = whole_number("start", start)
        deadline = self._deadline()
        while True:
            try:
                return await self._key_pages(request, prefer)
            except OffsetOutOfRange:
                # A trim has overtaken the read.
                if not (request.from_earliest and deadline.allows()):
                    raise

    async def last_record(
        self, topic: str, key: bytes, *, local: bool = False, prefer: str = ""
    ) -> Record | None:
        """Return the last committed record of a key, even a tombstone; None if it has none.

        Takes the arguments of `history`, except `start`, and raises its errors.
        """
        request = _key_request(topic, key, local, prefer)
        request.latest_only = True
        page = await self._key_page(request, prefer)
        return next(iter(_records_of(page)), None)

    async def _key_pages(self, first: log_pb2.ConsumeKeyRequest, prefer: str) -> list[Record]:
        page = await self._key_page(first, prefer)
        topic_id = page.topic_id
        records = _records_of(page)
        while page.HasField("next_offset"):
            request = log_pb2.ConsumeKeyRequest(
                topic=first.topic,
                key=first.key,
                consistency=first.consistency,
                offset=page.next_offset,
            )
            page = await self._key_page(request, prefer)
            if page.topic_id != topic_id:
                raise TopicNotFound(f"{first.topic} with id {topic_id}")
            records += _records_of(page)
        return records

    async def _key_page(
        self, request: log_pb2.ConsumeKeyRequest, prefer: str
    ) -> log_pb2.ConsumeKeyResponse:
        """Give a request its partition, and send it to that partition's shard."""
        routing = self._routing
        topic = request.topic
        deadline = self._deadline()
        send = attempt_of(lambda node: node.log.ConsumeKey, request)
        failed_at = None if prefer else self._key_failures

        def attempt(node: RemoteNode, timeout_s: float) -> Awaitable[log_pb2.ConsumeKeyResponse]:
            request.wait_max_ms = key_wait_ms(timeout_s)
            return send(node, timeout_s)

        while True:
            if routing.shards.by_number:
                # The shard of a wrong partition may be down.
                placement = await placement_of(routing, topic, deadline)
                self._key_partitions.learn(topic, len(placement.shards))
            # The node corrects a wrong number.  So a local read needs no lookup at a leader.
            request.partition_count = self._key_partitions.count(topic)
            partition = partition_of_key(request.key, request.partition_count)
            request.partition = partition
            try:
                with naming_transactions(routing.names_text):
                    return await read_partition(
                        routing, topic, partition, attempt, deadline, prefer, failed_at
                    )
            except PartitionCountChanged as error:
                self._key_partitions.learn(topic, error.partition_count)
                forget_placement(routing, topic, error)
                if not deadline.allows():
                    raise


def _key_request(topic: str, key: bytes, local: bool, prefer: str) -> log_pb2.ConsumeKeyRequest:
    """Check the arguments of a read, and begin its request."""
    check_texts(prefer=prefer or None)
    return log_pb2.ConsumeKeyRequest(
        topic=topic_name(topic),
        key=bytes_of(key, "a key"),
        consistency=log_pb2.CONSISTENCY_LOCAL if local else log_pb2.CONSISTENCY_LINEARIZABLE,
    )


def _records_of(page: log_pb2.ConsumeKeyResponse) -> list[Record]:
    return [record_of(each, of_several=page.partition_count > 1) for each in page.records]

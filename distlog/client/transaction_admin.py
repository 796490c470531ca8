"""The calls that show and abort the transactions of Kafka producers, and their values."""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.client.arguments import topic_name
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.routing import Routing


@dataclass(frozen=True, slots=True)
class TransactionSummary:
    """The latest transaction of a Kafka producer's transactional id.

    Attributes:
        transactional_id: The `transactional.id` of the Kafka producer.
        state: "open", "committed" or "aborted"; "empty" before the producer's first transaction.
        producer_id: The id that the cluster gave the producer.
        epoch: Grows each time that the id is opened again.
        timeout_ms: The cluster aborts a transaction that is open for longer.
        age_ms: How long the transaction has been open; 0 if it is not open.
        partition_count: The number of partitions that an open transaction has written to.
        held_count: The number of offsets in them that readers cannot reach yet.
        awaited_shards: The shards that have not applied the transaction's end yet.  While it is
            open: the shards that do not answer, whose partitions are not counted.
    """

    transactional_id: str
    state: str
    producer_id: int
    epoch: int
    timeout_ms: int
    age_ms: int
    partition_count: int
    held_count: int
    awaited_shards: tuple[int, ...] = field(default=(), kw_only=True)


@dataclass(frozen=True, slots=True)
class TransactionPartition:
    """A partition whose committed reads stop at `first_offset` until the transaction ends.

    Attributes:
        topic: The name of the topic.
        partition: The number of the partition.
        first_offset: The offset of the transaction's first record.
        high_watermark: One past the last committed record.
    """

    topic: str
    partition: int
    first_offset: int
    high_watermark: int


@dataclass(frozen=True, slots=True)
class TransactionDescription(TransactionSummary):
    """A transaction, and what it holds back.

    Attributes:
        partitions: The partitions whose readers the transaction holds back.
        groups: The groups whose offsets the transaction will commit.  Their new members wait for
            its end.
    """

    partitions: tuple[TransactionPartition, ...]
    groups: tuple[str, ...]


class TransactionAdmin:
    """Sends the calls about transactions, which `Client` documents, to the leader."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing

    async def list(self, topic: str, deadline: Deadline) -> Sequence[TransactionSummary]:
        request = log_pb2.ListTransactionsRequest(topic=topic_name(topic))
        response: log_pb2.ListTransactionsResponse = await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.cluster.ListTransactions(request, timeout=timeout_s),
            deadline,
        )
        return [TransactionSummary(**_summary_values(each)) for each in response.transactions]

    async def describe(self, transactional_id: str, deadline: Deadline) -> TransactionDescription:
        request = log_pb2.DescribeTransactionRequest(transactional_id=transactional_id)
        response: log_pb2.DescribeTransactionResponse = await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.cluster.DescribeTransaction(request, timeout=timeout_s),
            deadline,
        )
        partitions = (
            TransactionPartition(**values_of(TransactionPartition, each))
            for each in response.partitions
        )
        summary = _summary_values(response.transaction)
        return TransactionDescription(
            **summary, partitions=tuple(partitions), groups=tuple(response.groups)
        )

    async def abort(self, transactional_id: str, deadline: Deadline) -> None:
        request = log_pb2.AbortTransactionRequest(transactional_id=transactional_id)
        await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.cluster.AbortTransaction(request, timeout=timeout_s),
            deadline,
        )


def _summary_values(message: log_pb2.TransactionSummary) -> dict[str, Any]:
    values = values_of(TransactionSummary, message)
    return values | {"awaited_shards": tuple(message.awaited_shards)}


def values_of(kind: type, message: object) -> dict[str, Any]:
    """Return the fields of a message that have the names of a dataclass's fields."""
    return {each.name: getattr(message, each.name) for each in fields(kind)}

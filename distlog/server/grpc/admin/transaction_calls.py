"""The calls with which operators find and end the Kafka transactions that hold readers back."""

import asyncio
from collections.abc import Sequence
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.shards.transactions import Holdings
from distlog.errors import TopicNotFound, TransactionNotFound
from distlog.server.common.deadlines import confirm, write_deadline
from distlog.server.common.gate import CHECKS_PER_STEP, Access
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.requests import check_topic, check_transactional_id
from distlog.state.transactions.table import Transaction


class TransactionCalls:
    """Serves ListTransactions, DescribeTransaction and AbortTransaction, on the leader."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits

    async def list(
        self, request: log_pb2.ListTransactionsRequest, call: Call
    ) -> log_pb2.ListTransactionsResponse:
        """Return the open transactions that the caller may describe, the oldest first.

        Before them come the transactions whose end has not reached all their shards.
        """
        check_topic(request.topic)
        await self._confirm()
        response = log_pb2.ListTransactionsResponse()
        shards = self._log.shard_transactions
        rows = (*shards.ending_rows(), *self._log.transactions.table.open_rows())
        topic_shards = self._shards_of(request.topic, call.access)
        for count, (row, foreign) in enumerate((await shards.holdings(rows)).items(), 1):
            if call.access is None or call.access.allows_transaction(row.transactional_id):
                found = await self._described(row, foreign, (), call.access)
                may_hold = topic_shards.intersection(foreign.awaited_shards)
                if may_hold or request.topic in ("", *(each.topic for each in found.partitions)):
                    response.transactions.append(found.transaction)
            if count % CHECKS_PER_STEP == 0:
                await asyncio.sleep(0)
        return response

    def _shards_of(self, topic: str, access: Access | None) -> set[int]:
        if not topic or (access is not None and not access.allows(topic)):
            return set()
        try:
            return set(self._log.reads.placement(topic))
        except TopicNotFound:
            return set()

    async def describe(
        self, request: log_pb2.DescribeTransactionRequest, call: Call
    ) -> log_pb2.DescribeTransactionResponse:
        """Return an id's latest transaction, with the partitions and groups that it holds back."""
        check_transactional_id(request.transactional_id)
        await self._confirm()
        row = self._log.transactions.table.find(request.transactional_id)
        if row is None:
            raise TransactionNotFound(request.transactional_id)
        groups = self._log.transactions.table.staged.groups_of(row.transactional_id)
        foreign = await self._log.shard_transactions.holdings([row])
        return await self._described(row, foreign[row], groups, call.access)

    async def abort(
        self, request: log_pb2.AbortTransactionRequest, call: Call
    ) -> log_pb2.AbortTransactionResponse:
        """Abort the open transaction of an id, and fence its producer."""
        check_transactional_id(request.transactional_id)
        preconditions = self._log.admin.preconditions
        check = partial(preconditions.check_transaction, if_version=request.if_version)
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.transactions.abort(request.transactional_id, check)
        return log_pb2.AbortTransactionResponse()

    async def _confirm(self) -> None:
        self._log.transactions.lead()
        await confirm(self._log, self._limits.read_timeout_s)

    async def _described(
        self, row: Transaction, foreign: Holdings, groups: Sequence[str], access: Access | None
    ) -> log_pb2.DescribeTransactionResponse:
        """Describe a transaction, without the topics and groups hidden from the caller."""
        transactions = self._log.transactions
        held = sorted(transactions.held_by(row) + foreign.held)
        if access is not None:
            topics = await access.allowed(access.allows, (each.topic for each in held))
            held = [each for each in held if each.topic in topics]
            groups = sorted(await access.allowed(access.allows_group, groups))
        return log_pb2.DescribeTransactionResponse(
            transaction=log_pb2.TransactionSummary(
                transactional_id=row.transactional_id,
                state=row.state.name.lower(),
                producer_id=row.producer_id,
                epoch=row.epoch,
                timeout_ms=row.timeout_ms,
                age_ms=transactions.age_ms(row),
                partition_count=len(held),
                held_count=sum(each.high_watermark - each.first_offset for each in held),
                awaited_shards=foreign.awaited_shards,
                version=self._log.admin.preconditions.transaction_version(row),
            ),
            partitions=[log_pb2.TransactionPartition(**each._asdict()) for each in held],
            groups=groups,
        )

"""The call Transact: atomically appends to several partitions and commits a group's offsets.

TransactIf in `key_calls.py` takes the same steps.
"""

import asyncio
from dataclasses import replace
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.writes import ATOMIC_APPEND_COUNT_MAX, NewAppend
from distlog.errors import DistlogError, GroupProtocolMismatch, InvalidRequest
from distlog.server.common.deadlines import confirmed_refusal
from distlog.server.common.gate import CHECKS_PER_STEP, DEFAULT_TOPIC
from distlog.server.grpc.groups.group_service import KAFKA
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.requests import (
    check_count,
    check_default_batch_partition,
    check_partition_count,
    partition_of,
)
from distlog.server.grpc.log.blocks import RECORD_COUNT_MAX
from distlog.server.grpc.log.produce import ProduceCalls, stamp_of
from distlog.state.commands import Atomic
from distlog.state.groups.classic import MemberRefused
from distlog.state.groups.stored import OUTSIDE
from distlog.state.kinds.appends import ANY_PREVIOUS_OFFSET
from distlog.state.results import AtomicResult

type AnyTransactRequest = log_pb2.TransactRequest | log_pb2.TransactIfRequest


class TransactCall:
    """Checks a transaction, and proposes it."""

    def __init__(self, log: ReplicatedLog, produce: ProduceCalls) -> None:
        self._produce = produce
        self._log = log

    async def transact(
        self, request: log_pb2.TransactRequest, call: Call
    ) -> log_pb2.TransactResponse:
        """Write all parts or none; answer when they are acknowledged."""
        appends = await self.appends_of(request)
        try:
            outcome = self._log.writes.propose_atomic(
                appends, partial(self.completed, request=request)
            )
        except DistlogError as error:
            timeout_s = self._produce.limits.read_timeout_s
            raise await confirmed_refusal(self._log, error, timeout_s) from None
        return await self.response_to(outcome)

    async def response_to(self, outcome: asyncio.Future[AtomicResult]) -> log_pb2.TransactResponse:
        """Wait until a proposed transaction is acknowledged.  Raises its error."""
        result = await self._produce.acknowledged(outcome)
        return log_pb2.TransactResponse(
            base_offsets=result.base_offsets, duplicate=result.duplicate
        )

    async def appends_of(self, request: AnyTransactRequest) -> list[NewAppend]:
        """Return the checked appends of a request.  Raises InvalidRequest and RecordTooLarge."""
        _check_counts(request)
        appends = []
        for count, each in enumerate(request.appends, 1):
            partition = partition_of(each)
            block = await self._produce.checker.block(each, memoryview(each.block), partition.topic)
            expected = each.expected_offset if each.HasField("expected_offset") else None
            appends.append(NewAppend(partition, block, stamp_of(each), expected))
            if count % CHECKS_PER_STEP == 0:
                await asyncio.sleep(0)
        return appends

    def completed(self, command: Atomic, request: AnyTransactRequest) -> Atomic:
        """Return the command with its commit of offsets, after the checks that a retry must skip.

        Raises the first refusal.
        """
        for append in request.appends:
            check_partition_count(self._log, append)
            check_default_batch_partition(self._log, append)
        wanted = request.commit
        if not wanted.offsets:
            return command
        if self._log.shards.is_data_shard:
            problem = (
                "only a transaction on shard 0 can commit offsets: move the topics that it writes "
                "there, with `distlog topic move NAME --to 0`"
            )
            raise InvalidRequest("commit", problem)
        try:
            refusals, commit = self._log.groups.offsets.check_offsets(
                wanted.group,
                [
                    NewOffset(*partition_of(each), each.offset, metadata=each.metadata)
                    for each in wanted.offsets
                ],
                member_id=wanted.member_id,
                generation=wanted.generation if wanted.member_id else OUTSIDE,
            )
        except MemberRefused:
            raise GroupProtocolMismatch(wanted.group, KAFKA) from None
        for refusal in filter(None, refusals):
            raise refusal
        assert commit is not None, "no offset was refused"
        topics = (each.topic or DEFAULT_TOPIC for each in request.appends)
        self._log.moves.transacting_groups.note(wanted.group, topics)
        commit = replace(commit, only_forward=wanted.only_forward)
        previous_offsets = tuple(
            each.previous_offset if each.HasField("previous_offset") else ANY_PREVIOUS_OFFSET
            for each in wanted.offsets
        )
        return replace(command, commit=commit, previous_offsets=previous_offsets)


def _check_counts(request: AnyTransactRequest) -> None:
    """Raise InvalidRequest if a transaction is empty, is too large, or repeats a partition."""
    appends = request.appends
    offsets = request.commit.offsets
    if not appends and not offsets:
        raise InvalidRequest("request", "has neither records nor offsets")
    if len(appends) > ATOMIC_APPEND_COUNT_MAX:
        problem = (
            f"a transaction writes to at most {ATOMIC_APPEND_COUNT_MAX} partitions, not "
            f"{len(appends)}: split it"
        )
        raise InvalidRequest("appends", problem)
    if sum(len(each.records) for each in appends) > RECORD_COUNT_MAX:
        raise InvalidRequest("records", f"there are more than {RECORD_COUNT_MAX}: send blocks")
    check_count("offsets", offsets)
    if len({(each.topic or DEFAULT_TOPIC, each.partition) for each in offsets}) < len(offsets):
        raise InvalidRequest("offsets", "name each partition once")

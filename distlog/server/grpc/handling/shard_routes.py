"""Decides which gRPC calls a node serves in a cluster with shards.

A data shard serves only the calls whose rows have a `Scope` for it.  It answers all others with the
leader of shard 0.

A *plain client* does not say that it knows shards.  It takes shard 0 for the whole cluster.  It
cannot use a topic with a partition on any other shard, and it gets only errors that it knows.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any

from distlog.api.shards import knows_shards
from distlog.base.shard_roles import data_shards_in
from distlog.cluster.core_log import CoreLog
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    NoLeader,
    ShardUnavailable,
    WrongShard,
    causes,
)
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirm, read_deadline
from distlog.server.common.gate import DEFAULT_TOPIC
from distlog.server.grpc.handling.context import Context, Handler
from distlog.server.grpc.handling.requests import partition_of
from distlog.server.grpc.handling.rpcs import Rpc, Scope


class ShardRoutes:
    """Use it only while `shards.is_sharded`."""

    def __init__(self, log: CoreLog, timeout_s: float) -> None:
        self._log = log
        self._timeout_s = timeout_s
        self.shards = log.shards

    def route(self, rpc: Rpc, handler: Handler, context: Context) -> Handler:
        """Return the handler of a call, with a check of the topics that its request names.

        The check must run after that of the permissions, because its errors describe the topics.
        Raises the errors of `require_shard`.
        """
        if rpc.scope is Scope.NODE:
            return handler
        self.require_shard(rpc, context)
        return partial(self._run, rpc, handler, is_plain_client(context))

    def require_shard(self, rpc: Rpc, context: Context) -> None:
        """Raise the errors of `Shards.require_controller` if this shard does not serve a call."""
        if rpc.scope is Scope.NODE:
            return
        if rpc.scope is Scope.CONTROLLER or is_plain_client(context):
            self.shards.require_controller()

    async def _run(
        self, rpc: Rpc, handler: Handler, is_plain: bool, request: Any, call: Any
    ) -> Any:
        for name in _used_partitions(rpc, request, is_plain):
            await self.check(name, is_plain=is_plain)
        return await handler(request, call)

    async def check(self, name: TopicPartition, *, is_plain: bool) -> None:
        """Raise InvalidRequest if a plain client cannot use a partition.

        A data shard catches up before it denies a partition: the client may have learned of a
        new one from another shard.  A short cutover only delays the call.  Raises NoLeader.
        """
        reads = self._log.reads
        cutovers = self.shards.owners.cutovers
        if cutovers.moving_ids:
            await cutovers.hold_unless_served(name)
        if is_plain:
            if data_shards_in(reads.shards(name.topic)):
                # This node may not know yet that the topic was created again.
                await confirm(self._log, self._timeout_s)
            if data_shards := data_shards_in(reads.shards(name.topic)):
                raise _needs_shards(name.topic, max(data_shards))
        elif self.shards.is_data_shard and reads.shard_of(name) != self.shards.number:
            await confirm(self._log, self._timeout_s)
            if reads.shard_of(name) != self.shards.number:
                await self.shards.catch_up()

    async def confirm_topic(self, topic: str) -> None:
        """On a data shard, wait for all acknowledged changes of a topic.  Raises NoLeader.

        Changes of a topic wait for its shards.  So these shards need not ask shard 0.
        """
        async with read_deadline(self._timeout_s):
            await self._log.reads.confirm()
            if self.shards.number not in self._log.reads.shards(topic):
                await self.shards.catch_up()


def _used_partitions(rpc: Rpc, request: Any, is_plain: bool) -> Iterable[TopicPartition]:
    """Return the partitions that a request reads or writes.

    For a plain client's group, return one partition of each topic.
    """
    if rpc.scope is Scope.PARTITION:
        return (partition_of(request),)
    if rpc.partitions is not None:
        return map(partition_of, rpc.partitions(request))
    if is_plain and rpc.operation is Operation.SUBSCRIBE and rpc.topics is not None:
        return (TopicPartition(topic or DEFAULT_TOPIC, 0) for topic in rpc.topics(request))
    return ()


def is_plain_client(context: Context) -> bool:
    """Return whether the client of a call does not know shards."""
    return not knows_shards(context.invocation_metadata())


def known_to_client(error: DistlogError, context: Context) -> DistlogError:
    """Return an error of a class that the client knows.

    A plain client takes any other error for a final one, after which a write may have happened.
    """
    if isinstance(error, WrongShard) and is_plain_client(context):
        return _needs_shards(error.topic, error.shard)
    if isinstance(error, ShardUnavailable) and is_plain_client(context):
        return NoLeader(f"shard {error.shard}: {error.problem}", error.retry_delay_s)
    return error


def _needs_shards(topic: str, shard: int) -> InvalidRequest:
    problem = (
        f"shard {shard} has partitions of topic {topic!r}, and this client knows no shards: send "
        "the metadata knows-shards: 1, and follow the error WRONG_SHARD"
    )
    return InvalidRequest("client", problem, cause=causes.CLIENT_KNOWS_NO_SHARDS)

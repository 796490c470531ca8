"""Decides how a data shard answers an API, by the scope of its file in `table.py`.

Kafka has no response that refuses a whole request: each API reports errors in fields of its own.
So a refusal is stored in the request.  The handler gets it from `Request.check_scope`, which the
shared steps `check_group`, `permission_code`, `confirm_coordinator` and `confirm_groups` call.
"""

import enum
from dataclasses import replace
from typing import Any

from distlog.errors import DistlogError
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.steps.leadership import confirm_metadata
from distlog.server.kafka.wire.schema import Message


class Scope(enum.Enum):
    """Which nodes have the answer to a request."""

    # Every node answers: about itself, about its shard's partitions, or by the cluster metadata.
    # `retry` carries changes of the metadata to the controller.
    ANY_NODE = enum.auto()
    # The response shows facts that only the controller has, so its present rules must decide.
    # A data shard first catches up with the controller.
    CONTROLLER_FACTS = enum.auto()
    # The request names groups or transactional ids, which only the controller has.
    # A data shard sends the client there.
    COORDINATOR = enum.auto()


def in_scope(api: Api[Any, Any], scope: Scope) -> Api[Any, Any]:
    """Return an API whose handler begins with the work that its scope needs.

    OffsetCommit is pipelined, and has no `handle`.  The group coordinator itself refuses it.
    """
    handle = api.handle
    if scope is Scope.ANY_NODE or handle is None:
        return api

    async def handle_in_scope(context: KafkaContext, request: Request, body: Message) -> Any:
        if context.log.shards.is_data_shard:
            try:
                await _admit(context, request, scope)
            except DistlogError as error:
                request.scope_refusal = error
        return await handle(context, request, body)

    return replace(api, handle=handle_in_scope)


async def _admit(context: KafkaContext, request: Request, scope: Scope) -> None:
    if scope is Scope.COORDINATOR:
        context.log.shards.require_controller()
    else:
        await request.caller.catch_up(confirm_metadata(context))

"""Changes a topic for a client: checks the permission and the leadership, limits the time, and writes the audit log.

Clients send DeleteRecords to the leader of the partition, and most other changes to the *controller*.  Both are the leader of the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from distlog.errors import DistlogError, NotLeader
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import DONE
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.error_codes import Code, TopicRefused, controller_code_of
from distlog.server.kafka.permission import CodeOf, refusal_of
from distlog.server.kafka.request import Request

TOO_MANY = "the topics before it have taken all the time: name fewer in one request"
NAMED_TWICE = "the request names this topic twice"
NO_ASSIGNMENTS = "every member has a copy of every partition: leave the assignment out"


async def change_topic(
    context: KafkaContext,
    request: Request,
    topic: str,
    action: Callable[[], Awaitable[None]],
    *,
    at_any_node: bool = False,
    code_of_error: CodeOf = controller_code_of,
) -> tuple[int, str | None]:
    """Run `action` for a topic if the policy allows it; return the error code, which is noted, and its text.

    The node has caught up at the start of the request.  Before `action` it also leads, unless clients send the request to any node.
    """
    access, log, timeout_s = request.access(), context.log, context.limits.write_timeout_s
    if refusal := refusal_of(topic, access, code_of_error):
        return request.note(refusal.code), refusal.problem
    code, problem, outcome = Code.NONE, None, DONE
    try:
        if asyncio.get_running_loop().time() > request.began_at_s + timeout_s:
            raise TopicRefused(Code.REQUEST_TIMED_OUT, TOO_MANY)
        async with write_deadline(timeout_s):
            if not at_any_node and not log.is_leader:
                raise NotLeader(leader_id=log.nodes().leader_id, leader_address="")
            await action()
    except TopicRefused as error:
        code, problem, outcome = error.code, str(error), error.code.name
    except DistlogError as error:
        code, problem, outcome = code_of_error(error), str(error), error.reason
    if access is not None:
        access.ended(outcome)
    return request.note(code), problem

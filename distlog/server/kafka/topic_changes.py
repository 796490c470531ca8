"""Carries out changes of topics for clients: checks the permission, finds the leader, limits the time, and writes the audit log."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, TypeVar, TypeVarTuple

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import DistlogError, NotLeader
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import DONE
from distlog.server.kafka.connection import Request
from distlog.server.kafka.error_codes import Code, controller_code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.permission import CodeOf, refusal_of

TOO_MANY = "the topics before it have taken all the time: name fewer in one request"


class TopicRefused(Exception):
    """The change that a client asks for is impossible."""

    def __init__(self, code: Code, problem: str) -> None:
        super().__init__(problem)
        self.code = code


class TopicChanges:
    """The steps that all changes of topics share."""

    def __init__(self, log: ReplicatedLog, limits: KafkaLimits) -> None:
        self._log = log
        self._limits = limits

    async def carry_out(
        self,
        request: Request,
        topic: str,
        action: Callable[[], Awaitable[None]],
        *,
        at_any_node: bool = False,
        code_of_error: CodeOf = controller_code_of,
    ) -> tuple[int, str | None]:
        """Run `action` for a topic if the policy allows it; return the error code and its text.

        The node has caught up at the start of the request.  Before `action` it also leads, unless clients send the request to any node.
        """
        access = request.caller.enter(request.api)
        if refusal := refusal_of(topic, access, code_of_error):
            return request.note(refusal.code), refusal.problem
        code, problem, outcome = Code.NONE, None, DONE
        ends_at_s = request.began_at_s + self._limits.write_timeout_s
        try:
            if asyncio.get_running_loop().time() > ends_at_s:
                raise TopicRefused(Code.REQUEST_TIMED_OUT, TOO_MANY)
            async with write_deadline(self._limits.write_timeout_s):
                if not at_any_node and not self._log.is_leader:
                    raise NotLeader(leader_id=self._log.nodes().leader_id, leader_address="")
                await action()
        except TopicRefused as error:
            code, problem, outcome = error.code, str(error), error.code.name
        except DistlogError as error:
            code, problem, outcome = code_of_error(error), str(error), error.reason
        if access is not None:
            access.ended(outcome)
        request.note(code)
        return code, problem


Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")
# The most calls at the same time for one request.
TOGETHER_MAX = 100


async def together(
    act: Callable[[*Arguments], Coroutine[Any, Any, Result]], items: Sequence[tuple[*Arguments]]
) -> list[Result]:
    """Call `act` for all items at the same time, and return the results in their order.  `act` raises nothing.

    Calls that wait for the cluster at the same moment share an entry, and its syncs.
    """
    results: list[Result] = []
    for first in range(0, len(items), TOGETHER_MAX):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(act(*item)) for item in items[first : first + TOGETHER_MAX]]
        results += [task.result() for task in tasks]
    return results

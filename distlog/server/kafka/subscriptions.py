"""Finds the topics of a subscription in Kafka's consumer protocol: its names, and the readable topics that match its regular expression.

Clients send the expressions, so RE2 matches them, in linear time and bounded memory.  Kafka specifies the same syntax.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import Any

import re2

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.server.common.gate import QUESTIONS_PER_STEP, Access
from distlog.server.kafka.error_codes import Code, TopicRefused
from distlog.server.kafka.pacing import Turns
from distlog.server.kafka.permission import TOPIC_NAME
from distlog.state.groups.consumer import Resolved, Subscription
from distlog.state.groups.limits import SESSIONS


async def resolve(
    log: ReplicatedLog,
    turns: Turns,
    access: Access | None,
    subscription: Subscription,
    basis: Hashable,
) -> Resolved:
    """Return a subscription with its topics.  Raises TopicRefused for an invalid expression, and as `Access.check` for a named topic."""
    # No topic will ever have an invalid name, and Metadata tells the client so.
    names = tuple(sorted(filter(TOPIC_NAME.fullmatch, set(subscription.names))))
    if access is not None:
        await access.check_each(names)
    matches = []
    if subscription.pattern:
        program = await turns.run(lambda: _compiled(subscription.pattern))
        for count, name in enumerate(log.partition_counts(), 1):
            if program.fullmatch(name.encode()) and (access is None or access.allows(name)):
                matches.append(name)
            if count % QUESTIONS_PER_STEP == 0:
                await asyncio.sleep(0)
    return Resolved(subscription._replace(names=names), tuple(sorted({*names, *matches})), basis)


def _compiled(pattern: str) -> Any:
    options = re2.Options()
    options.max_mem = SESSIONS.pattern_memory_size_max
    options.never_capture, options.log_errors = True, False
    data, problem = pattern.encode(), "it is too large"
    if len(data) <= SESSIONS.pattern_size_max:
        try:
            program = re2.compile(data, options)
        except re2.error as error:
            problem = error.args[0].decode(errors="replace")
        else:
            if program.programsize <= SESSIONS.pattern_instruction_count_max:
                return program
    text = f"cannot use the regular expression of the subscription (RE2 syntax): {problem}"
    raise TopicRefused(Code.INVALID_REGULAR_EXPRESSION, text)

"""Finds the topics of a subscription in Kafka's consumer protocol: its names, and the readable topics that match its regular expression."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.server.common.gate import QUESTIONS_PER_STEP, Access
from distlog.server.kafka.pacing import Turns
from distlog.server.kafka.patterns import compiled
from distlog.server.kafka.permission import TOPIC_NAME
from distlog.state.groups.consumer import Resolved, Subscription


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
        program = await turns.run(lambda: compiled(subscription.pattern))
        for count, name in enumerate(log.partition_counts(), 1):
            if program.fullmatch(name.encode()) and (access is None or access.allows(name)):
                matches.append(name)
            if count % QUESTIONS_PER_STEP == 0:
                await asyncio.sleep(0)
    return Resolved(subscription._replace(names=names), tuple(sorted({*names, *matches})), basis)

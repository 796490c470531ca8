"""Finds the topics of a subscription in Kafka's consumer protocol.

A subscription covers the topics that it names, and the readable topics that match its regular
expression.
"""

from collections.abc import Hashable, Sequence
from functools import partial

from distlog.server.common.gate import Access
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.patterns import Search
from distlog.server.kafka.steps.permission import TOPIC_NAME
from distlog.state.groups.consumer import Resolved, Subscription

# How many searches a port keeps for other members.
SEARCH_COUNT_MAX = 64
# How many expressions of other members one heartbeat matches.
OTHER_PATTERN_COUNT_MAX = 8


async def resolve(
    context: KafkaContext, access: Access | None, subscription: Subscription, basis: Hashable
) -> Resolved:
    """Return a subscription with its topics.

    Raises TopicRefused for an invalid expression, and the errors of `Access.check` for a named
    topic.

    Args:
        basis: A value that changes with the caller, its permissions and the cluster's topics.
    """
    # No topic will ever have an invalid name, and Metadata tells the client so.
    names = tuple(sorted(filter(TOPIC_NAME.fullmatch, set(subscription.names))))
    if access is not None:
        await access.check_each(names)
    pattern = subscription.pattern
    matches = await _matches(context, access, pattern, basis) if pattern else ()
    return Resolved(subscription._replace(names=names), tuple(sorted({*names, *matches})), basis)


async def other_matches(
    context: KafkaContext, access: Access | None, group: str, resolved: Resolved
) -> dict[str, Sequence[str]]:
    """Match the group's other regular expressions against the topics that the caller may read."""
    own = resolved.subscription.pattern
    patterns = [each for each in context.log.groups.patterns_of(group) if each != own]
    return {
        each: await _matches(context, access, each, resolved.basis)
        for each in patterns[:OTHER_PATTERN_COUNT_MAX]
    }


async def _matches(
    context: KafkaContext, access: Access | None, pattern: str, basis: Hashable
) -> Sequence[str]:
    """Return the readable topics that match a pattern.

    The search runs in turns, so that any number of slow expressions leaves the node half of its
    time.  After a topic is created, all members of a group ask at once, and share one search.
    """
    searches = context.searches
    key = (pattern, basis)

    def begin() -> Search:
        if key not in searches:
            searches[key] = Search(pattern, context.log.reads.partition_counts())
            if len(searches) > SEARCH_COUNT_MAX:
                del searches[next(iter(searches))]
        return searches[key]

    search = searches[key] if key in searches else await context.turns.run(begin)
    allows = (lambda _name: True) if access is None else access.allows
    while not search.is_complete:
        await context.turns.run(partial(search.step, context.clock, allows))
    return search.matches

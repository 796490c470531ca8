"""Finds the share groups that would skip their waiting jobs here.

A share group without a position begins at the end of a topic.  The mirror cannot read the positions
of Kafka's share groups, and the target may refuse the copy of another distlog's queue.
"""

import shlex
from collections.abc import Iterable, Mapping, Set

from distlog.base.concurrency import map_concurrently
from distlog.client import Client
from distlog.errors import GroupNotFound
from distlog.mirror import obstacles
from distlog.mirror.concurrency import RUNNING_COUNT_MAX
from distlog.mirror.queues import REFUSALS
from distlog.mirror.values import SourceTopic
from distlog.state.queues.settings import START


async def unplaced_share_groups(
    client: Client, share_groups: Mapping[str, Set[str]], topics: Iterable[SourceTopic]
) -> list[str]:
    """Return the groups that have no positions in these topics here, and do not start earliest.

    Args:
        share_groups: Each group's topics at the source; none if the source does not tell.
    """
    selected = {topic.name for topic in topics if not obstacles.is_unused_default(topic)}
    unplaced = []

    async def check(name: str) -> None:
        read = selected.intersection(share_groups[name])
        if share_groups[name] and not read:
            return
        try:
            queue = await client.describe_queue(name)
        except (GroupNotFound, *REFUSALS):
            unplaced.append(name)
            return
        begun = selected.intersection(queue.topics)
        has_positions = bool(begun) and read <= begun
        if not has_positions and queue.configs.get(START) != "earliest":
            unplaced.append(name)

    await map_concurrently(check, share_groups, RUNNING_COUNT_MAX)
    return sorted(unplaced)


def unplaced_text(name: str) -> str:
    """Return the problem of such a group, with the remedies."""
    command = f"distlog queue configure {shlex.quote(name)} {START}=earliest"
    return (
        f"share group {name!r} shows no position in these topics here, and would skip its waiting "
        "jobs: copy its offsets with kafka-share-groups, or run "
        f"`{command}`, which also redelivers its finished jobs, or leave it out with --groups"
    )

"""Tells a data shard how far it may trim finished records.

Only shard 0 knows the consumer groups, and it learns of new queues first.  So a data shard trims
only records that were finished before it asked, and nothing while shard 0 does not answer.
"""

from collections.abc import Sequence

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Method, Origin
from distlog.cluster.shards.shards import Shards
from distlog.state.finished import finished_ends, needed_by_groups
from distlog.state.topics import Partition

# An older answer is not used, because a group may have begun to read since.
ANSWER_AGE_MAX_S = 1.0

# The argument and the result of `needed_by_groups`.
NEEDED = Method("NeededByGroups", dict[int, int], dict[int, int])


class TrimLimits:
    """Asks shard 0 for the limits on a data shard, and answers that call on shard 0."""

    def __init__(self, attachment: Attachment, shards: Shards) -> None:
        self._attachment = attachment
        self._shards = shards
        shards.links.serve(NEEDED, self._answer)

    async def find(self, partitions: Sequence[Partition]) -> dict[int, int]:
        """Return the limits for `TrimFinishedUpTo`.  Raises NoLeader and OutcomeUnknown."""
        state = self._attachment.state
        ends = finished_ends(state, partitions, needs_reader=False)
        if not ends:
            return {}
        ends_of_queues = finished_ends(state, partitions)
        await self._shards.catch_up()
        request = {each.partition_id: each.log.next_offset for each in ends}
        needed = await self._shards.links.call(CONTROLLER, NEEDED, request, ANSWER_AGE_MAX_S)
        limits = {}
        for partition, end in ends.items():
            # Without a group, the queues decide.  A topic without any reader keeps everything.
            limit = min(end, needed.get(partition.partition_id, ends_of_queues.get(partition, 0)))
            if limit > partition.start_offset:
                limits[partition.partition_id] = limit
        return limits

    async def _answer(self, _origin: Origin, next_offsets: dict[int, int]) -> dict[int, int]:
        await self._shards.catch_up()
        # A controller that was rolled back has forgotten some readers.
        self._shards.require_current()
        return needed_by_groups(self._attachment.state, next_offsets)

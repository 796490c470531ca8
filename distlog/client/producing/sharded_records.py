"""`Client.produce` in a cluster with shards: chooses the partition, and so the shard.

Each shard has rounds, identities and a stream of its own (`SingleRecords`).  So a shard that is
down holds up only the records for its partitions, and records without a key go to other shards.
"""

import asyncio
from functools import partial

from distlog.base.tracing.spans import Tracer
from distlog.client.producing.partitioning import KnownPartitions, needs_partition
from distlog.client.producing.repeats import RepeatableWrite
from distlog.client.producing.single_records import SingleRecords
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.placement import (
    at_partition,
    forget_placement,
    shards_to_call,
)
from distlog.client.transport.routing import Routing
from distlog.client.values import DEFAULT_TOPIC, NewRecord
from distlog.errors import PartitionCountChanged, PartitionNotFound


class ShardedRecords:
    """Sends the records of all `produce` calls of one client to their shards."""

    def __init__(self, routing: Routing, tracer: Tracer) -> None:
        self._routing = routing
        self._tracer = tracer
        self._partitions = KnownPartitions()
        self._by_shard: dict[int, SingleRecords] = {}
        # Decides where the turns begin; 0 before the first record.  It comes from the clock: the
        # client has no producer id yet, and many programs write only one record.
        self._seed = 0

    async def produce(
        self,
        topic: str,
        record: NewRecord,
        partition: int | None,
        deadline: Deadline,
        expected_offset: int | None,
        timestamp_ms: int,
        write: RepeatableWrite | None,
    ) -> int:
        """Write a checked record, and return its offset; see `SingleRecords.produce`."""
        topic = topic or DEFAULT_TOPIC

        async def send(chosen: int, count: int, routing: Routing) -> int:
            if routing.shard not in self._by_shard:
                self._by_shard[routing.shard] = SingleRecords(routing, self._tracer)
            records = self._by_shard[routing.shard]
            return await records.produce(
                topic, record, chosen, deadline, expected_offset, timestamp_ms, count, write
            )

        routing = self._routing
        if partition is not None:
            call = partial(send, partition, 0)
            return await at_partition(routing, topic, partition, deadline, call)
        pauses = routing.retry_pauses()
        while True:
            shards = await shards_to_call(routing, topic, deadline)
            if len(shards) > 1 and record.key is None and expected_offset is not None:
                error = needs_partition(topic, len(shards))
                forget_placement(routing, topic, error)
                raise error
            chosen = self._choose(topic, record.key, shards)
            call = partial(send, chosen, len(shards))
            try:
                return await at_partition(routing, topic, chosen, deadline, call)
            except (PartitionCountChanged, PartitionNotFound) as refusal:
                forget_placement(routing, topic, refusal)
                pause_s = pauses.next_pause_s(refusal)
                if not deadline.allows(pause_s):
                    raise
            await asyncio.sleep(pause_s)

    def _choose(self, topic: str, key: bytes | None, shards: tuple[int, ...]) -> int:
        """Return the partition of a record.  Without a key, skip the shards that seem down."""
        self._partitions.learn(topic, len(shards))
        self._seed = self._seed or int(asyncio.get_running_loop().time() * 1e6)
        for _ in shards:
            partition = self._partitions.choose(topic, key, self._seed, 0)
            if key is not None or not self._routing.shards.seems_down(shards[partition]):
                break
        return partition

    def close(self) -> None:
        """Close the stream of each shard."""
        for records in self._by_shard.values():
            records.close()

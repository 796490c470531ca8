"""Opens a producer: finds the shards of its topic, and gets an identity that holds on all of them.

One shard, the producer's *home*, gives out its id and its epochs.  The other shards *admit* that
identity.  A new producer asks each shard before its first block there, so it can begin while a
shard is down.  A producer that takes over an id asks all shards of its topic at once, because only
that fences the older instances.

A move carries the epochs that its source knows at the seal.  So the fence holds on every later
owner, if the shard that has admitted the new epoch still serves the partition afterwards.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Sequence

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.client.producing.identities import ProducerIdentity, open_identity
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline, is_retried
from distlog.client.transport.nodes import attempt_of
from distlog.client.transport.placement import pause_after_redirect, require_served, shards_to_call
from distlog.client.transport.routing import Routing
from distlog.client.values import DEFAULT_TOPIC
from distlog.errors import (
    DistlogError,
    NotAuthorized,
    OutcomeUnknown,
    OutOfSequence,
    ProducerFenced,
    ProducerUnknown,
    ShardUnavailable,
    TopicNotFound,
    WrongShard,
)
from distlog.records.producer_ids import home_of

# A new producer waits this long for one shard, and then asks the next one to be its home.
TURN_S = 2.0
# No producer reaches this sequence, so a node refuses it.
UNREACHED_SEQUENCE = 1 << 62


async def open_for_topic(
    routing: Routing, topic: str, partition: int | None, producer_id: int, deadline: Deadline
) -> tuple[ProducerIdentity, Sequence[int]]:
    """Return a new identity, and the shard of each partition.  Raises TopicNotFound.

    Args:
        partition: The only partition that the producer writes to; None for all.
        producer_id: The id to take over; 0 for a new one.
    """
    await retries.wait_for_any_node(routing, deadline)
    if await has_lost_home(routing, producer_id):
        raise ProducerUnknown(producer_id)
    if not routing.shards.by_number:
        identity = await open_identity(routing, producer_id, deadline, topic=topic)
        if identity.topic_is_missing:
            raise TopicNotFound(topic or DEFAULT_TOPIC)
        if not routing.shards.by_number:
            return identity, (CONTROLLER,) * identity.partition_count
        # The response has shown that the cluster has gained a shard.
    shards = await _shards_of(routing, topic, partition, deadline)
    used = sorted(set(shards))
    if producer_id:
        identity = await _take_over(routing, producer_id, used, deadline)
        shards = await _fence_new_owners(routing, topic, partition, identity, shards, deadline)
    else:
        identity = await _open_new(routing, used, deadline)
    placement = routing.shards.placements.get(topic or DEFAULT_TOPIC)
    identity.record_size_max = 0 if placement is None else placement.record_size_max
    identity.topic_id = 0 if placement is None else placement.topic_id
    return identity, shards


async def has_lost_home(routing: Routing, producer_id: int) -> bool:
    """Tell whether no shard gives out the epochs of an id.  Raises the errors of `ask_all`."""
    home = home_of(producer_id)
    return home != CONTROLLER and home not in await routing.shard_numbers()


async def _shards_of(
    routing: Routing, topic: str, partition: int | None, deadline: Deadline
) -> Sequence[int]:
    shards = await shards_to_call(routing, topic, deadline, age_max_s=0)
    if partition is not None and partition < len(shards):
        # The producer needs no other shard.
        return (shards[partition],) * len(shards)
    return shards


async def _open_new(
    routing: Routing, shards: Sequence[int], deadline: Deadline
) -> ProducerIdentity:
    """Get a new id from the first of the shards that answers."""
    turns = itertools.cycle(sorted(shards, key=routing.shards.seems_down))
    pauses = routing.retry_pauses()
    while len(shards) > 1 and deadline.allows(TURN_S):
        try:
            return await open_identity(routing.of_shard(next(turns)), 0, Deadline(TURN_S))
        except DistlogError as error:
            if not is_retried(error):
                raise
            # A turn is too short to count as a long wait, so the turns together must.
            await asyncio.sleep(min(pauses.next_pause_s(error), deadline.remaining_s() / 2))
    return await open_identity(routing.of_shard(next(turns)), 0, deadline)


async def _take_over(
    routing: Routing, producer_id: int, shards: Sequence[int], deadline: Deadline
) -> ProducerIdentity:
    """Begin the next epoch of an id, at its home and on all the shards."""
    home = routing.of_shard(home_of(producer_id))
    while True:
        identity = await open_identity(home, producer_id, deadline)
        try:
            for shard in shards:
                if shard != home.shard:
                    await admit(routing.of_shard(shard), producer_id, identity.epoch, deadline)
        except ProducerFenced as error:
            # A recovered shard has skipped epochs.  The home must continue above them.
            if not deadline.allows():
                raise
            with contextlib.suppress(ProducerFenced):
                await admit(home, producer_id, error.epoch, deadline)
        else:
            return identity


async def _fence_new_owners(
    routing: Routing,
    topic: str,
    partition: int | None,
    identity: ProducerIdentity,
    shards: Sequence[int],
    deadline: Deadline,
) -> Sequence[int]:
    """Admit a new epoch wherever partitions have moved meanwhile, and return their shards."""
    pauses = routing.retry_pauses()
    while True:
        try:
            for shard in sorted(set(shards)):
                owned = [number for number, each in enumerate(shards) if each == shard]
                used = owned if partition is None else [partition]
                # After these errors, only the first record fails.
                with contextlib.suppress(NotAuthorized, TopicNotFound):
                    await require_served(routing.of_shard(shard), topic, used, deadline)
        except WrongShard as error:
            await pause_after_redirect(error, pauses, deadline)
        else:
            return shards
        shards = await _shards_of(routing, topic, partition, deadline)
        for shard in sorted(set(shards)):
            await admit(routing.of_shard(shard), identity.producer_id, identity.epoch, deadline)


async def check_epoch(
    routing: Routing, topic: str, producer_id: int, epoch: int, deadline: Deadline
) -> None:
    """Raise ProducerFenced or ProducerUnknown if a write would, in a cluster without shards.

    Such a cluster does not offer `admit`.  So this function sends a write that cannot succeed.
    """
    request = log_pb2.ProduceRequest(
        topic=topic,
        partition=0,
        key=b"",
        producer_id=producer_id,
        producer_epoch=epoch,
        sequence=UNREACHED_SEQUENCE,
    )
    with contextlib.suppress(OutOfSequence):
        await retries.at_leader(
            routing, attempt_of(lambda node: node.log.Produce, request), deadline
        )


async def admit(
    routing: Routing,
    producer_id: int,
    epoch: int,
    deadline: Deadline,
    check_owner: retries.OwnerCheck | None = None,
) -> None:
    """Let an identity write to a shard.  Raises ProducerFenced if the shard knows a newer one."""
    try:
        await open_identity(routing, producer_id, deadline, epoch=epoch, check_owner=check_owner)
    except OutcomeUnknown as error:
        # No record is in doubt.
        raise ShardUnavailable(error.cause, 0.0, routing.shard) from None

"""Decides which node serves a Kafka consumer (KIP-392).

    consumer -> leader    no records, but a preferred replica
    consumer -> follower  records, or "not leader", which sends the consumer back to the leader

The leader chooses one node for all partitions of a client.  A follower sends no error but "not
leader": it may not know the newest topics, offsets and permissions, and clients act on the other
errors.  Logs hold only committed records, so no node serves a record that can disappear, and leader
epochs do not matter.
"""

import asyncio
from collections.abc import Hashable, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256

from distlog.cluster.reads.read_replicas import ReadOffer
from distlog.errors import DistlogError
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import confirm
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.steps.brokers import NO_BROKER_ID, known_brokers, own_ids

# The first version of Fetch with a rack and a preferred replica.
PREFERRED_REPLICA_VERSION = 11
# A follower serves only while it has applied everything that was acknowledged this long ago.
# The follower asks the leader to confirm that.
STALE_MAX_S = 2.0
# If the confirmation takes longer, the follower lags too far to serve.
CONFIRM_TIMEOUT_S = 1.0
# A client that returns within this time, without having read anything, cannot use its replica.
# Clients give up on a silent node after 30 to 60 s, and leave a healthy node after 5 minutes.
RETURN_WINDOW_S = 120.0
# The leader then serves the client itself for this long.
STAY_S = 10.0
# How many offsets a connection remembers.  A single offset is enough to notice a problem.
REMEMBERED_COUNT_MAX = 64


# --- The leader ---


def preferred_replica(
    context: KafkaContext, request: Request, rack: str, positions: Iterable[Hashable]
) -> int:
    """Return the follower that should serve a Fetch; NO_BROKER_ID: this node serves it.

    Args:
        positions: The topic, partition and offset of everything that the client wants.  The
            iterable is consumed only if a follower is chosen.
    """
    replicas = context.log.read_replicas
    caller = request.caller
    if not replicas.caught_up or request.version < PREFERRED_REPLICA_VERSION:
        return NO_BROKER_ID
    if not context.log.is_leader or request.began_at_s < caller.stays_until_s:
        return NO_BROKER_ID
    own = context.node_id
    offers = {own: replicas.offer_of(own), **replicas.caught_up}
    if candidates(offers, own, rack) == [own]:
        return NO_BROKER_ID
    # Java ignores a replica that Metadata does not list as an online replica of the partition.
    # librdkafka needs the replica among the brokers.
    ids = own_ids(context)
    reachable = {each.broker_id for each in known_brokers(context, caller.listener).reachable}
    usable = {name: offers[name] for name in offers if name == own or ids.get(name) in reachable}
    chosen = choose(candidates(usable, own, rack), caller.address)
    if chosen == own or not _may_leave(request, positions):
        return NO_BROKER_ID
    return ids[chosen]


def candidates(offers: Mapping[str, ReadOffer], leader: str, rack: str) -> list[str]:
    """Return the nodes that share the clients of a rack.  `offers` includes the leader."""
    near = [name for name, offer in offers.items() if rack and offer.rack == rack]
    spreading = [name for name in near or offers if offers[name].spreads]
    if spreading:
        return spreading
    return near if near and leader not in near else [leader]


def choose(names: Iterable[str], client: str) -> str:
    """Choose by rendezvous hashing, so that a client keeps its node when others come and go."""
    return max(names, key=lambda name: sha256(f"{name} {client}".encode()).digest())


def _may_leave(request: Request, positions: Iterable[Hashable]) -> bool:
    """Tell whether the client may be redirected, and if so, remember its positions.

    A client that has just come back at the same position stays with the leader.  It may be unable
    to reach the follower, or the follower may be unable to read a batch.  Such a client would go
    back and forth, and never get a record.
    """
    caller = request.caller
    now_s = request.began_at_s
    # A hash is small, whatever the client has named.
    keys = [hash(each) for each in positions]
    if any(caller.redirected.get(key, float("-inf")) > now_s - RETURN_WINDOW_S for key in keys):
        caller.redirected.clear()
        caller.stays_until_s = now_s + STAY_S
        return False
    for key in keys[:REMEMBERED_COUNT_MAX]:
        _remember(caller.redirected, key, now_s)
    return True


# --- Followers ---


async def serves(context: KafkaContext, request: Request, rack: str) -> bool:
    """Tell whether this node serves a Fetch now.

    Ask again after each wait, and wait at most STALE_MAX_S on a follower.
    """
    log = context.log
    if log.is_leader:
        return True
    offer = log.read_replicas.offer_of(context.node_id)
    is_offered = offer.spreads or (rack and rack == offer.rack)
    if not is_offered or request.version < PREFERRED_REPLICA_VERSION:
        return False
    if context.is_stopping or not log.has_leader:
        return False
    now_s = asyncio.get_running_loop().time()
    if now_s - context.confirmed_at_s >= STALE_MAX_S:
        try:
            await confirm(log, CONFIRM_TIMEOUT_S)
        except DistlogError:
            return False
        context.confirmed_at_s = max(context.confirmed_at_s, now_s)
    return not _is_out_of_range(context, request)


def note_ahead(request: Request, partition: TopicPartition, offset: int) -> None:
    """Note that a client waits beyond the end of this follower's log."""
    position = partition, offset
    if position not in request.caller.ahead:
        _remember(request.caller.ahead, position, request.began_at_s)


def _is_out_of_range(context: KafkaContext, request: Request) -> bool:
    """Tell whether an offset that `note_ahead` remembered is beyond the leader's log, too.

    Only the leader may send "out of range", so the follower then stops serving the client.
    """
    ahead = request.caller.ahead
    settled_at_s = min(context.confirmed_at_s, request.began_at_s)
    for position in [each for each, asked_at_s in ahead.items() if asked_at_s < settled_at_s]:
        del ahead[position]
        partition, offset = position
        with suppress(DistlogError):
            if offset > context.log.reads.extent(partition).high_watermark:
                ahead.clear()
                return True
    return False


def _remember[Key](times: dict[Key, float], key: Key, now_s: float) -> None:
    times[key] = now_s
    if len(times) > REMEMBERED_COUNT_MAX:
        del times[next(iter(times))]

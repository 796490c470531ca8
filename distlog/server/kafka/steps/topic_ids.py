"""Kafka's topic ids.

Kafka names a topic by a UUID of 16 bytes.  In distlog, the UUID is 8 bytes derived from the
cluster's id, followed by the number that the cluster gave the topic.  Numbers are never reused, so
a topic that is created again gets a new UUID.  Every node computes UUIDs, and no node stores them.
"""

from functools import lru_cache
from hashlib import sha256

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import DistlogError
from distlog.server.common.gate import Access
from distlog.server.kafka.steps.permission import topic_code
from distlog.server.kafka.wire.error_codes import Code
from distlog.server.kafka.wire.schema import ZERO_UUID

PREFIX_SIZE = 8
NUMBER_SIZE = 8
UUID_SIZE = PREFIX_SIZE + NUMBER_SIZE
# The first version of each API that names topics only by UUID.
PRODUCE_BY_ID = 13
FETCH_BY_ID = 13
OFFSETS_BY_ID = 10
# Anybody can guess a UUID, so no refusal of a request by UUID may tell the topic's name.
REFUSED = "no topic has this id, or the client may not use it"


def uuid_of(log: ReplicatedLog, name: str) -> bytes:
    """Return the UUID of a topic, as this node has applied it.

    Raises TopicNotFound, and NoLeader while the node has no state.
    """
    return uuid_of_number(log, log.reads.topic_id(name))


def uuid_of_number(log: ReplicatedLog, number: int) -> bytes:
    """Return the UUID of the topic with this number, which is distlog's own topic id.

    The topic may have been deleted.
    """
    return _prefix(log.shards.cluster_id) + number.to_bytes(NUMBER_SIZE)


def name_of(log: ReplicatedLog, uuid: bytes) -> str | None:
    """Return the name of the topic with this UUID; None if this node knows no such topic.

    Raises NoLeader while the node has no state.
    """
    if uuid[:PREFIX_SIZE] != _prefix(log.shards.cluster_id):
        return None
    return log.reads.topic_name(number_of(uuid))


def find_uuid(log: ReplicatedLog, name: str) -> bytes:
    """As `uuid_of`, but return the zero UUID instead of an error."""
    try:
        return uuid_of(log, name)
    except DistlogError:
        return ZERO_UUID


def resolve(
    log: ReplicatedLog, topic: str | bytes, access: Access | None, *, has_caught_up: bool = False
) -> tuple[str, int]:
    """Return the name and the `topic_code` of a topic that a request gives by name or by UUID."""
    if isinstance(topic, str):
        return topic, topic_code(topic, access)
    try:
        name = name_of(log, topic)
    except DistlogError:
        name = None
    if name is None:
        # A follower or a data shard may not have applied the creation yet.
        is_certain = has_caught_up or (log.is_leader and log.shards.is_controller)
        return "", Code.UNKNOWN_TOPIC_ID if is_certain else Code.NOT_LEADER_OR_FOLLOWER
    return name, topic_code(name, access)


def number_of(uuid: bytes) -> int:
    """Return distlog's own id of the topic with this UUID."""
    return int.from_bytes(uuid[PREFIX_SIZE:])


@lru_cache(maxsize=16)
def _prefix(cluster_id: str) -> bytes:
    digest = sha256(cluster_id.encode()).digest()
    # Kafka reserves the UUIDs 0 and 1.  It also avoids UUIDs whose base64 begins with a dash,
    # because tools would take them for a flag.
    return bytes([digest[0] & 0x3F | 0x40]) + digest[1:PREFIX_SIZE]

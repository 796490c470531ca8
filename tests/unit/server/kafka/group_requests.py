"""Builds and sends the Kafka requests of consumer groups."""

from datetime import timedelta
from typing import Any

from distlog.server.kafka.wire.error_codes import Code
from distlog.state.groups.consumer_protocol import encode_subscription
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import Client

SUBSCRIPTION = encode_subscription(["default"])


def joining(group: str = "workers", member_id: str = "", **values: Any) -> dict[str, Any]:
    """Return the fields of a JoinGroup."""
    return {
        "group_id": group,
        "session_timeout": timedelta(seconds=values.pop("session_s", 10)),
        "rebalance_timeout": timedelta(seconds=60),
        "member_id": member_id,
        "group_instance_id": None,
        "protocol_type": "consumer",
        "protocols": [{"name": "range", "metadata": SUBSCRIPTION}],
        "reason": None,
        **values,
    }


def member(group: str, member_id: str, generation: int, **values: Any) -> dict[str, Any]:
    """Return the fields that identify a member in all other requests."""
    return {
        "group_id": group,
        "generation_id": generation,
        "generation_id_or_member_epoch": generation,
        "member_id": member_id,
        "group_instance_id": None,
        "protocol_type": "consumer",
        "protocol_name": "range",
        "assignments": (),
        **values,
    }


async def join(client: Client, group: str = "workers", version: int = 9, **values: Any) -> Any:
    """Join as clients do: from version 4 on, they get their member id first."""
    answer = await client.call(Key.JOIN_GROUP, version, joining(group, **values))
    if answer.error_code == Code.MEMBER_ID_REQUIRED:
        values["member_id"] = answer.member_id
        answer = await client.call(Key.JOIN_GROUP, version, joining(group, **values))
    return answer


def committing(
    topics: dict[str, dict[int, int]], who: dict[str, Any], metadata: str | None = "here"
) -> dict[str, Any]:
    """Return the fields of an OffsetCommit.  topics: offsets by topic and partition."""
    found = [
        {
            "name": name,
            "partitions": [
                {
                    "partition_index": index,
                    "committed_offset": offset,
                    "committed_leader_epoch": 3,
                    "committed_metadata": metadata,
                }
                for index, offset in partitions.items()
            ],
        }
        for name, partitions in topics.items()
    ]
    return {**who, "retention_time": timedelta(seconds=1), "topics": found}


OUTSIDE = member("workers", "", -1)


async def commit(client: Client, topics: dict[str, dict[int, int]], **values: Any) -> list[int]:
    """Commit offsets, and return the code of each partition."""
    who = values.pop("who", OUTSIDE)
    answer = await client.call(Key.OFFSET_COMMIT, 9, committing(topics, who, **values))
    return [each.error_code for topic in answer.topics for each in topic.partitions]


async def committed(client: Client, group: str = "workers") -> tuple[int, dict[Any, int]]:
    """Return a group's error code and all its committed offsets."""
    wanted = {"group_id": group, "member_id": None, "member_epoch": -1, "topics": None}
    answer = await client.call(Key.OFFSET_FETCH, 9, {"groups": [wanted], "require_stable": False})
    (found,) = answer.groups
    offsets = {
        (topic.name, each.partition_index): each.committed_offset
        for topic in found.topics
        for each in topic.partitions
    }
    return found.error_code, offsets

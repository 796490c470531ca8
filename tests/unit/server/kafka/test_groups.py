"""Consumer groups in Kafka's protocol: every version of every request, and the errors."""

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from distlog.errors import InvalidRequest, NoLeader
from distlog.records.partitions import TopicPartition
from distlog.server.kafka.table import APIS
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.groups.consumer_protocol import encode_assignment
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import Client, Serving, serve, until
from tests.support.running import run_by
from tests.unit.server.kafka.group_requests import (
    OUTSIDE,
    SUBSCRIPTION,
    commit,
    committed,
    committing,
    join,
    joining,
    member,
)
from tests.unit.server.kafka.requests import versions_of

ASSIGNMENT = encode_assignment([TopicPartition("default", 0)])


async def join_alone(client: Client, group: str = "workers", **values: Any) -> Any:
    """Join an empty group and assign all partitions."""
    joined = await join(client, group, **values)
    assert joined.error_code == Code.NONE
    assignments = [{"member_id": joined.member_id, "assignment": ASSIGNMENT}]
    values = member(group, joined.member_id, joined.generation_id, assignments=assignments)
    synced = await client.call(Key.SYNC_GROUP, 5, values)
    assert (synced.error_code, synced.assignment) == (Code.NONE, ASSIGNMENT)
    return joined


# --- Every version ---


@versions_of(Key.FIND_COORDINATOR)
@run_by(serve)
async def test_the_leader_coordinates_every_group(server: Serving, *, version: int) -> None:
    client = await server.connect()

    async def find(key_type: int) -> list[Any]:
        values = {"key": "a", "key_type": key_type, "coordinator_keys": ("a", "b")}
        answer = await client.call(Key.FIND_COORDINATOR, version, values)
        return list(answer.coordinators) if version >= 4 else [answer]

    for found in await find(0):
        assert (found.error_code, found.node_id) == (Code.NONE, 1)
        assert (found.host, found.port) == ("127.0.0.1", server.port)
    if version >= 1:
        assert await find(1) == await find(0)
        assert (await find(2))[0].error_code == Code.INVALID_REQUEST
    server.node.change_role(is_leader=False, has_leader=False)
    assert (await find(0))[0].error_code == Code.COORDINATOR_NOT_AVAILABLE


@versions_of(Key.JOIN_GROUP)
@run_by(serve)
async def test_two_members_join_share_and_leave(server: Serving, *, version: int) -> None:
    """The other requests use versions from the same Kafka release."""
    clients = [await server.connect() for _ in range(2)]
    joined = await asyncio.gather(*(join(client, version=version) for client in clients))
    assert [each.error_code for each in joined] == [Code.NONE] * 2
    assert {each.generation_id for each in joined} == {1}
    assert {each.protocol_name for each in joined} == {"range"}
    if version >= 7:
        assert {each.protocol_type for each in joined} == {"consumer"}
    ids = [each.member_id for each in joined]
    (leader,) = {each.leader for each in joined}
    known = joined[ids.index(leader)].members
    assert {each.member_id: each.metadata for each in known} == dict.fromkeys(ids, SUBSCRIPTION)
    assert not joined[1 - ids.index(leader)].members
    keys = Key.HEARTBEAT, Key.LEAVE_GROUP, Key.SYNC_GROUP
    at = {key: min(version, APIS[key].last) for key in keys}
    assignments = [{"member_id": each, "assignment": each.encode()} for each in ids]
    synced = await asyncio.gather(
        *(
            client.call(
                Key.SYNC_GROUP,
                at[Key.SYNC_GROUP],
                member("workers", each, 1, assignments=assignments if each == leader else ()),
            )
            for client, each in zip(clients, ids, strict=True)
        )
    )
    assert [each.assignment for each in synced] == [each.encode() for each in ids]

    async def beat(index: int) -> int:
        values = member("workers", ids[index], 1)
        beaten = await clients[index].call(Key.HEARTBEAT, at[Key.HEARTBEAT], values)
        return int(beaten.error_code)

    assert [await beat(0), await beat(1)] == [Code.NONE] * 2
    who = {"member_id": ids[0], "group_instance_id": None, "reason": None}
    values = {"group_id": "workers", "members": [who], "member_id": ids[0]}
    left = await clients[0].call(Key.LEAVE_GROUP, at[Key.LEAVE_GROUP], values)
    assert left.error_code == Code.NONE
    if at[Key.LEAVE_GROUP] >= 3:
        assert [each.error_code for each in left.members] == [Code.NONE]
    assert [await beat(0), await beat(1)] == [
        Code.UNKNOWN_MEMBER_ID,
        Code.REBALANCE_IN_PROGRESS,
    ]


@versions_of(Key.OFFSET_COMMIT)
@run_by(serve)
async def test_offsets_are_committed(server: Serving, *, version: int) -> None:
    client = await server.connect()
    await client.produce("default", kafka_batch([b"a", b"b"]))
    topics = {"default": {0: 1, 7: 0}, "missing": {0: 0}}
    answer = await client.call(Key.OFFSET_COMMIT, version, committing(topics, OUTSIDE))
    codes = {
        (name, each.partition_index): each.error_code
        for name, topic in zip(topics, answer.topics, strict=True)
        for each in topic.partitions
    }
    assert codes == {
        ("default", 0): Code.NONE,
        ("default", 7): Code.UNKNOWN_TOPIC_OR_PARTITION,
        ("missing", 0): Code.UNKNOWN_TOPIC_ID if version >= 10 else Code.UNKNOWN_TOPIC_OR_PARTITION,
    }
    assert await committed(client) == (Code.NONE, {("default", 0): 1})


@versions_of(Key.OFFSET_FETCH)
@run_by(serve)
async def test_committed_offsets_are_fetched(server: Serving, *, version: int) -> None:
    server.node.raft.term = 3
    client = await server.connect()
    await client.produce("default", kafka_batch([b"a", b"b"]))
    assert await commit(client, {"default": {0: 2}}) == [Code.NONE]

    async def fetch(group: str, topics: Any) -> Any:
        wanted = {"group_id": group, "topics": topics, "member_id": None, "member_epoch": -1}
        values = {
            **wanted,
            "groups": [{**wanted, "group_id": "others"}, wanted],
            "require_stable": False,
        }
        answer = await client.call(Key.OFFSET_FETCH, version, values)
        return answer.groups[1] if version >= 8 else answer

    named = [{"name": "default", "partition_indexes": (0, 1)}]
    found = await fetch("workers", named)
    first, other = found.topics[0].partitions
    assert (first.committed_offset, first.metadata, first.error_code) == (2, "here", 0)
    if version >= 5:
        assert (first.committed_leader_epoch, other.committed_leader_epoch) == (3, -1)
    assert (other.committed_offset, other.metadata, other.error_code) == (-1, "", 0)
    assert (await fetch("nobody", named)).topics[0].partitions[0].committed_offset == -1
    if version >= 2:
        everything = await fetch("workers", None)
        assert [each.partition_index for each in everything.topics[0].partitions] == [0]
    server.node.change_role(is_leader=False, has_leader=True)
    assert await fetch("workers", named) == found
    # Without an error here, the client would reset to the start or the end.
    server.node.change_role(is_leader=False, has_leader=False)
    moved = await fetch("workers", named)
    assert {each.error_code for each in moved.topics[0].partitions} == {Code.NOT_COORDINATOR}
    assert version < 2 or moved.error_code == Code.NOT_COORDINATOR


MOVED = (Code.NOT_COORDINATOR, Code.NOT_COORDINATOR)
RETRIED = (Code.REQUEST_TIMED_OUT, Code.STALE_MEMBER_EPOCH)


@pytest.mark.parametrize(
    ("software", "version", "codes"),
    [
        ("librdkafka", 7, RETRIED),
        ("confluent-kafka-python", 9, RETRIED),
        ("ClickHouse", 9, RETRIED),
        ("librdkafka", 6, MOVED),
        ("apache-kafka-java", 9, MOVED),
    ],
)
@run_by(serve)
async def test_only_librdkafka_gets_codes_to_retry(server, *, software, version, codes):
    server.node.change_role(is_leader=False, has_leader=False)

    async def fetch(topics):
        client = await server.connect()
        names = {"client_software_name": software, "client_software_version": "2"}
        await client.call(Key.API_VERSIONS, 3, names)
        wanted = {"group_id": "workers", "topics": topics, "member_id": None, "member_epoch": -1}
        values = {**wanted, "groups": [wanted], "require_stable": True}
        answer = await client.call(Key.OFFSET_FETCH, version, values)
        if codes == RETRIED:
            assert await client.is_closed()
        else:
            assert not (await client.call(Key.API_VERSIONS, 3, names)).error_code
        return answer.groups[0] if version >= 8 else answer

    refused = await fetch([{"name": "default", "partition_indexes": (0,)}])
    assert (refused.error_code, refused.topics[0].partitions[0].error_code) == codes
    assert (await fetch(None)).error_code == codes[0]
    assert server.listener.stats.by_api["OffsetFetch"].errors == {Code.NOT_COORDINATOR: 2}


@run_by(serve)
async def test_only_unsubscribed_offsets_are_deleted(server: Serving) -> None:
    client = await server.connect()
    await server.node.create("other")
    assert await commit(client, {"default": {0: 0}, "other": {0: 0}}) == [Code.NONE] * 2
    await join_alone(client)

    async def delete(group: str) -> Any:
        topics = [
            {"name": name, "partitions": [{"partition_index": 0}]}
            for name in ("default", "other", "missing")
        ]
        return await client.call(Key.OFFSET_DELETE, 0, {"group_id": group, "topics": topics})

    answer = await delete("workers")
    assert [topic.partitions[0].error_code for topic in answer.topics] == [
        Code.GROUP_SUBSCRIBED_TO_TOPIC,
        Code.NONE,
        Code.UNKNOWN_TOPIC_OR_PARTITION,
    ]
    assert await committed(client) == (Code.NONE, {("default", 0): 0})
    assert (await delete("nobody")).error_code == Code.GROUP_ID_NOT_FOUND


@run_by(serve)
async def test_delete_refuses_unknown_partitions(server: Serving) -> None:
    client = await server.connect()
    assert await commit(client, {"default": {0: 0}}) == [Code.NONE]
    topics = [{"name": "default", "partitions": [{"partition_index": n} for n in (-1, 1)]}]
    answer = await client.call(Key.OFFSET_DELETE, 0, {"group_id": "workers", "topics": topics})
    codes = [each.error_code for each in answer.topics[0].partitions]
    assert codes == [Code.UNKNOWN_TOPIC_OR_PARTITION] * 2
    assert await committed(client) == (Code.NONE, {("default", 0): 0})


@versions_of(Key.LIST_GROUPS)
@run_by(serve)
async def test_groups_are_listed(server: Serving, *, version: int) -> None:
    client = await server.connect()
    await join_alone(client)
    await commit(client, {"default": {0: 0}}, who=member("readers", "", -1))

    async def names(states: Any = (), types: Any = ()) -> list[str]:
        values = {"states_filter": states, "types_filter": types}
        answer = await client.call(Key.LIST_GROUPS, version, values)
        assert answer.error_code == Code.NONE
        return [each.group_id for each in answer.groups]

    assert await names() == ["readers", "workers"]
    if version >= 4:
        assert await names(["stable"]) == ["workers"]
        assert await names(["Empty"]) == ["readers"]
    if version >= 5:
        assert await names(types=["Classic"]) == ["readers", "workers"]
        assert await names(types=["share"]) == []
    # Tools ask every node and merge the results.
    server.node.change_role(is_leader=False, has_leader=True)
    assert await names() == []


@versions_of(Key.DESCRIBE_GROUPS)
@run_by(serve)
async def test_groups_are_described(server: Serving, *, version: int) -> None:
    client = await server.connect()
    joined = await join_alone(client, group_instance_id="one")
    values = {"groups": ["workers", "nobody"], "include_authorized_operations": True}
    answer = await client.call(Key.DESCRIBE_GROUPS, version, values)
    found, missing = answer.groups
    assert (found.error_code, found.group_state) == (Code.NONE, "Stable")
    assert (found.protocol_type, found.protocol_data) == ("consumer", "range")
    (one,) = found.members
    assert (one.member_id, one.client_id) == (joined.member_id, "test")
    assert one.client_host == "/127.0.0.1"
    assert (one.member_metadata, one.member_assignment) == (SUBSCRIPTION, ASSIGNMENT)
    assert version < 4 or one.group_instance_id == "one"
    code = Code.GROUP_ID_NOT_FOUND if version >= 6 else Code.NONE
    assert (missing.error_code, missing.group_state, missing.members) == (code, "Dead", ())


@versions_of(Key.DELETE_GROUPS)
@run_by(serve)
async def test_groups_are_deleted(server: Serving, *, version: int) -> None:
    client = await server.connect()
    await join_alone(client)
    await commit(client, {"default": {0: 0}}, who=member("readers", "", -1))
    names = ("workers", "readers", "nobody")
    answer = await client.call(Key.DELETE_GROUPS, version, {"groups_names": names})
    assert {each.group_id: each.error_code for each in answer.results} == {
        "workers": Code.NON_EMPTY_GROUP,
        "readers": Code.NONE,
        "nobody": Code.GROUP_ID_NOT_FOUND,
    }


# --- Errors ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "code"),
    [
        ({"group": ""}, Code.INVALID_GROUP_ID),
        ({"group": "x" * 256}, Code.INVALID_GROUP_ID),
        ({"group": "a\nb"}, Code.INVALID_GROUP_ID),
        ({"session_s": 0.5}, Code.INVALID_SESSION_TIMEOUT),
        ({"session_s": -1}, Code.INVALID_SESSION_TIMEOUT),
        ({"session_s": 1801}, Code.INVALID_SESSION_TIMEOUT),
        ({"protocols": ()}, Code.INCONSISTENT_GROUP_PROTOCOL),
        ({"protocol_type": ""}, Code.INCONSISTENT_GROUP_PROTOCOL),
        ({"group_instance_id": "x" * 256}, Code.INCONSISTENT_GROUP_PROTOCOL),
        ({"member_id": "stranger"}, Code.UNKNOWN_MEMBER_ID),
    ],
    ids=str,
)
@run_by(serve)
async def test_failed_join_gives_reason(
    server: Serving, *, values: dict[str, Any], code: Code
) -> None:
    client = await server.connect()
    assert (await join(client, **values)).error_code == code
    assert server.node.log.groups.list() == []


@run_by(serve)
async def test_unusual_names_are_accepted(server: Serving) -> None:
    client = await server.connect()
    names = ["a b", "*", "group:x", "../../etc", "'; --", "ὦ", "x" * 255]
    for name in names:
        assert await commit(client, {"default": {0: 0}}, who=member(name, "", -1)) == [0]
        assert await committed(client, name) == (0, {("default", 0): 0})
    assert [each.name for each in server.node.log.groups.list()] == sorted(names)


@run_by(serve)
async def test_members_need_a_common_protocol(server: Serving) -> None:
    first = await server.connect()
    other = await server.connect()
    await join_alone(first)
    for values in (
        {"protocols": [{"name": "sticky", "metadata": b""}]},
        {"protocol_type": "connect"},
    ):
        joined = await join(other, **values)
        assert joined.error_code == Code.INCONSISTENT_GROUP_PROTOCOL


@run_by(serve)
async def test_invalid_commits_fail_individually(server: Serving) -> None:
    client = await server.connect()
    assert await commit(client, {"default": {-1: 0}}) == [Code.UNKNOWN_TOPIC_OR_PARTITION]
    assert await commit(client, {"default:0": {0: 0}}) == [Code.UNKNOWN_TOPIC_OR_PARTITION]
    long = "x" * 4097
    assert await commit(client, {"default": {0: 0}}, metadata=long) == [
        Code.OFFSET_METADATA_TOO_LARGE
    ]
    assert await committed(client) == (Code.NONE, {})


@run_by(serve)
async def test_only_current_generation_commits(server: Serving) -> None:
    client = await server.connect()
    joined = await join_alone(client)
    at = {"default": {0: 0}}
    now = member("workers", joined.member_id, 1)
    assert await commit(client, at, who=now) == [Code.NONE]
    assert await commit(client, at, who={**now, "generation_id_or_member_epoch": 0}) == [
        Code.ILLEGAL_GENERATION
    ]
    assert await commit(client, at, who=member("workers", "x", 1)) == [Code.UNKNOWN_MEMBER_ID]
    assert await commit(client, at, who=OUTSIDE) == [Code.UNKNOWN_MEMBER_ID]
    # This node was partitioned and the members have joined elsewhere, so they must not rejoin.
    server.node.read_index.refuse(NoLeader(problem="cut off", retry_delay_s=1))
    assert await commit(client, at, who=member("workers", "x", 1)) == [Code.NOT_COORDINATOR]
    beaten = await client.call(Key.HEARTBEAT, 4, member("workers", "x", 1))
    assert beaten.error_code == Code.NOT_COORDINATOR


@run_by(serve)
async def test_failed_commit_storage_is_reported(server: Serving) -> None:
    client = await server.connect()
    server.node.calls["proposals.submit"].refuse(InvalidRequest("group", "too many"))
    assert await commit(client, {"default": {0: 0}}) == [Code.INVALID_GROUP_ID]


@run_by(serve)
async def test_waiting_join_blocks_nobody_and_can_drop(server: Serving) -> None:
    first = await server.connect()
    other = await server.connect()
    await join_alone(first)
    response = await other.call(Key.JOIN_GROUP, 9, joining())
    # The first member does not join again, so this waits.
    other.send(Key.JOIN_GROUP, 9, joining(member_id=response.member_id, session_s=1))
    (group,) = (running.group for running in server.node.log.groups._running.values())
    await until(lambda: len(group.members) == 2)
    assert (await committed(first))[0] == Code.NONE
    other.writer.close()
    # The member's session expires soon, and the group continues without it.
    await server.node.until(lambda: len(group.members) == 1)


@run_by(serve)
async def test_stop_releases_waiting_members(server: Serving) -> None:
    first = await server.connect()
    other = await server.connect()
    await join_alone(first)
    response = await other.call(Key.JOIN_GROUP, 9, joining())
    other.send(Key.JOIN_GROUP, 9, joining(member_id=response.member_id))
    (group,) = (running.group for running in server.node.log.groups._running.values())
    await until(lambda: len(group.members) == 2)
    stopping = asyncio.ensure_future(server.listener.stop())
    assert (await other.receive(Key.JOIN_GROUP, 9)).error_code == Code.NOT_COORDINATOR
    await stopping


@run_by(serve)
async def test_stalls_delay_the_end_of_a_session_but_do_not_prevent_it(server: Serving) -> None:
    await join_alone(await server.connect(), session_s=100)
    groups = server.node.log.groups
    server.node.pass_group_time(1000)
    assert groups.describe("workers").state == "Stable"
    for _ in range(1000):
        server.node.pass_group_time(0.6)
    assert groups.describe("workers").state == "Empty"


@run_by(serve)
async def test_long_poll_interval_is_kept(server: Serving) -> None:
    await join_alone(await server.connect(), rebalance_timeout=timedelta(days=24))
    (found,) = server.node.log.groups.describe("workers").members
    assert found.rebalance_ms == 24 * 86_400_000


@pytest.mark.parametrize(("epoch", "returned"), [(0, 0), (3, 3), (4, -1)])
@run_by(serve)
async def test_epoch_beyond_the_term_is_not_returned(
    server: Serving, *, epoch: int, returned: int
) -> None:
    server.node.raft.term = 3
    client = await server.connect()
    values = committing({"default": {0: 0}}, OUTSIDE)
    values["topics"][0]["partitions"][0]["committed_leader_epoch"] = epoch
    await client.call(Key.OFFSET_COMMIT, 9, values)
    values = {"group_id": "workers", "topics": None, "require_stable": False}
    response = await client.call(Key.OFFSET_FETCH, 7, values)
    assert response.topics[0].partitions[0].committed_leader_epoch == returned


@pytest.mark.parametrize("offset", [-(1 << 63), -2, -1, 1, (1 << 63) - 1])
@run_by(serve)
async def test_any_offset_can_be_committed(server: Serving, *, offset: int) -> None:
    client = await server.connect()
    assert await commit(client, {"default": {0: offset}}) == [Code.NONE]
    assert await committed(client) == (Code.NONE, {("default", 0): offset})


@run_by(serve)
async def test_bug_in_late_refusal_of_commit_is_answered(server: Serving, *, caplog: Any) -> None:
    client = await server.connect()
    stored = asyncio.get_running_loop().create_future()
    stored.set_exception(RuntimeError("a planted bug"))
    server.node.log.groups.offsets.begin_commit = lambda *_args, **_kwargs: ([None], stored)
    assert await commit(client, {"default": {0: 0}}) == [Code.UNKNOWN_SERVER_ERROR]
    assert "a planted bug" in caplog.text

"""The scenarios of Kafka's consumer protocol (KIP-848), and of streams groups.

distlog has no streams groups.
"""

from typing import Any

from tests.compat.kafka_parity.conversation import Conversation
from tests.compat.kafka_parity.scenarios import (
    JOIN,
    TIMEOUT,
    committing,
    nested,
    new_topic,
    reading_offsets,
    scenario,
    with_member,
    with_producer,
    with_topic,
)
from tests.compat.kafka_parity.wire import Values

JOINING = {
    "group_id": "$c",
    "member_id": "a",
    "rebalance_timeout_ms": 60_000,
    "subscribed_topic_names": ["$t"],
    "topic_partitions": [],
}


def staying(answer: Values, **values: Any) -> Values:
    """Return the fields of the heartbeat that follows a response."""
    own = {key: answer[key] for key in ("member_id", "member_epoch")}
    return {"group_id": "$c", "rebalance_timeout_ms": -1, **own, **values}


def owning(answer: Values) -> Values:
    """The same, of a member that has taken its new partitions."""
    return staying(answer, topic_partitions=answer["assignment"]["topic_partitions"])


@scenario("ConsumerGroupHeartbeat")
async def consumer_group_heartbeat(c: Conversation) -> None:
    await with_topic(c)
    ranges = JOINING | {"server_assignor": "range"}
    full = {key: JOINING[key] for key in ("rebalance_timeout_ms", "subscribed_topic_names")}
    a = await c.ask("join", **ranges, instance_id="1")
    await c.ask("stay", **owning(a))
    await c.ask("repeat everything", **owning(a) | full)
    b = await c.ask("second joins", **ranges | {"member_id": "b"}, instance_id="2")
    told = await c.ask("first must release", **staying(a))
    await c.ask("second waits", **staying(b))
    await c.call(c.api, c.version, **owning(told))
    now = await c.ask("lost response", **owning(told) | full)
    b = await c.ask("second receives", **staying(b))
    await c.ask("old epoch with a lost partition", **owning(a))
    await c.ask("later epoch", **staying(now, member_epoch=99))
    await c.ask("unknown member", **staying(now, member_id="x"))
    await c.ask("unknown instance", **staying(now, instance_id="x"))
    await c.ask("unknown group", **staying(now, group_id="$no"))
    successor = ranges | {"member_id": "c", "instance_id": "2"}
    await c.ask("instance in use", **successor)
    await c.ask("static member leaves", **staying(b, member_epoch=-2, instance_id="2"))
    await c.ask("heartbeat after leaving", **staying(b))
    await c.ask("successor", **successor)
    await c.ask("predecessor", **staying(b, instance_id="2"))
    await c.ask("leave", **staying(now, member_epoch=-1))
    await c.ask("leave again", **staying(now, member_epoch=-1))
    await c.ask("missing topic", **JOINING | {"group_id": "$m", "subscribed_topic_names": ["$no"]})
    for case, values in (
        ("empty group id", {"group_id": ""}),
        ("no member id", {"group_id": "$new", "member_id": ""}),
        ("empty instance id", {"instance_id": ""}),
        ("empty rack", {"rack_id": ""}),
        ("no timeout", {"rebalance_timeout_ms": -1}),
        ("no subscription", {"subscribed_topic_names": None}),
        ("no partitions", {"topic_partitions": None}),
        ("epoch -2 without an instance", {"member_epoch": -2}),
        ("epoch -3", {"member_epoch": -3}),
        ("unknown assignor", {"server_assignor": "x"}),
        *([("invalid expression", {"subscribed_topic_regex": "(?=a)"})] if c.version else []),
    ):
        await c.ask(case, **JOINING | values)
    await with_member(c)
    await c.ask("classic group", **JOINING | {"group_id": "$g"})
    c.compare("classic member", await c.call("JoinGroup", 3, **JOIN | {"group_id": "$c"}))
    await release_slowly(c)


async def release_slowly(c: Conversation) -> None:
    """While b releases partitions, another one moves to it, and then all move back."""
    await c.call("CreateTopics", 4, topics=[new_topic("$u", 6)], **TIMEOUT)
    joining = JOINING | {"subscribed_topic_names": ["$u"], "server_assignor": "range"}
    epochs = dict.fromkeys("abc", 0)
    told = dict.fromkeys("abc", ())

    async def beat(name: str, *, reports: bool = True, **values: Any) -> Values:
        report = {"rebalance_timeout_ms": -1, "topic_partitions": told[name] if reports else None}
        own = {"group_id": "$slow", "member_id": name, "member_epoch": epochs[name]}
        first = joining | {"instance_id": name}
        answer = await c.call(
            c.api, c.version, **(report if epochs[name] else first) | own | values
        )
        epochs[name] = answer["member_epoch"]
        told[name] = (
            answer["assignment"]["topic_partitions"] if answer["assignment"] else told[name]
        )
        return {"told": [number for topic in told[name] for number in topic["partitions"]]}

    for name in "abababab":
        await beat(name)
    await beat("c")
    c.compare("slow member must release", await beat("b"))
    for name in "aaa":
        await beat(name)
    c.compare("slow member gets nothing new", await beat("b", reports=False))
    await beat("c", member_epoch=-1)
    c.compare("slow member gets nothing back", await beat("b", reports=False))
    for name in "bab":
        await beat(name)
    c.compare("slow member has released", await beat("b"))


@scenario("ConsumerGroupDescribe")
async def consumer_group_describe(c: Conversation) -> None:
    """Also the other requests about such a group."""
    await with_topic(c)
    await with_member(c)
    one = {"$t": [0]}
    a = await c.call("ConsumerGroupHeartbeat", 1, **JOINING, instance_id="1", rack_id="r")
    await c.call("ConsumerGroupHeartbeat", 1, **owning(a))
    await c.ask("usual", group_ids=["$c", "$g", "$no"])
    await c.ask("empty group id", group_ids=[""])
    await c.ask("operations", group_ids=["$c"], include_authorized_operations=True)
    for case, member_id, epoch in (
        ("member", "a", a["member_epoch"]),
        ("later epoch", "a", 99),
        ("unknown member", "x", 1),
        ("from outside", "", -1),
    ):
        sender = {"group_id": "$c", "member_id": member_id, "generation_id_or_member_epoch": epoch}
        c.compare(f"commit {case}", await c.call("OffsetCommit", 9, **committing(one) | sender))
    producer = await with_producer(c)
    await c.call("AddOffsetsToTxn", 1, **producer, group_id="$c")
    for case, member_id, epoch in (("later epoch", "a", 99), ("unknown member", "x", 1)):
        member = {"group_id": "$c", "member_id": member_id, "generation_id_or_member_epoch": epoch}
        sender = producer | member
        c.compare(f"stage {case}", await c.call("TxnOffsetCommit", 3, **committing(one) | sender))
    for state in ("with a member", "empty"):
        for version in (5, 6):
            c.compare(
                f"DescribeGroups {version} {state}",
                await c.call("DescribeGroups", version, groups=["$c"]),
            )
        for kind in ("consumer", "classic"):
            listed = await c.call("ListGroups", 5, types_filter=[kind])
            c.compare(f"list {kind} {state}", {"groups": c.own(listed["groups"], "group_id")})
        await c.ask(state, group_ids=["$c"])
        c.compare(f"offsets {state}", await c.call("OffsetFetch", 8, **reading_offsets(one, "$c")))
        c.compare(
            f"delete offsets {state}",
            await c.call("OffsetDelete", 0, group_id="$c", topics=nested(one)),
        )
        c.compare(f"delete {state}", await c.call("DeleteGroups", 2, groups_names=["$c"]))
        if state != "empty":
            named = [{"member_id": "", "group_instance_id": each} for each in ("x", "1")]
            c.compare("remove", await c.call("LeaveGroup", 5, group_id="$c", members=named))


@scenario("StreamsGroupHeartbeat")
async def missing_groups(c: Conversation) -> None:
    await c.ask("unknown member", group_id="$no", member_id="a", member_epoch=1)

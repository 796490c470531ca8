"""The scenarios of share groups (KIP-932).  The group $s reads the topic $t from its start."""

from collections.abc import Mapping
from typing import Any

from tests.compat.kafka_parity.consumer_scenarios import JOINING as CONSUMER_JOINING
from tests.compat.kafka_parity.conversation import Conversation
from tests.compat.kafka_parity.scenarios import (
    JOIN,
    TIMEOUT,
    committing,
    nested,
    new_topic,
    producing,
    reading_offsets,
    scenario,
    with_member,
    with_topic,
)
from tests.compat.kafka_parity.wire import Values
from tests.support.kafka_batches import kafka_batch

GROUP = 32
DELETE = 1
ACCEPT = 1
RELEASE = 2
REJECT = 3
RENEW = 4
JOINING = {"group_id": "$s", "member_id": "a", "subscribed_topic_names": ["$t"]}
DEAD_LETTERS = "errors.deadletterqueue.topic.name"
TAKES_DEAD_LETTERS = [{"name": "errors.deadletterqueue.group.enable", "value": "true"}]


def configuring(configs: Mapping[str, str], group: str = "$s", **values: Any) -> Values:
    changes = [{"name": name, "value": value, **values} for name, value in configs.items()]
    return {"resources": [{"resource_type": GROUP, "resource_name": group, "configs": changes}]}


async def with_worker(c: Conversation, configs: Mapping[str, str] | None = None) -> Values:
    """Create the topic, and let the member a join.  Return the response with its assignment."""
    await with_topic(c)
    wanted = {"share.auto.offset.reset": "earliest", **(configs or {})}
    await c.call("IncrementalAlterConfigs", 1, **configuring(wanted))
    answer = await c.call("ShareGroupHeartbeat", 1, **JOINING)
    while not (answer["assignment"] or {}).get("topic_partitions"):
        answer = await c.call("ShareGroupHeartbeat", 1, **JOINING | staying(answer))
    return answer


def staying(answer: Values, **values: Any) -> Values:
    return {"group_id": "$s", "member_id": "a", "member_epoch": answer["member_epoch"], **values}


async def leave(c: Conversation) -> None:
    await c.call("ShareGroupHeartbeat", 1, group_id="$s", member_id="a", member_epoch=-1)


class Session:
    """Builds the requests of the member a, and counts their epochs."""

    def __init__(self, topic_id: bytes) -> None:
        self.topic_id = topic_id
        self.epoch = -1

    def acknowledging(self, *batches: tuple[int, ...], partition: int = 0, **values: Any) -> Values:
        """Return the fields of a request that acknowledges `batches`.

        Each batch has its first offset, its last offset, and its types.
        """
        ranges = [
            {"first_offset": first, "last_offset": last, "acknowledge_types": types}
            for first, last, *types in batches
        ]
        partitions = [{"partition_index": partition, "acknowledgement_batches": ranges}]
        if "share_session_epoch" not in values:
            self.epoch += 1
        own = {"group_id": "$s", "member_id": "a", "share_session_epoch": self.epoch}
        return own | {"topics": [{"topic_id": self.topic_id, "partitions": partitions}]} | values

    def fetching(self, *batches: tuple[int, ...], **values: Any) -> Values:
        limits = {"min_bytes": 1, "max_bytes": 1 << 20, "max_records": 10, "batch_size": 10}
        return self.acknowledging(*batches, **limits | {"max_wait_ms": 300} | values)


async def with_records(c: Conversation, configs: Mapping[str, str] | None = None) -> Session:
    """Let the member lock both records of partition 0."""
    await with_worker(c, configs)
    session = Session(await c.uuid_of("$t"))
    # Kafka loads the state of a partition in the background.
    while not _has_records(await c.call("ShareFetch", 1, **session.fetching())):
        pass
    return session


def _has_records(answer: Values) -> bool:
    return any(p["acquired_records"] for each in answer["responses"] for p in each["partitions"])


@scenario("ShareGroupHeartbeat")
async def share_group_heartbeat(c: Conversation) -> None:
    a = c.compare("assigned", await with_worker(c))
    await c.ask("stay", **staying(a))
    await c.ask("repeat everything", **JOINING | staying(a))
    await c.ask("second joins", **JOINING | {"member_id": "b"})
    await c.ask("later epoch", **staying(a, member_epoch=99))
    await c.ask("unknown member", **staying(a, member_id="x"))
    await c.ask("unknown group", **staying(a, group_id="$no"))
    await c.ask("leave", **staying(a, member_epoch=-1))
    await c.ask("leave again", **staying(a, member_epoch=-1))
    await c.ask("missing topic", **JOINING | {"group_id": "$m", "subscribed_topic_names": ["$no"]})
    await with_member(c)
    for case, values in (
        ("empty group id", {"group_id": ""}),
        ("no member id", {"member_id": ""}),
        ("empty rack", {"rack_id": ""}),
        ("no subscription", {"subscribed_topic_names": None}),
        ("empty subscription", {"subscribed_topic_names": []}),
        ("epoch -2", {"member_epoch": -2}),
        ("classic group", {"group_id": "$g"}),
    ):
        await c.ask(case, **JOINING | values)
    share = {"group_id": "$s"}
    one = {"$t": [0]}
    c.compare("classic member", await c.call("JoinGroup", 3, **JOIN | share))
    c.compare("consumer", await c.call("ConsumerGroupHeartbeat", 1, **CONSUMER_JOINING | share))
    c.compare("commit", await c.call("OffsetCommit", 9, **committing(one) | share))
    c.compare("offsets", await c.call("OffsetFetch", 8, **reading_offsets(one, "$s")))


@scenario("ShareFetch")
async def share_fetch(c: Conversation) -> None:
    s = await with_records(c)
    await c.ask("all are locked", **s.fetching())
    await c.ask("release", **s.fetching((0, 1, RELEASE)))
    await c.ask("accept", **s.fetching((0, 1, ACCEPT)))
    await c.ask("accept again", **s.fetching((0, 1, ACCEPT)))
    await c.ask("nothing named", **s.fetching(topics=[]))
    await c.call("Produce", 8, **producing({"$t": [0]}))
    await c.ask("no records wanted", **s.fetching(max_records=0))
    await c.ask("new records", **s.fetching(topics=[]))
    if c.version >= 2:
        nothing = dict.fromkeys(("max_wait_ms", "min_bytes", "max_bytes", "max_records"), 0)
        await c.ask("renew", **s.fetching((2, 3, RENEW), is_renew_ack=True, **nothing))
    await c.ask("invalid range", **s.fetching((3, 2, ACCEPT)))
    await c.ask("release one", **s.fetching((2, 3, ACCEPT, RELEASE)))
    await c.ask("wrong epoch", **s.fetching(share_session_epoch=99))
    await c.ask("unknown session", **s.fetching(share_session_epoch=1, member_id="x"))
    await c.ask("close", **s.fetching((3, 3, REJECT), share_session_epoch=-1))
    await c.ask("close again", **s.fetching(share_session_epoch=-1))
    await c.ask("open and acknowledge", **s.fetching((0, 0, ACCEPT), share_session_epoch=0))
    await c.ask("open", **s.fetching(share_session_epoch=0))
    await c.ask("missing partition", **s.fetching(partition=7, share_session_epoch=0))
    await c.ask("missing topic", **Session(await c.uuid_of("$no")).fetching())
    await c.ask("no group id", **s.fetching(share_session_epoch=0, group_id=None))
    await c.ask("no member id", **s.fetching(share_session_epoch=0, member_id=""))
    if c.version >= 2:
        await c.ask("renew and fetch", **s.fetching(share_session_epoch=1, is_renew_ack=True))


@scenario("share_sizes")
async def share_sizes(c: Conversation) -> None:
    s = await with_records(c)
    for _ in range(5):
        await c.call("Produce", 8, **producing({"$t": [0]}, kafka_batch([bytes(6000)])))
    for size in (1, 10_000, 13_000):
        answer = await c.call("ShareFetch", 2, **s.fetching(max_bytes=size))
        (partition,) = answer["responses"][0]["partitions"]
        c.compare(f"{size} bytes", {"acquired_records": partition["acquired_records"]})


@scenario("ShareAcknowledge")
async def share_acknowledge(c: Conversation) -> None:
    s = await with_records(c)
    for case, batches in (
        ("backwards", [(1, 0, ACCEPT)]),
        ("overlapping", [(0, 1, ACCEPT), (0, 0, ACCEPT)]),
        ("no type", [(0, 1)]),
        ("too many types", [(0, 1, ACCEPT, ACCEPT, ACCEPT)]),
        ("unknown type", [(0, 1, 5)]),
        ("renewal without its flag", [(0, 1, RENEW)]),
        ("never delivered", [(7, 1 << 60, ACCEPT)]),
        ("accept", [(0, 0, ACCEPT)]),
        ("accept again", [(0, 0, ACCEPT)]),
    ):
        await c.ask(case, **s.acknowledging(*batches))
    if c.version >= 2:
        await c.ask("renew", **s.acknowledging((1, 1, RENEW), is_renew_ack=True))
    await c.ask("missing partition", **s.acknowledging((0, 0, ACCEPT), partition=7))
    await c.ask("opening epoch", **s.acknowledging(share_session_epoch=0))
    await c.ask("wrong epoch", **s.acknowledging(share_session_epoch=99))
    await c.ask("unknown session", **s.acknowledging(share_session_epoch=1, member_id="x"))
    await leave(c)
    await c.ask("close after leaving", **s.acknowledging((1, 1, ACCEPT), share_session_epoch=-1))
    await c.ask("close again", **s.acknowledging(share_session_epoch=-1))


@scenario("ShareGroupDescribe")
async def share_group_describe(c: Conversation) -> None:
    """Also the other requests about such a group."""
    await with_worker(c)
    await with_member(c)
    await c.ask("usual", group_ids=["$s", "$g", "$no"])
    await c.ask("empty group id", group_ids=[""])
    await c.ask("operations", group_ids=["$s"], include_authorized_operations=True)
    for state in ("with a member", "empty"):
        c.compare(f"classic {state}", await c.call("DescribeGroups", 6, groups=["$s"]))
        c.compare(f"consumer {state}", await c.call("ConsumerGroupDescribe", 1, group_ids=["$s"]))
        for kinds in (["share"], ["classic"], []):
            listed = await c.call("ListGroups", 5, types_filter=kinds)
            c.compare(f"list {kinds} {state}", {"groups": c.own(listed["groups"], "group_id")})
        await c.ask(state, group_ids=["$s"])
        c.compare(f"delete {state}", await c.call("DeleteGroups", 2, groups_names=["$s"]))
        await leave(c)
    await c.ask("deleted", group_ids=["$s"])


async def with_progress(c: Conversation) -> None:
    """Accept both records, close the session, and append two more."""
    s = await with_records(c)
    await c.call("ShareAcknowledge", 1, **s.acknowledging((0, 1, ACCEPT), share_session_epoch=-1))
    await c.call("Produce", 8, **producing({"$t": [0]}))


def describing(topics: Mapping[str, list[int]] | None, group: str = "$s") -> Values:
    wanted = topics and [{"topic_name": k, "partitions": v} for k, v in topics.items()]
    return {"groups": [{"group_id": group, "topics": wanted}]}


@scenario("DescribeShareGroupOffsets")
async def describe_share_group_offsets(c: Conversation) -> None:
    await with_progress(c)
    await c.ask("named", **describing({"$t": [0]}))
    await c.ask("all", **describing(None))
    await c.ask("missing topic", **describing({"$no": [0]}))
    await c.ask("missing group", **describing({"$t": [0]}, "$no"))
    await c.ask("all of a missing group", **describing(None, "$no"))


@scenario("AlterShareGroupOffsets")
async def alter_share_group_offsets(c: Conversation) -> None:
    def altering(topics: Mapping[str, list[int]], offset: int = 1, group: str = "$s") -> Values:
        return {"group_id": group, "topics": nested(topics, "topic_name", start_offset=offset)}

    await with_progress(c)
    await c.ask("with a member", **altering({"$t": [0]}))
    await leave(c)
    await c.ask("usual", **altering({"$t": [0, 7], "$no": [0]}))
    c.compare("altered", await c.call("DescribeShareGroupOffsets", 1, **describing({"$t": [0]})))
    await c.ask("beyond the end", **altering({"$t": [0]}, 99))
    await c.ask("new group", **altering({"$t": [0]}, group="$new"))
    await c.ask("empty group id", **altering({"$t": [0]}, group=""))
    await with_member(c)
    await c.ask("classic group", **altering({"$t": [0]}, group="$g"))


@scenario("DeleteShareGroupOffsets")
async def delete_share_group_offsets(c: Conversation) -> None:
    topics = [{"topic_name": each} for each in ("$t", "$no")]
    await with_progress(c)
    await c.ask("with a member", group_id="$s", topics=topics)
    await leave(c)
    await c.ask("usual", group_id="$s", topics=topics)
    c.compare("deleted", await c.call("DescribeShareGroupOffsets", 1, **describing({"$t": [0]})))
    await c.ask("again", group_id="$s", topics=topics)
    await c.ask("missing group", group_id="$no", topics=topics)
    await c.ask("empty group id", group_id="", topics=topics)


@scenario("consumer_configs")
async def consumer_configs(c: Conversation) -> None:
    session = "consumer.session.timeout.ms"
    heartbeat = "consumer.heartbeat.interval.ms"

    async def change(case: str, configs: Mapping[str, str], **values: Any) -> None:
        changing = configuring(configs, "$c", **values)
        c.compare(case, await c.call("IncrementalAlterConfigs", 1, **changing))
        await look(case)

    async def look(case: str) -> None:
        group = {"resource_type": GROUP, "resource_name": "$c"}
        wanted = group | {"configuration_keys": [session, heartbeat]}
        c.compare(f"{case}, described", await c.call("DescribeConfigs", 4, resources=[wanted]))
        listed = await c.call("ListConfigResources", 1, resource_types=[GROUP])
        own = c.own(listed["config_resources"], "resource_name")
        c.compare(f"{case}, listed", {"resources": own})

    await with_topic(c)
    await change("both", {session: "50000", heartbeat: "7000"})
    await change("no number", {session: "x", heartbeat: "8000"})
    await change("too long", {session: "1800001"})
    await change("zero", {heartbeat: "0"})
    await change("one", {session: "55000"})
    c.compare("groups", {"groups": c.own((await c.call("ListGroups", 5))["groups"], "group_id")})
    joined = await c.call("ConsumerGroupHeartbeat", 1, **CONSUMER_JOINING)
    c.compare("joined", {"heartbeat_interval_ms": joined["heartbeat_interval_ms"]})
    await c.call("ConsumerGroupHeartbeat", 1, **CONSUMER_JOINING | {"member_epoch": -1})
    c.compare("group deleted", await c.call("DeleteGroups", 2, groups_names=["$c"]))
    await look("group deleted")
    c.compare("replaced", await c.call("AlterConfigs", 2, **configuring({heartbeat: "6000"}, "$c")))
    await look("replaced")
    await change("reset", {heartbeat: ""}, config_operation=DELETE)


@scenario("share_configs")
async def share_configs(c: Conversation) -> None:
    await with_topic(c)
    await c.call("CreateTopics", 4, topics=[new_topic("$d", configs=TAKES_DEAD_LETTERS)], **TIMEOUT)
    for name, values in (
        ("share.auto.offset.reset", ("x", "by_duration:PT1H", "earliest")),
        ("share.isolation.level", ("x", "read_committed")),
        ("share.record.lock.duration.ms", ("x", "1000", "20000")),
        ("share.delivery.count.limit", ("0", "3")),
        ("share.renew.acknowledge.enable", ("x", "false")),
        (DEAD_LETTERS, ("$t", "$no", "$d")),
        ("consumer.session.timeout.ms", ("50000",)),
        ("no.such.setting", ("1",)),
    ):
        for value in values:
            answer = await c.call("IncrementalAlterConfigs", 1, **configuring({name: value}))
            c.compare(f"{name}={value}", answer)
    reset = configuring({"share.isolation.level": ""}, config_operation=DELETE)
    c.compare("reset", await c.call("IncrementalAlterConfigs", 1, **reset))
    wanted = [{"resource_type": GROUP, "resource_name": each} for each in ("$s", "$no", "")]
    c.compare("described", await c.call("DescribeConfigs", 4, resources=wanted))
    listed = await c.call("ListConfigResources", 1, resource_types=[GROUP])
    c.compare("listed", {"resources": c.own(listed["config_resources"], "resource_name")})
    listed = await c.call("ListGroups", 5)
    c.compare("groups", {"groups": c.own(listed["groups"], "group_id")})

"""The requests that distlog and Kafka both get.

The scenario of an API runs once for each version that distlog announces.

To add an API, write a function with `@scenario("Name")` that calls `ask` for each case, and run
`make kafka-parity APIS=Name`.
"""

import hashlib
import itertools
import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from random import Random
from typing import Any

from distlog.server.kafka.table import APIS
from tests.compat.kafka_parity.config_values import VALUES
from tests.compat.kafka_parity.conversation import Broker, Conversation, Rows
from tests.compat.kafka_parity.wire import Values, framed
from tests.support.kafka_batches import GZIP, kafka_batch

Scenario = Callable[[Conversation], Awaitable[None]]
SCENARIOS: dict[str, Scenario] = {}
VERSIONS = {api.name: range(api.first, api.last + 1) for api in APIS.values()}
SEEDS = range(5)
STEP_COUNT = 40
TIMEOUT = {"timeout_ms": 30_000}
BATCH = kafka_batch([b"a", b"b"], [1000, 2000])
# The partitions of an existing topic, of a missing one, and of one with an invalid name.
ODD = {"$t": (1, 7, -1), "$no": (0,), "$a b": (0,)}
TOPIC = 2
BROKER = 4


def scenario(*names: str) -> Callable[[Scenario], None]:
    return lambda function: SCENARIOS.update(dict.fromkeys(names, function))


def versions_of(name: str) -> range:
    return SEEDS if name == "sequences" else VERSIONS.get(name, range(1))


async def converse(broker: Broker, name: str, version: int) -> Rows:
    conversation = Conversation(broker, name, version, f"{name}{version}-")
    try:
        await SCENARIOS[name](conversation)
    finally:
        conversation.close()
    return conversation.rows


# --- The fields of common requests.  Each takes the partitions of some topics ---

Partitions = Mapping[str, Sequence[int]]


def nested(
    topics: Partitions, name: str = "name", index: str = "partition_index", **values: Any
) -> list[Values]:
    return [
        {name: topic, "partitions": [{index: each, **values} for each in numbers]}
        for topic, numbers in topics.items()
    ]


def new_topic(name: str, count: int = 2, **values: Any) -> Values:
    return {"name": name, "num_partitions": count, "replication_factor": 1, **values}


def producing(topics: Partitions, records: bytes | None = BATCH, acks: int = -1) -> Values:
    data = [
        {"name": name, "partition_data": [{"index": each, "records": records} for each in numbers]}
        for name, numbers in topics.items()
    ]
    return {"acks": acks, "topic_data": data, **TIMEOUT}


def fetching(topics: Partitions, offset: int = 0, size: int = 1 << 20) -> Values:
    wanted = nested(topics, "topic", "partition", fetch_offset=offset, partition_max_bytes=size)
    return {"replica_id": -1, "max_bytes": 1 << 20, "topics": wanted}


def listing(topics: Partitions, timestamp: int = -1) -> Values:
    return {"replica_id": -1, "topics": nested(topics, timestamp=timestamp)}


def committing(topics: Partitions, offset: int = 1, metadata: str | None = "note") -> Values:
    wanted = nested(topics, committed_offset=offset, committed_metadata=metadata)
    return {"group_id": "$g", "topics": wanted}


def reading_offsets(topics: Partitions | None, group: str = "$g") -> Values:
    wanted = (
        None if topics is None else [{"name": k, "partition_indexes": v} for k, v in topics.items()]
    )
    values = {"group_id": group, "topics": wanted}
    return {**values, "groups": [values]}


async def with_topic(c: Conversation) -> None:
    """Create the topic $t with two partitions, and two records in the first."""
    configs = [{"name": "retention.ms", "value": "86400000"}]
    await c.call("CreateTopics", 4, topics=[new_topic("$t", configs=configs)], **TIMEOUT)
    await c.call("Produce", 8, **producing({"$t": [0]}))


def instance(opened: Values) -> Values:
    return {name: opened[name] for name in ("producer_id", "producer_epoch")}


# --- Transactional producers ---

# Kafka ends a transaction in the background, and answers CONCURRENT_TRANSACTIONS meanwhile.
BUSY = re.compile(r"error_code': 51\b")
ATTEMPT_COUNT_MAX = 10_000


async def with_retries(c: Conversation, api: str, version: int, /, **values: Any) -> Values:
    """As `call`, but repeat the request while the broker is busy, as clients do."""
    for _ in range(ATTEMPT_COUNT_MAX):
        answer = await c.call(api, version, **values)
        if not BUSY.search(str(answer)):
            break
    return answer


async def with_producer(c: Conversation) -> Values:
    """Begin a new epoch of the transactional id $x; return the fields that name its producer."""
    opened = await with_retries(
        c, "InitProducerId", 1, transactional_id="$x", transaction_timeout_ms=60_000
    )
    return {"transactional_id": "$x", **instance(opened)}


# --- Records ---


@scenario("Produce")
async def produce(c: Conversation) -> None:
    await with_topic(c)
    one = {"$t": [0]}
    await c.ask("usual", **producing(one))
    if c.version < 3:
        return
    await c.ask("gzip", **producing(one, kafka_batch([b"c" * 99], codec=GZIP), acks=1))
    await c.ask("odd partitions", **producing(ODD))
    await c.ask("acks 2", **producing(one, acks=2))
    await c.ask("wrong checksum", **producing(one, BATCH[:-2] + b"x\0"))
    await c.ask("two batches", **producing(one, BATCH * 2))
    await c.ask("no batch", **producing(one, b""))
    await c.ask("far future", **producing(one, kafka_batch([b"c"], 1 << 50)))
    producer_id = (await c.call("InitProducerId", 1))["producer_id"]
    for case, sequence in (("first", 0), ("repeated", 0), ("next", 1), ("gap", 5)):
        batch = kafka_batch([b"d"], producer=(producer_id, 0, sequence))
        await c.ask(f"idempotent {case}", **producing({"$t": [1]}, batch))
    await c.call("DeleteTopics", 5, topic_names=["$t"], **TIMEOUT)
    await with_topic(c)
    await c.call("Produce", 8, **producing({"$t": [1]}))
    batch = kafka_batch([b"e"], producer=(producer_id, 0, 2))
    await c.ask("idempotent in a new topic", **producing({"$t": [1]}, batch))


@scenario("bad_records")
async def bad_records(c: Conversation) -> None:
    # The records of the scenarios are from 1970, so the limit for old ones is 1,000 years.
    configs = {"cleanup.policy": "compact", "message.timestamp.before.max.ms": str(1 << 45)}
    await c.call("CreateTopics", 4, topics=[configured_topic("$t", configs)], **TIMEOUT)
    past = -1 << 50
    future = 1 << 50
    for case, keys, times in (
        ("no keys", [b"k", None, b"", None], [1000] * 4),
        ("times", [b"k"] * 4, [1000, future, 1000, past]),
        ("key and time", [None, b"k", b"k", b"k"], [1000, 1000, future, 1000]),
        ("both in one record", [b"k", None, b"k", b"k"], [1000, future, 1000, 1000]),
    ):
        for version, codec in ((7, 0), (8, 0), (9, GZIP), (13, 0)):
            batch = kafka_batch([b"v"] * 4, times, keys=keys, codec=codec)
            answer = await c.call("Produce", version, **producing({"$t": [0]}, batch))
            c.compare(f"{case} v{version}", answer)


@scenario("Fetch")
async def fetch(c: Conversation) -> None:
    await with_topic(c)
    await c.call("Produce", 8, **producing({"$t": [0]}))
    one = {"$t": [0]}
    for offset in (0, 3, 4, 5, -1):
        await c.ask(f"offset {offset}", **fetching(one, offset))
    await c.ask("one byte", **fetching(one, size=1))
    await c.ask("read committed", **fetching(one), isolation_level=1)
    await c.ask("odd partitions", **fetching(ODD))
    await c.ask("no topics", **fetching({}))
    for session, epoch in ((-1, -1), (77, 0), (77, 1), (0, 1)) if c.version >= 7 else ():
        await c.ask(
            f"session {session} {epoch}", **fetching(one), session_id=session, session_epoch=epoch
        )
    if c.version >= 7:
        await fetch_in_session(c)
        await end_fetch_sessions(c)


async def fetch_in_session(c: Conversation) -> None:
    opened = await c.ask("session opens", **fetching({"$t": [0, 1]}), session_epoch=0)
    epochs = itertools.count(1)

    async def ask(case: str, topics: Partitions, offset: int = 0, **values: Any) -> None:
        session = {"session_id": opened["session_id"], "session_epoch": next(epochs)}
        await c.ask(f"in session, {case}", **fetching(topics, offset), **session, **values)

    async def forget(case: str, partitions: list[int]) -> None:
        gone = {"topic": "$t", "topic_id": uuid, "partitions": partitions}
        await ask(case, {}, forgotten_topics_data=[gone])

    uuid = await c.uuid_of("$t")
    await ask("same offsets", {})
    await ask("at the end", {"$t": [0]}, 4)
    await c.call("Produce", 8, **producing({"$t": [1]}))
    await ask("new records", {})
    await ask("out of range", {"$t": [1]}, 9)
    await ask("still out of range", {})
    await ask("in range again", {"$t": [1]}, 2)
    await c.call("DeleteRecords", 1, topics=nested({"$t": [0]}, offset=2), **TIMEOUT)
    await ask("trimmed", {})
    await ask("missing partition", {"$t": [5]})
    await forget("forgotten", [1, 5, 6])
    await c.call("Produce", 8, **producing({"$t": [1]}))
    await ask("records of a forgotten partition", {})
    await ask("added again", {"$t": [1]}, 4)
    await forget("all forgotten", [0, 1])
    await ask("after its end", {})


async def end_fetch_sessions(c: Conversation) -> None:
    await c.call("CreateTopics", 4, topics=[new_topic("$s", 1)], **TIMEOUT)
    await c.ask("session without topics", **fetching({}), session_epoch=0)
    one = fetching({"$s": [0]})
    first = {"session_id": (await c.ask("first session", **one, session_epoch=0))["session_id"]}
    await c.ask("wrong epoch", **fetching({}), **first, session_epoch=2)
    await c.reconnect()
    await c.ask("session on another connection", **fetching({}), **first, session_epoch=1)
    await c.ask("repeated epoch", **fetching({}), **first, session_epoch=1)
    other = 12 if c.version > 12 else 13
    if c.version >= 12:
        answer = await c.call("Fetch", other, **fetching({}), **first, session_epoch=2)
        c.compare("session changes between names and ids", answer)
    answer = await c.ask("session replaced", **one, **first, session_epoch=0)
    await c.ask("replaced session", **fetching({}), **first, session_epoch=2)
    second = {"session_id": answer["session_id"]}
    await c.call("DeleteTopics", 4, topic_names=["$s"], **TIMEOUT)
    await c.ask("topic of a session deleted", **fetching({}), **second, session_epoch=1)
    await c.call("CreateTopics", 4, topics=[new_topic("$s", 1)], **TIMEOUT)
    await c.call("Produce", 8, **producing({"$s": [0]}))
    await c.ask("topic of a session created again", **fetching({}), **second, session_epoch=2)
    await c.ask("session closes", **fetching({}), **second, session_epoch=-1)
    await c.ask("closed session", **fetching({}), **second, session_epoch=3)


@scenario("ListOffsets")
async def list_offsets(c: Conversation) -> None:
    await with_topic(c)
    first_versions = {-3: 7, -4: 8, -5: 9, -6: 11}
    for timestamp in (-1, -2, -3, -4, -5, -6, -9, 0, 1500, 9999):
        if c.version >= first_versions.get(timestamp, 0):
            await c.ask(f"time {timestamp}", **listing({"$t": [0, 1]}, timestamp))
    await c.ask("odd partitions", **listing(ODD))
    await c.ask("repeated", **listing({"$t": [0, 0]}))
    await c.ask("no topics", **listing({}))


@scenario("OffsetForLeaderEpoch")
async def offset_for_leader_epoch(c: Conversation) -> None:
    await with_topic(c)
    epoch = (await c.call("Metadata", 9, topics=[{"name": "$t"}]))["topics"][0]["partitions"][0][
        "leader_epoch"
    ]
    for case, topics, wanted in (
        ("present epoch", {"$t": [0]}, epoch),
        ("later epoch", {"$t": [0]}, 99),
        ("no epoch", {"$t": [0]}, -1),
        ("odd partitions", ODD, epoch),
    ):
        await c.ask(case, topics=nested(topics, "topic", "partition", leader_epoch=wanted))


@scenario("DeleteRecords")
async def delete_records(c: Conversation) -> None:
    await with_topic(c)
    for offset in (1, 0, 9, -2, -1):
        await c.ask(f"offset {offset}", topics=nested({"$t": [0]}, offset=offset), **TIMEOUT)
    await c.ask("odd partitions", topics=nested(ODD, offset=0), **TIMEOUT)
    compacted = configured_topic("$c", {"cleanup.policy": "compact"})
    await c.call("CreateTopics", 4, topics=[compacted], **TIMEOUT)
    await c.ask("compacted", topics=nested({"$c": [0]}, offset=0), **TIMEOUT)


@scenario("InitProducerId")
async def init_producer_id(c: Conversation) -> None:
    await c.ask("usual")
    await c.ask("empty transactional id", transactional_id="")
    opening = {"transactional_id": "$x", "transaction_timeout_ms": 60_000}
    first = await c.ask("new id", **opening)
    second = await c.ask("known id", **opening)
    for timeout_ms in (0, 3_600_000, 3_600_001):
        await c.ask(
            f"timeout {timeout_ms}",
            transactional_id=f"$y{timeout_ms}",
            transaction_timeout_ms=timeout_ms,
        )
    if c.version >= 3:
        await c.ask("fenced", **opening, **instance(first))
        await c.ask("next epoch", **opening, **instance(second))
        await c.ask("next epoch again", **opening, **instance(second))
        await c.ask("only an epoch", **opening, producer_epoch=0)


# --- Topics ---


@scenario("Metadata")
async def metadata(c: Conversation) -> None:
    await with_topic(c)
    await c.ask("repeated", topics=[{"name": "$t"}] * 2)
    await c.ask("invalid", topics=[{"name": "$a b"}, {"name": ""}])
    answer = await c.call(c.api, c.version, topics=None if c.version else [])
    c.compare("all", answer | {"topics": c.own(answer["topics"], "name")})
    await c.ask("created on first use", topics=[{"name": "$new"}])
    await c.ask("internal", topics=[{"name": "__consumer_offsets"}])
    if c.version >= 4:
        await c.ask("no topics", topics=[])
        await c.ask("missing", topics=[{"name": "$no"}], allow_auto_topic_creation=False)
    if c.version >= 8:
        flags = {f"include_{each}_authorized_operations": True for each in ("cluster", "topic")}
        await c.ask("operations", topics=[{"name": "$t"}], **flags)
    if c.version >= 12:
        await c.ask("unknown id", topics=[{"topic_id": b"x" * 16}])
        known = {"topic_id": await c.uuid_of("$t")}
        await c.ask("by id", topics=[known, known])
        await c.ask("ids and names", topics=[known, {"name": "$new"}])
        await c.ask("id with another name", topics=[known | {"name": "$new"}])
        await c.call("DeleteTopics", 5, topic_names=["$t"], **TIMEOUT)
        await with_topic(c)
        await c.ask("id of a deleted topic", topics=[known])


@scenario("DescribeTopicPartitions")
async def describe_topic_partitions(c: Conversation) -> None:
    await with_topic(c)
    one = [{"name": "$t"}]
    await c.ask("odd names", topics=[{"name": each} for each in ODD], response_partition_limit=9)
    cursor = (await c.ask("first page", topics=one, response_partition_limit=1))["next_cursor"]
    await c.ask("second page", topics=one, response_partition_limit=1, cursor=cursor)


@scenario("CreateTopics")
async def create_topics(c: Conversation) -> None:
    async def ask(case: str, *topics: Values, **values: Any) -> None:
        answer = await c.call(c.api, c.version, topics=topics, **TIMEOUT, **values)
        for topic in answer["topics"]:
            topic["configs"] = [
                x for x in topic.get("configs") or () if x["name"] == "retention.ms"
            ]
        c.compare(case, answer)

    def configured(topic: str, name: str, value: str | None) -> Values:
        return new_topic(topic, 1, configs=[{"name": name, "value": value}])

    def assigned(topic: str, brokers: Mapping[int, list[int]]) -> Values:
        rows = [{"partition_index": number, "broker_ids": ids} for number, ids in brokers.items()]
        return new_topic(topic, -1, replication_factor=-1, assignments=rows)

    await ask("usual", configured("$t", "retention.ms", "5000"))
    await ask("odd names", *map(new_topic, ("$t", "$a b", "", "..", "$twice", "$twice")))
    factors = [new_topic(f"$factor{each}", replication_factor=each) for each in (0, 2, -2)]
    await ask("odd numbers", new_topic("$zero", 0), new_topic("$negative", -2), *factors)
    await ask("defaults", new_topic("$d", -1, replication_factor=-1))
    await ask("assignments", assigned("$a", {0: [1], 1: [1]}))
    await ask(
        "odd assignments",
        assigned("$stranger", {0: [7]}),
        assigned("$repeated", {0: [1, 1]}),
        assigned("$empty", {0: []}),
        assigned("$gap", {1: [1]}),
        assigned("$count", {0: [1]}) | {"num_partitions": 1},
        assigned("$factor", {0: [1]}) | {"replication_factor": 1},
    )
    odd = (("$null", "retention.ms", None), ("$word", "retention.ms", "x"), ("$name", "x", "1"))
    await ask("odd settings", *(configured(*each) for each in odd))
    await ask("compacted", configured("$c", "cleanup.policy", "compact"))
    await ask("no topics")
    if c.version >= 1:
        await ask("validate only", new_topic("$t"), new_topic("$v"), validate_only=True)


@scenario("CreatePartitions")
async def create_partitions(c: Conversation) -> None:
    await with_topic(c)
    for count in (2, 3, 1, -1):
        await c.ask(f"count {count}", topics=[{"name": "$t", "count": count}], **TIMEOUT)
    await c.ask("validate only", topics=[{"name": "$t", "count": 4}], validate_only=True, **TIMEOUT)
    for brokers in ([[7]], [[1, 1]], [[]], [], [[1], [1]], [[1]]):
        assigned = {"name": "$t", "count": 4, "assignments": [{"broker_ids": x} for x in brokers]}
        await c.ask(f"assignments {brokers}", topics=[assigned], **TIMEOUT)
    await c.ask(
        "odd names", topics=[{"name": each, "count": 5} for each in ("$t", *ODD)], **TIMEOUT
    )


@scenario("DeleteTopics")
async def delete_topics(c: Conversation) -> None:
    await with_topic(c)
    for case, names in (("repeated", ["$t", "$t"]), ("odd names", list(ODD)), ("no topics", [])):
        await c.ask(case, topic_names=names, topics=[{"name": each} for each in names], **TIMEOUT)
    if c.version >= 6:
        await c.ask("unknown id", topics=[{"topic_id": b"x" * 16}], **TIMEOUT)
        await c.ask("neither name nor id", topics=[{}], **TIMEOUT)
        await with_topic(c)
        known = {"topic_id": await c.uuid_of("$t")}
        for case, topics in (
            ("name with id", [known | {"name": "$t"}]),
            ("repeated id", [known, known]),
            ("by id and by name", [known, {"name": "$t"}]),
            ("by id", [known]),
        ):
            await c.ask(case, topics=topics, **TIMEOUT)
        await with_topic(c)
        await c.ask("id of a deleted topic", topics=[known], **TIMEOUT)


@scenario("DescribeLogDirs")
async def describe_log_dirs(c: Conversation) -> None:
    await with_topic(c)
    await c.ask("odd partitions", topics=[{"topic": k, "partitions": v} for k, v in ODD.items()])
    await c.ask("no topics", topics=[])


# --- The cluster and its settings ---


@scenario("ApiVersions")
async def api_versions(c: Conversation) -> None:
    answer = await c.call(c.api, c.version, client_software_name="a", client_software_version="1")
    newest = {each["api_key"]: each["max_version"] for each in answer["api_keys"]}
    oldest = {each["api_key"]: each["min_version"] for each in answer["api_keys"]}
    c.compare("usual", answer | {"api_keys": []})
    own = (await c.call("Metadata", 4, topics=[]))["cluster_id"]
    destinations = {
        "own": (own, 1),
        "other node": (own, 2),
        "other cluster": ("x", 1),
        "no node": (own, -1),
        "no cluster": (None, 1),
    }
    for case, (cluster_id, node_id) in destinations.items() if c.version >= 5 else ():
        found = await c.call(
            c.api,
            c.version,
            client_software_name="a",
            client_software_version="1",
            cluster_id=cluster_id,
            node_id=node_id,
        )
        c.compare(case, found | {"api_keys": bool(found["api_keys"])})
    if c.version == VERSIONS[c.api][-1]:
        c.compare("newest versions", {api.name: newest[api.key] for api in APIS.values()})
        c.compare("oldest versions", {api.name: oldest[api.key] for api in APIS.values()})


@scenario("DescribeCluster")
async def describe_cluster(c: Conversation) -> None:
    await c.ask("usual")
    await c.ask("operations", include_cluster_authorized_operations=True)
    for kind in (2, 9) if c.version else ():
        await c.ask(f"endpoint type {kind}", endpoint_type=kind)


@scenario("DescribeQuorum")
async def describe_quorum(c: Conversation) -> None:
    await with_topic(c)
    for case, topics in (
        ("usual", {"__cluster_metadata": [0]}),
        ("other partition", {"__cluster_metadata": [1]}),
        ("other topic", {"$t": [0]}),
        ("two partitions", {"__cluster_metadata": [0, 1]}),
        ("no topics", {}),
    ):
        answer = await c.call(c.api, c.version, topics=nested(topics, "topic_name"))
        for topic in answer["topics"]:
            for partition in topic["partitions"]:
                partition["high_watermark"] = partition["high_watermark"] > 0
        c.compare(case, answer)


@scenario("AlterPartitionReassignments")
async def alter_reassignments(c: Conversation) -> None:
    async def ask(case: str, topics: Partitions, replicas: list[int] | None, **values: Any) -> None:
        await c.ask(case, topics=nested(topics, replicas=replicas), **values, **TIMEOUT)

    await with_topic(c)
    await ask("same", {"$t": (0, 1)}, [1])
    await ask("odd partitions", ODD, [1])
    odd = {"cancel": None, "empty": [], "stranger": [7], "repeated": [1, 1], "negative": [-1]}
    for case, replicas in odd.items():
        await ask(case, {"$t": [0]}, replicas)
    await ask("no topics", {}, [1])
    if c.version >= 1:
        await ask("same factor", {"$t": [0]}, [1], allow_replication_factor_change=False)


@scenario("ElectLeaders")
async def elect_leaders(c: Conversation) -> None:
    await with_topic(c)
    wanted = [{"topic": name, "partitions": numbers} for name, numbers in ODD.items()]
    await c.ask("odd partitions", topic_partitions=wanted, **TIMEOUT)
    await c.ask("no topics", topic_partitions=[], **TIMEOUT)
    if c.version >= 1:
        await c.ask("unclean", election_type=1, topic_partitions=wanted[:1], **TIMEOUT)
    answer = await c.call(c.api, c.version, topic_partitions=None, **TIMEOUT)
    results = c.own(answer["replica_election_results"], "topic")
    c.compare("all", answer | {"replica_election_results": results})


@scenario("ListPartitionReassignments")
async def empty_list(c: Conversation) -> None:
    await c.ask("all")


@scenario("ListConfigResources")
async def list_config_resources(c: Conversation) -> None:
    await with_topic(c)
    answer = await c.call(c.api, c.version, resource_types=[TOPIC])
    c.compare(
        "topics", answer | {"config_resources": c.own(answer["config_resources"], "resource_name")}
    )
    for kind in (BROKER, 99) if c.version else ():
        await c.ask(f"type {kind}", resource_types=[kind])


def resource(name: str, kind: int = TOPIC, **values: Any) -> Values:
    return {"resource_type": kind, "resource_name": name, **values}


@scenario("DescribeConfigs")
async def describe_configs(c: Conversation) -> None:
    await with_topic(c)
    keys = ["retention.ms", "retention.bytes", "cleanup.policy", "x"]
    await c.ask("odd names", resources=[resource(each, configuration_keys=keys) for each in ODD])
    await c.ask(
        "synonyms", resources=[resource("$t", configuration_keys=keys[:1])], include_synonyms=True
    )
    brokers = [
        resource(each, BROKER, configuration_keys=["num.partitions"])
        for each in ("1", "7", "x", "")
    ]
    await c.ask("brokers", resources=brokers)
    place = resource("1", BROKER, configuration_keys=["broker.rack", "advertised.listeners"])
    answer = await c.call(c.api, c.version, resources=[place])
    for config in answer["results"][0]["configs"]:
        # Kafka has a second listener, for logins.
        config["value"] = config["value"] and re.sub(r"//[^,:]+:\d+.*", "//", config["value"])
    c.compare("rack and listeners", answer)
    answer = await c.call(c.api, c.version, resources=[resource("$t", configuration_keys=[])])
    c.compare("no keys", {"has_configs": bool(answer["results"][0]["configs"])})


@scenario("AlterConfigs", "IncrementalAlterConfigs")
async def alter_configs(c: Conversation) -> None:
    def setting(
        topic: str, value: str | None, name: str = "retention.bytes", **values: Any
    ) -> Values:
        return resource(topic, configs=[{"name": name, "value": value, **values}])

    async def ask(case: str, *resources: Values, **values: Any) -> None:
        await c.ask(case, resources=resources, **values)
        wanted = resource("$t", configuration_keys=["retention.bytes", "retention.ms"])
        answer = await c.call("DescribeConfigs", 1, resources=[wanted])
        configs = answer["results"][0]["configs"]
        c.compare(
            f"after {case}", {x["name"]: x["value"] for x in configs if x["config_source"] == 1}
        )

    await with_topic(c)
    await ask("odd names", *(setting(each, "5000") for each in ODD))
    await ask("validate only", setting("$t", "6000"), validate_only=True)
    if c.api == "IncrementalAlterConfigs":
        # Kafka never answers such an AlterConfigs.
        await ask("repeated", setting("$t", "7000"), setting("$t", "8000"))
    await ask("word", setting("$t", "x"))
    await ask("null", setting("$t", None))
    await ask("unknown setting", setting("$t", "1", "x"))
    for operation in (2, 1) if c.api == "IncrementalAlterConfigs" else ():
        await ask(f"operation {operation}", setting("$t", "1", config_operation=operation))


def configured_topic(name: str, configs: Mapping[str, str]) -> Values:
    return new_topic(name, 1, configs=[{"name": k, "value": v} for k, v in configs.items()])


@scenario("config_values")
async def config_values(c: Conversation) -> None:
    """Which values each setting of a topic takes, and how it is reported."""
    pairs = [(name, value) for name, values in VALUES.items() for value in values]
    topics = [configured_topic(f"$t{n}", dict([pair])) for n, pair in enumerate(pairs)]
    answer = await c.call("CreateTopics", 4, topics=topics, validate_only=True, **TIMEOUT)
    codes = {each["name"]: each["error_code"] for each in answer["topics"]}
    # With these, Kafka would allocate gigabytes.
    small = [
        x for x in topics if x["configs"][0]["name"] not in ("preallocate", "segment.index.bytes")
    ]
    await c.call("CreateTopics", 4, topics=small, **TIMEOUT)
    for number, (name, value) in enumerate(pairs):
        wanted = resource(f"$t{number}", configuration_keys=[name])
        (result,) = (await c.call("DescribeConfigs", 1, resources=[wanted]))["results"]
        found = [x["value"] for x in result["configs"] if x["config_source"] == 1]
        c.compare(f"{name}={value}", {"error_code": codes[f"{c.prefix}t{number}"], "value": found})
    await c.call("CreateTopics", 4, topics=[new_topic("$plain")], **TIMEOUT)
    (result,) = (await c.call("DescribeConfigs", 3, resources=[resource("$plain")]))["results"]
    c.compare("defaults", result)


@scenario("config_effects")
async def config_effects(c: Conversation) -> None:
    """Changes of the cleanup policy, and the records that a topic's settings refuse."""

    async def alter(name: str, operation: int, value: str | None) -> None:
        change = {"name": name, "config_operation": operation, "value": value}
        answer = await c.call(
            "IncrementalAlterConfigs", 1, resources=[resource("$t", configs=[change])]
        )
        described = await c.call("DescribeConfigs", 1, resources=[resource("$t")])
        configs = described["results"][0]["configs"]
        found = {x["name"]: x["value"] for x in configs if x["config_source"] == 1}
        code = answer["responses"][0]["error_code"]
        c.compare(f"{next(steps)} {name} {operation} {value}", {"code": code, **found})

    async def send(case: str, keys: Sequence[bytes | None], times: Sequence[int]) -> None:
        batch = kafka_batch([b"v"] * len(keys), list(times), keys=keys)
        c.compare(case, await c.call("Produce", 8, **producing({"$t": [0]}, batch)))

    steps = itertools.count()
    policy = "cleanup.policy"
    lag = "{}.compaction.lag.ms"
    await c.call("CreateTopics", 4, topics=[configured_topic("$t", {policy: "compact"})], **TIMEOUT)
    for count in (1, 40):
        await send(f"{count} with keys", [b""] * count, [1000] * count)
        await send(f"{count}, the last without key", [b"k"] * (count - 1) + [None], [1000] * count)
    for operation, value in (
        *((2, "delete"), (2, "delete"), (2, "x"), (3, "compact"), (3, "x"), (3, "delete")),
        *((2, "compact, delete"), (1, None), (2, "compact"), (0, "delete")),
    ):
        await alter(policy, operation, value)
    await send("without key", [None], [1000])
    for end, value in (("max", "10"), ("min", "11"), ("min", "10"), ("max", "9")):
        await alter(lag.format(end), 0, value)
    await alter("message.timestamp.before.max.ms", 0, "3600000")
    await send("future", [None], [1 << 50])
    await alter("message.timestamp.after.max.ms", 0, str(1 << 62))
    for count in (1, 40):
        for case, last in (("future", 1 << 50), ("old", 1000), ("without time", -1)):
            await send(
                f"{count}, the last {case}", [None] * count, [1 << 50] * (count - 1) + [last]
            )


@scenario("append_time")
async def append_time(c: Conversation) -> None:
    """A topic with LogAppendTime.

    Times differ in every run, so the rows have 7777 for the one that Produce first returned.
    """
    kind = "message.timestamp.type"
    limit = "message.timestamp.before.max.ms"
    one = {"$t": [0]}
    configs = {kind: "LogAppendTime", limit: "0"}
    await c.call("CreateTopics", 4, topics=[configured_topic("$t", configs)], **TIMEOUT)
    producer = ((await c.call("InitProducerId", 1))["producer_id"], 0, 0)
    idempotent = kafka_batch([b"d"], producer=producer)
    times = {}

    def compare(case: str, answer: Values, time_ms: int) -> None:
        c.compare(case, answer)
        for key, row in c.rows.items():
            if key[1] == case:
                text = json.dumps(row).replace(str(time_ms), "7777") if time_ms > 0 else None
                c.rows[key] = row if text is None else json.loads(text)

    async def send(case: str, batch: bytes) -> None:
        answer = await c.call("Produce", 8, **producing(one, batch))
        (found,) = answer["responses"][0]["partition_responses"]
        offset = found["base_offset"]
        time_ms = times.setdefault(offset, found["log_append_time_ms"])
        compare(case, answer, time_ms)
        compare(f"{case}: fetch", await c.call("Fetch", 11, **fetching(one, offset, 1)), time_ms)

    async def alter(name: str, value: str) -> None:
        change = {"name": name, "config_operation": 0, "value": value}
        await c.call("IncrementalAlterConfigs", 1, resources=[resource("$t", configs=[change])])

    await send("usual", BATCH)
    # Later batches may have the same time, so only the first can be searched.
    for case, time_ms in (
        ("own time", 2000),
        ("append time", times[0]),
        ("later", times[0] + 1),
        ("latest", -3),
    ):
        compare(f"search {case}", await c.call("ListOffsets", 7, **listing(one, time_ms)), times[0])
    await send("gzip", kafka_batch([b"c" * 99] * 2, [3000, 2000], codec=GZIP))
    await send("future", kafka_batch([b"c"], 1 << 50))
    await send("without time", kafka_batch([b"c"], -1))
    await send("idempotent", idempotent)
    await alter(limit, "1")
    await send("repeated", idempotent)
    await alter(limit, str(1 << 62))
    await alter(kind, "CreateTime")
    await send("own time again", BATCH)
    compare("old batch", await c.call("Fetch", 11, **fetching(one, 0, 1)), times[0])


# --- Consumer groups ---

JOIN = {
    "group_id": "$g",
    "session_timeout_ms": 60_000,
    "rebalance_timeout_ms": 60_000,
    "protocol_type": "consumer",
    # A subscription to no topics.
    "protocols": [{"name": "range", "metadata": bytes(6) + b"\xff" * 4}],
}


async def with_member(c: Conversation, *, is_synced: bool = True) -> Values:
    """Create the group $g with one member; return the fields that name it."""
    joined = await c.call("JoinGroup", 3, **JOIN)
    member = {"group_id": "$g", **{key: joined[key] for key in ("member_id", "generation_id")}}
    if is_synced:
        await c.call("SyncGroup", 3, **member, assignments=assigning(member))
    return member


def assigning(member: Values) -> list[Values]:
    return [{"member_id": member["member_id"], "assignment": b"mine"}]


async def ask_as_strangers(c: Conversation, member: Values) -> None:
    await c.ask("wrong generation", **member | {"generation_id": 9})
    await c.ask("unknown member", **member | {"member_id": "x"})
    await c.ask("unknown group", **member | {"group_id": "$no"})
    await c.ask("empty group id", **member | {"group_id": ""})


@scenario("FindCoordinator")
async def find_coordinator(c: Conversation) -> None:
    await c.ask("usual", key="$g", coordinator_keys=["$g", "$h", "$g"])
    await c.ask("empty", key="", coordinator_keys=[])


@scenario("JoinGroup")
async def join_group(c: Conversation) -> None:
    answer = await c.ask("first", **JOIN)
    if c.version >= 4:
        await c.ask("with its id", **JOIN, member_id=answer["member_id"])
    if c.version >= 5:
        await c.ask("static", **JOIN | {"group_id": "$s"}, group_instance_id="one")
    await c.ask("unknown member", **JOIN, member_id="x")
    await c.ask("other protocol type", **JOIN | {"protocol_type": "x"})
    await c.ask("no protocols", **JOIN | {"group_id": "$h", "protocols": []})
    await c.ask("empty group id", **JOIN | {"group_id": ""})
    for timeout_ms in (-1, 1 << 30):
        await c.ask(f"session {timeout_ms}", **JOIN | {"session_timeout_ms": timeout_ms})


@scenario("SyncGroup")
async def sync_group(c: Conversation) -> None:
    member = await with_member(c, is_synced=False)
    member |= {"protocol_type": "consumer", "protocol_name": "range"}
    await ask_as_strangers(c, member)
    await c.ask("usual", **member, assignments=assigning(member))
    await c.ask("again", **member)
    await c.ask("other protocol", **member | {"protocol_name": "x"})


@scenario("Heartbeat")
async def heartbeat(c: Conversation) -> None:
    member = await with_member(c)
    await c.ask("usual", **member)
    await ask_as_strangers(c, member)


@scenario("LeaveGroup")
async def leave_group(c: Conversation) -> None:
    own = (await with_member(c))["member_id"]
    for case, group, member_id in (
        ("unknown member", "$g", "x"),
        ("unknown group", "$no", own),
        ("empty group id", "", own),
        ("usual", "$g", own),
        ("again", "$g", own),
    ):
        await c.ask(case, group_id=group, member_id=member_id, members=[{"member_id": member_id}])


@scenario("OffsetCommit")
async def offset_commit(c: Conversation) -> None:
    await with_topic(c)
    one = {"$t": [0]}
    for case, values in (
        ("usual", committing(one)),
        ("null metadata", committing(one, 2, None)),
        ("long metadata", committing(one, 1, "x" * 5000)),
        *((f"offset {each}", committing(one, each)) for each in (9, -1, -2)),
    ):
        await c.ask(case, **values)
        c.compare(f"after {case}", await c.call("OffsetFetch", 1, **reading_offsets(one)))
    await c.ask("odd partitions", **committing(ODD, 0))
    await c.ask(
        "unknown group", **committing(one) | {"group_id": "$no"}, generation_id_or_member_epoch=1
    )
    member = await with_member(c)
    await c.ask("from outside", **committing(one))
    for case, generation in (("member", member["generation_id"]), ("wrong generation", 9)):
        await c.ask(
            case,
            **committing(one),
            member_id=member["member_id"],
            generation_id_or_member_epoch=generation,
        )


@scenario("OffsetFetch")
async def offset_fetch(c: Conversation) -> None:
    await with_topic(c)
    await c.call("OffsetCommit", 8, **committing({"$t": [0]}))
    await c.ask("usual", **reading_offsets({"$t": [0]}))
    await c.ask("odd partitions", **reading_offsets(ODD))
    await c.ask("unknown group", **reading_offsets({"$t": [0]}, "$no"))
    await c.ask("no topics", **reading_offsets({}))
    if c.version >= 2:
        await c.ask("all", **reading_offsets(None))


@scenario("OffsetDelete")
async def offset_delete(c: Conversation) -> None:
    await with_topic(c)
    await c.call("OffsetCommit", 8, **committing({"$t": [0, 1]}, 0))
    await c.ask("odd partitions", group_id="$g", topics=nested(ODD))
    c.compare("after", await c.call("OffsetFetch", 2, **reading_offsets(None)))
    await c.ask("unknown group", group_id="$no", topics=nested({"$t": [0]}))


@scenario("ListGroups")
async def list_groups(c: Conversation) -> None:
    await with_member(c)
    for case, values in (
        ("all", {}),
        *((f"state {each}", {"states_filter": [each]}) for each in ("stable", "Empty", "x")),
        *((f"type {each}", {"types_filter": [each]}) for each in ("Classic", "consumer")),
    ):
        answer = await c.call(c.api, c.version, **values)
        c.compare(case, answer | {"groups": c.own(answer["groups"], "group_id")})


@scenario("DescribeGroups", "DeleteGroups")
async def named_groups(c: Conversation) -> None:
    await with_topic(c)
    await c.call("OffsetCommit", 8, **committing({"$t": [0]}) | {"group_id": "$empty"})
    await with_member(c)
    field = "groups" if c.api == "DescribeGroups" else "groups_names"
    await c.ask("usual", **{field: ["$g", "$empty", "$no"]})
    await c.ask("no groups", **{field: []})
    if c.api == "DescribeGroups":
        await c.ask("operations", groups=["$empty"], include_authorized_operations=True)


# --- Logins, users and access control lists ---


def password_of(
    name: str, mechanism: int = 1, iterations: int = 4096, salt: bytes = b"salt" * 4
) -> Values:
    values = {"salt": salt, "salted_password": hashlib.pbkdf2_hmac("sha256", b"secret", salt, 4096)}
    return {"name": name, "mechanism": mechanism, "iterations": iterations, **values}


@scenario("SaslHandshake", "SaslAuthenticate")
async def login(c: Conversation) -> None:
    await c.call("AlterUserScramCredentials", 0, upsertions=[password_of("a")])
    is_bare = (c.api, c.version) == ("SaslHandshake", 0)
    for case, message in (("right", b"\0a\0secret"), ("wrong", b"\0a\0x"), ("malformed", b"a")):
        connection = await c.reconnect(for_login=True)
        c.compare(
            f"before {case}", await c.call("SaslHandshake", int(not is_bare), mechanism="PLAIN")
        )
        if is_bare:
            c.compare(
                case,
                {"reply": await connection.call(framed(message)), "closed": connection.is_closed},
            )
        else:
            c.compare(case, await c.call("SaslAuthenticate", c.version, auth_bytes=message))
        if case == "right":
            c.compare("logged in", await c.call("Metadata", 4, topics=[]))
    await c.reconnect(for_login=True)
    c.compare("unknown mechanism", await c.call("SaslHandshake", int(not is_bare), mechanism="X"))


@scenario("DescribeUserScramCredentials")
async def describe_users(c: Conversation) -> None:
    await c.call("AlterUserScramCredentials", 0, upsertions=[password_of("$a")])
    await c.ask("usual", users=[{"name": "$a"}, {"name": "$no"}])
    await c.ask("repeated", users=[{"name": "$a"}] * 2)


@scenario("AlterUserScramCredentials")
async def alter_users(c: Conversation) -> None:
    odd = [password_of("$mechanism", 9), password_of("$iterations", 1, 5), password_of("")]
    await c.ask("add", upsertions=[password_of("$a"), *odd])
    await c.ask("repeated", upsertions=[password_of("$b")] * 2)
    salted = [password_of(f"$salt{size}", salt=b"s" * size) for size in (0, 1, 7, 256, 257)]
    await c.ask("salts", upsertions=salted)
    await c.ask("delete", deletions=[{"name": each, "mechanism": 1} for each in ("$a", "$no")])


def acl(**values: Any) -> Values:
    """Return an ACL that lets the user $a describe the topic $t."""
    allowed = {"principal": "User:$a", "host": "*", "operation": 8, "permission_type": 3}
    return resource("$t", **allowed) | values


def acl_filter(name: str | None) -> Values:
    every = dict.fromkeys(
        ("resource_type_filter", "pattern_type_filter", "operation", "permission_type"), 1
    )
    return every | {"principal_filter": "User:$a", "resource_name_filter": name}


@scenario("CreateAcls")
async def create_acls(c: Conversation) -> None:
    await c.ask("repeated", creations=[acl(), acl()])
    await c.ask("deny", creations=[acl(permission_type=2)])
    await c.ask("one host", creations=[acl(host="127.0.0.1")])
    await c.ask("empty name", creations=[acl(resource_name="")])
    await c.ask("no ACLs", creations=[])


@scenario("DescribeAcls", "DeleteAcls")
async def find_acls(c: Conversation) -> None:
    await c.call("CreateAcls", 1, creations=[acl()])
    for case, name in (("no match", "$no"), ("by name", "$t"), ("by user", None)):
        await c.ask(
            case, **acl_filter(name) if c.api == "DescribeAcls" else {"filters": [acl_filter(name)]}
        )


@scenario("inert_acls")
async def inert_acls(c: Conversation) -> None:
    cluster = {"resource_type": BROKER, "resource_name": "kafka-cluster"}
    creations = [acl(operation=10), acl(operation=10, **cluster), acl(operation=12, **cluster)]
    c.compare("created", await c.call("CreateAcls", 3, creations=creations))
    c.compare("listed", await c.call("DescribeAcls", 3, **acl_filter(None)))
    for name, operation in (("$t", 10), (None, 10), (None, 12)):
        wanted = acl_filter(name) | {"operation": operation}
        c.compare(f"deleted {name} {operation}", await c.call("DeleteAcls", 3, filters=[wanted]))
    c.compare("left", await c.call("DescribeAcls", 3, **acl_filter(None)))


# --- Seeded sequences ---


@scenario("sequences")
async def sequence(c: Conversation) -> None:
    """Send random requests about one topic and one group, in random versions.

    The conversation's version is the seed.
    """
    random = Random(c.version)
    await with_topic(c)
    for step in range(STEP_COUNT):
        one = {"$t": [random.choice((0, 0, 0, 1, 2))]}
        offset = random.randrange(5)
        batch = kafka_batch([b"%d" % step] * random.randint(1, 3), 3000 + step)
        choices = (
            (6, "Produce", (3, 13), producing(one, batch)),
            (4, "Fetch", (4, 18), fetching(one, offset)),
            (3, "ListOffsets", (1, 9), listing(one, random.choice((-1, -2, 3000 + step // 2)))),
            (2, "DeleteRecords", (0, 2), {"topics": nested(one, offset=offset), **TIMEOUT}),
            (3, "OffsetCommit", (2, 10), committing(one, offset)),
            (3, "OffsetFetch", (1, 10), reading_offsets(one)),
            (1, "CreatePartitions", (0, 3), {"topics": [{"name": "$t", "count": 3}], **TIMEOUT}),
            (2, "CreateTopics", (2, 4), {"topics": [new_topic("$t")], **TIMEOUT}),
            (0.5, "DeleteTopics", (1, 5), {"topic_names": ["$t"], **TIMEOUT}),
        )
        _, api, versions, values = random.choices(choices, [each[0] for each in choices])[0]
        version = random.randint(*versions)
        c.compare(f"step {step} {api} v{version}", await c.call(api, version, **values))

"""The scenarios about transactions.  Importing this module adds them to `SCENARIOS`."""

from collections.abc import Iterator
from typing import Any

from tests.compat.kafka_parity.conversation import Conversation
from tests.compat.kafka_parity.scenarios import (
    ODD,
    Partitions,
    committing,
    fetching,
    instance,
    listing,
    producing,
    reading_offsets,
    scenario,
    with_member,
    with_producer,
    with_retries,
    with_topic,
)
from tests.compat.kafka_parity.wire import Values
from tests.support.kafka_batches import kafka_batch
from tests.support.process_cluster import until


def adding(producer: Values, topics: Partitions) -> Values:
    wanted = [{"name": name, "partitions": numbers} for name, numbers in topics.items()]
    return {f"v3_and_below_{name}": each for name, each in {**producer, "topics": wanted}.items()}


def strangers(producer: Values) -> Iterator[tuple[str, Values]]:
    yield "old epoch", producer | {"producer_epoch": producer["producer_epoch"] - 1}
    yield "other producer", producer | {"producer_id": producer["producer_id"] + 1}
    yield "unknown id", producer | {"transactional_id": "$no"}


async def write(
    c: Conversation, producer: Values, sequence: int, value: bytes, version: int = 8
) -> Values:
    """Send one record of a transaction to partition 1 of $t, and return its result."""
    stamp = producer["producer_id"], producer["producer_epoch"], sequence
    batch = kafka_batch([value], producer=stamp, is_transactional=True)
    values = producing({"$t": [1]}, batch) | {"transactional_id": producer["transactional_id"]}
    answer = await with_retries(c, "Produce", version, **values)
    return answer["responses"][0]["partition_responses"][0]


@scenario("AddPartitionsToTxn")
async def add_partitions_to_txn(c: Conversation) -> None:
    await with_topic(c)
    await with_producer(c)
    producer = await with_producer(c)
    c.compare("write before", {"error_code": (await write(c, producer, 0, b"a"))["error_code"]})
    await c.ask("missing partitions", **adding(producer, {"$t": (1, 7), "$no": (0,)}))
    await c.ask("one partition", **adding(producer, {"$t": (0,)}))
    for version in (8, 11):
        c.compare(f"write {version} to another", await write(c, producer, 0, b"a", version))
    staged = await c.call("TxnOffsetCommit", 2, **producer, **committing({"$t": [0]}))
    c.compare("offsets without their group", staged)
    await c.ask("usual", **adding(producer, {"$t": (0, 1)}))
    await c.ask("again", **adding(producer, {"$t": (1,)}))
    c.compare("write", await write(c, producer, 0, b"a"))
    for case, stranger in strangers(producer):
        await c.ask(case, **adding(stranger, {"$t": (1,)}))
        c.compare(f"write of {case}", await write(c, stranger, 0, b"b"))


@scenario("AddOffsetsToTxn")
async def add_offsets_to_txn(c: Conversation) -> None:
    await with_producer(c)
    producer = await with_producer(c)
    for case, each in (("usual", producer), ("again", producer), *strangers(producer)):
        await c.ask(case, **each, group_id="$g")


@scenario("TxnOffsetCommit")
async def txn_offset_commit(c: Conversation) -> None:
    async def compare_offsets(case: str, *, require_stable: bool) -> None:
        values = reading_offsets({"$t": [0, 1]}) | {"require_stable": require_stable}
        c.compare(case, await c.call("OffsetFetch", 7, **values))

    await with_topic(c)
    await with_producer(c)
    producer = await with_producer(c)
    member = await with_member(c)
    await c.ask("before the transaction", **producer, **committing({"$t": [0]}))
    await c.call("AddOffsetsToTxn", 1, **producer, group_id="$g")
    await c.ask("without a member", **producer, **committing({"$t": [0, 7], "$no": [0]}))
    await c.ask("large metadata", **producer, **committing({"$t": [1]}, metadata="x" * 5000))
    for case, stranger in strangers(producer):
        await c.ask(case, **stranger, **committing({"$t": [0]}))
    if c.version >= 3:
        values = producer | committing({"$t": [0]}, 2) | member
        values["generation_id_or_member_epoch"] = values.pop("generation_id")
        await c.ask("member", **values)
        await c.ask("other generation", **values | {"generation_id_or_member_epoch": 9})
        await c.ask("unknown member", **values | {"member_id": "no"})
    await compare_offsets("staged", require_stable=False)
    await compare_offsets("unstable", require_stable=True)
    await c.call("EndTxn", 1, **producer, committed=True)
    await with_retries(c, "EndTxn", 1, **producer, committed=True)
    await compare_offsets("committed", require_stable=True)


@scenario("EndTxn")
async def end_txn(c: Conversation) -> None:
    async def ask(case: str, producer: Values, *, committed: bool) -> None:
        c.compare(case, await with_retries(c, c.api, c.version, **producer, committed=committed))

    async def compare_ends(case: str) -> None:
        for level in (0, 1):
            values = listing({"$t": [1]}) | {"isolation_level": level}
            c.compare(f"{case}, level {level}", await c.call("ListOffsets", 2, **values))

    await with_topic(c)
    await with_producer(c)
    producer = await with_producer(c)
    if c.version >= 5:
        await end_epochs(c, producer)
        return
    for committed in (True, False):
        await ask(f"{committed} before any transaction", producer, committed=committed)
    for sequence, committed in enumerate((True, False)):
        await c.call("AddPartitionsToTxn", 1, **adding(producer, {"$t": [1]}))
        await write(c, producer, sequence, b"a")
        if committed:
            await compare_ends("open")
            values = fetching({"$t": [1]}) | {"isolation_level": 1}
            c.compare("read while open", await c.call("Fetch", 4, **values))
        for case, stranger in strangers(producer):
            await ask(f"{committed} by {case}", stranger, committed=committed)
        await ask(f"{committed}", producer, committed=committed)
        await ask(f"{committed} again", producer, committed=committed)
        await ask(f"opposite of {committed}", producer, committed=not committed)
    await compare_ends("ended")
    c.compare("write after the end", await write(c, producer, 2, b"a"))


async def end_epoch(c: Conversation, case: str, producer: Values, *, committed: bool) -> Values:
    """Compare an EndTxn of transaction.version=2; return the producer in its next epoch."""
    answer = c.compare(case, await with_retries(c, "EndTxn", 5, **producer, committed=committed))
    return producer if answer["error_code"] else producer | instance(answer)


async def end_epochs(c: Conversation, producer: Values) -> None:
    await end_epoch(c, "commit of nothing", producer, committed=True)
    for case in ("abort of nothing", "second abort of nothing"):
        producer = await end_epoch(c, case, producer, committed=False)
    for committed in (True, False):
        c.compare(
            f"{committed}: write", (await write(c, producer, 0, b"a", 12)) | {"base_offset": 0}
        )
        for case, stranger in strangers(producer):
            await end_epoch(c, f"{committed} by {case}", stranger, committed=committed)
        old = producer
        producer = await end_epoch(c, f"{committed}", producer, committed=committed)
        await end_epoch(c, f"{committed} again", old, committed=committed)
        await end_epoch(c, f"opposite of {committed}", old, committed=not committed)
        await end_epoch(c, f"commit of nothing after {committed}", producer, committed=True)
        c.compare(f"{committed}: late write", await write(c, old, 1, b"b", 12))
    opening = {"transaction_timeout_ms": 60_000, **old}
    c.compare("previous epoch opens", await with_retries(c, "InitProducerId", 4, **opening))


async def with_timeout(c: Conversation, name: str) -> Values:
    """Let a transaction time out; return the fields that name its producer."""
    opening = {"transactional_id": name, "transaction_timeout_ms": 500}
    opened = await with_retries(c, "InitProducerId", 4, **opening)
    producer = {"transactional_id": name, **instance(opened)}
    await write(c, producer, 0, b"a", 12)

    async def aborted() -> Values | None:
        found = await c.call("DescribeTransactions", 0, transactional_ids=[name])
        is_aborted = found["transaction_states"][0]["transaction_state"] == "CompleteAbort"
        return found if is_aborted else None

    c.compare(f"{name} described", await until(aborted, "the timeout"))
    return producer


@scenario("transaction_timeout")
async def transaction_timeout(c: Conversation) -> None:
    await with_topic(c)
    producer = await with_timeout(c, "$x")
    c.compare("write", await write(c, producer, 1, b"b", 12))
    c.compare("offsets", await c.call("TxnOffsetCommit", 5, **producer, **committing({"$t": [0]})))
    c.compare("old abort", await with_retries(c, "EndTxn", 4, **producer, committed=False))
    await end_epoch(c, "late commit", producer, committed=True)
    producer = await end_epoch(c, "abort", producer, committed=False)
    c.compare("next write", (await write(c, producer, 0, b"c", 12)) | {"base_offset": 0})
    await end_epoch(c, "next commit", producer, committed=True)
    opening = await with_timeout(c, "$y") | {"transaction_timeout_ms": 500}
    c.compare("opening", await with_retries(c, "InitProducerId", 4, **opening))


async def with_open_transaction(c: Conversation) -> Values:
    """Write a record to partition 1 of $t in a transaction of $x; return the producer's fields."""
    await with_topic(c)
    producer = await with_producer(c)
    await c.call("AddPartitionsToTxn", 1, **adding(producer, {"$t": [1]}))
    await write(c, producer, 0, b"a")
    return producer


async def ended(c: Conversation, producer: Values, *, committed: bool) -> None:
    """End a transaction.  The second request waits until Kafka has finished."""
    for _ in range(2):
        await with_retries(c, "EndTxn", 1, **producer, committed=committed)


@scenario("ListTransactions")
async def list_transactions(c: Conversation) -> None:
    async def ask(case: str, **filters: Any) -> None:
        answer = await c.call(c.api, c.version, **filters)
        own = c.own(answer["transaction_states"], "transactional_id")
        own.sort(key=lambda each: each["transactional_id"])
        c.compare(case, answer | {"transaction_states": own})

    producer = await with_open_transaction(c)
    await c.call("InitProducerId", 1, transactional_id="$y", transaction_timeout_ms=60_000)
    await ask("all")
    for states in (["Ongoing"], ["Empty", "PrepareCommit", "Dead"], ["ongoing"], ["no", "Empty"]):
        await ask(f"states {' '.join(states)}", state_filters=states)
    await ask("one producer", producer_id_filters=[producer["producer_id"], -5])
    await ask(
        "both filters", producer_id_filters=[producer["producer_id"]], state_filters=["Empty"]
    )
    if c.version >= 1:
        await ask("open for an hour", duration_filter=3_600_000)
    for pattern in (".*x", "x", "", "(") if c.version >= 2 else ():
        await ask(f"pattern {pattern}", transactional_id_pattern=pattern)
    await ended(c, producer, committed=True)
    await ask("committed")


@scenario("DescribeTransactions")
async def describe_transactions(c: Conversation) -> None:
    producer = await with_open_transaction(c)
    await c.ask("open", transactional_ids=["$x", "$no"])
    await c.call("AddPartitionsToTxn", 1, **adding(producer, {"$t": [0]}))
    await c.ask("partition without records", transactional_ids=["$x"])
    await ended(c, producer, committed=False)
    await c.ask("aborted", transactional_ids=["$x"])
    await with_producer(c)
    await c.ask("new epoch", transactional_ids=["$x"])


@scenario("DescribeProducers")
async def describe_producers(c: Conversation) -> None:
    def wanted(topics: Partitions) -> Values:
        return {"topics": [{"name": k, "partition_indexes": v} for k, v in topics.items()]}

    producer = await with_open_transaction(c)
    await c.ask("open", **wanted({"$t": (0, 1)}))
    await c.ask("odd", **wanted(ODD))
    await ended(c, producer, committed=True)
    await c.ask("committed", **wanted({"$t": (1,)}))

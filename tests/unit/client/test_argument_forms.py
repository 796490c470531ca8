"""Related calls take the same forms of an argument, and name an argument of a wrong type."""

import inspect
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

import distlog
from distlog import Client, GroupOptions, QueueOptions, SyncClient
from distlog.client.group_values import settings_of
from distlog.errors import InvalidRequest, SchemaNotFound

HOUR = timedelta(hours=1)
# Valid values for the arguments without a default.  All others are names.
REQUIRED = {
    "frame": pa.table({"a": [1]}),
    "handler": print,
    "key": b"key",
    "lifetime_ms": 0,
    "offset": 0,
    "offsets": {},
    "partition_count": 1,
    "record": None,
    "records": [b""],
    "start_offset": 0,
    "text": '"int"',
    "timestamp_ms": 0,
    "value": b"",
    "values": [b""],
    "voter_count": 1,
}


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SyncClient]:
    with distlog.open(tmp_path_factory.mktemp("log"), durability="os") as opened:
        yield opened


async def test_async_producer_opens_in_both_ways(tmp_path: Path) -> None:
    async with distlog.open(tmp_path, durability="os") as client:
        async with client.producer("default", linger_s=HOUR) as producer:
            offset = await producer.produce(b"a")
        assert offset.result() == 0
        assert producer.is_closed
        producer = await client.producer()
        with pytest.raises(TypeError, match="partition must be"):
            await producer.produce(b"b", partition="0")
        assert await (await producer.produce(b"b")) == 1


def test_scan_takes_the_ends_of_consume(log: SyncClient) -> None:
    log.create_topic("ends", partition_count=2)
    for partition in (0, 0, 1):
        log.produce("ends", b"", partition=partition)
    log.trim_topic("ends", start_offset=1, partition=0)
    for start, partition, count in ("earliest", None, 2), ("earliest", 1, 1), ("latest", None, 0):
        ends = {"start": start, "end": "latest", "partition": partition}
        assert len(log.scan("ends", **ends).to_arrow()) == count
        assert len(list(log.consume("ends", **ends))) == count
    with pytest.raises(InvalidRequest, match='end: must be an offset or "latest"'):
        log.scan("ends", end="earliest")


def test_topic_may_come_first(log: SyncClient) -> None:
    log.create_topic("first")
    log.produce("first", b"a")
    assert log.read("first", 0).value == b"a"
    for call, name in (log.read, "offset"), (log.offset_for_time, "timestamp_ms"):
        found = call("first", 0)
        assert call(0, topic="first") == found
        assert call("first", **{name: 0}) == found
        assert call(topic="first", **{name: 0}) == found
        for wrong in (), ("first", 0):
            with pytest.raises(TypeError, match=f"give one {name} and at most one topic"):
                call(*wrong, topic="first")


def test_every_search_takes_every_time(log: SyncClient) -> None:
    log.create_topic("times")
    log.produce("times", b"old", timestamp_ms=date(2001, 1, 1))
    log.produce("times", b"new")
    list(log.consume("times", group="times", end="latest"))
    for moment in 24 * HOUR, date(2002, 1, 1), datetime(2002, 1, 1, tzinfo=UTC):
        assert log.offset_for_time("times", moment).offset == 1
        assert log.scan("times", since=moment).to_arrow()["_value"].to_pylist() == [b"new"]
        assert log.scan("times", until=moment).to_arrow()["_value"].to_pylist() == [b"old"]
        assert log.reset_group("times", timestamp_ms=moment, dry_run=True)[0].new_offset == 1
    with pytest.raises(InvalidRequest, match="since: must be 0 seconds or more"):
        log.scan("times", since=-HOUR)


def test_milliseconds_may_be_a_timedelta(log: SyncClient) -> None:
    log.create_topic("ages", retention_age_ms=HOUR, configs={"delete.retention.ms": 2 * HOUR})
    topic = log.describe_topic("ages")
    assert (topic.retention_age_ms, topic.delete_retention_ms) == (3_600_000, 7_200_000)
    log.configure_topic("ages", retention_age_ms=HOUR + timedelta(microseconds=1))
    assert log.describe_topic("ages").retention_age_ms == 3_600_001
    log.set_offset_lifetime(24 * HOUR)
    assert log.offset_lifetime_ms() == 86_400_000
    lock = "share.record.lock.duration.ms"
    with log.queue("ages", group="ages", configs={lock: HOUR}):
        assert log.describe_queue("ages").configs[lock] == "3600000"
    with pytest.raises(TypeError, match="is no duration"):
        log.configure_topic("ages", configs={"retention.bytes": HOUR})


def test_seconds_may_be_a_timedelta(log: SyncClient) -> None:
    for call in log.producer, log.consume:
        names = [name for name in inspect.signature(call).parameters if name.endswith("_s")]
        call(**dict.fromkeys(names, HOUR)).close()
    SyncClient("127.0.0.1:1", timeout_s=HOUR, retry_pause_s=HOUR).close()
    names = [name for name in GroupOptions.__annotations__ if name.endswith("_s")]
    assert settings_of(dict.fromkeys(names, HOUR)) == settings_of(dict.fromkeys(names, 3600))


def class_with_import() -> type:
    pool = descriptor_pool.DescriptorPool()
    file = descriptor_pb2.FileDescriptorProto
    pool.Add(file(name="price.proto", message_type=[{"name": "Price"}]))
    pool.Add(file(name="order.proto", dependency=["price.proto"], message_type=[{"name": "Order"}]))
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Order"))


@pytest.mark.slow
def test_every_call_takes_every_schema(log: SyncClient) -> None:
    schemas = '"int"', {"type": "array", "items": "int"}, ["null", "int"], class_with_import()
    for number, schema in enumerate(schemas):
        subject = f"form-{number}"
        before = log.list_schemas()
        with pytest.raises(SchemaNotFound):
            log.find_schema(subject, schema)
        assert log.list_schemas() == before
        schema_id = log.register_schema(subject, schema).schema_id
        assert log.find_schema(subject, schema).schema_id == schema_id
        assert log.encoder(subject, schema).version.schema_id == schema_id
        assert log.check_schema(subject, schema) == []


def test_job_tells_a_tombstone(log: SyncClient) -> None:
    log.create_topic("nulls")
    log.produce("nulls", None, key=b"null")
    log.produce("nulls", b"", key=b"empty")
    found = {}
    worker = log.queue("nulls", group="nulls", until_empty=True)
    worker.run(lambda job: found.update({job.key: job.is_null}))
    assert found == {b"null": True, b"empty": False}


@pytest.mark.parametrize(
    ("method", "arguments", "name"),
    [
        ("change_policy", (), "force"),
        ("change_policy", (), "may_open"),
        ("configure_schemas", (), "force"),
        ("delete_schemas", ("absent",), "permanent"),
        ("get_schema", ("absent",), "with_deleted"),
        ("redrive_queue", ("absent",), "skip"),
        ("remove_member", ("absent",), "force"),
        ("reset_group", ("absent", 0), "dry_run"),
    ],
)
def test_text_is_no_flag(log: SyncClient, method: str, arguments: Any, name: str) -> None:
    with pytest.raises(TypeError, match=f"{name} must be True or False"):
        getattr(log, method)(*arguments, **{name: "false"})


def test_false_leaves_an_option_out(log: SyncClient) -> None:
    names = "on_retry", "password", "random", "token_file", "tracer_provider", "user"
    SyncClient("127.0.0.1:1", retry_pause_s=None, **dict.fromkeys(names, False)).close()
    assert log.read(log.produce(b"a"), prefer=False).value == b"a"


def test_numbers_may_have_other_types(log: SyncClient) -> None:
    SyncClient("127.0.0.1:1", retry_pause_s=np.float32(0.1)).close()
    log.producer(batch_size=Decimal(1000)).close()
    assert log.reset_group("numbers", 0, topic="default", dry_run=np.True_)


def test_offsets_may_be_a_series(log: SyncClient) -> None:
    end = log.produce(b"a") + 1
    with log.transaction() as transaction:
        transaction.commit_offsets("series", pd.Series({("default", 0): end}))
    assert log.reset_group("series", 0, dry_run=True)[0].old_offset == end


def test_time_as_offset_gets_a_hint(log: SyncClient) -> None:
    with pytest.raises(InvalidRequest, match="reset_group"):
        log.consume(group="timed", start=HOUR)
    with pytest.raises(TypeError, match="timestamp_ms"):
        log.reset_group("absent", date(2001, 1, 1))


def unnamed_arguments(call: Callable[..., Any], **valid: Any) -> Iterator[str]:
    """Give each argument a wrong type, and yield those that the error does not name."""
    types = {}
    for name, each in inspect.signature(call).parameters.items():
        if each.kind is each.VAR_KEYWORD:
            types |= (QueueOptions if call.__name__ == "queue" else GroupOptions).__annotations__
        elif each.kind is not each.VAR_POSITIONAL:
            types[name] = each.annotation
            if each.default in (each.empty, ...):
                valid.setdefault(name, REQUIRED.get(name, "default"))
    for name, wanted in types.items():
        # Some flags take the truth of any object, and only `distlog.open` passes a carrier.
        if "bool" in str(wanted) or name == "carrier":
            continue
        try:
            outcome = call(**valid | {name: object()})
        except Exception as error:
            outcome = error
        if not (isinstance(outcome, TypeError | InvalidRequest) and name in str(outcome)):
            yield f"{call.__qualname__}({name}): {outcome!r}"


@pytest.mark.slow
def test_wrong_type_names_its_argument(log: SyncClient) -> None:
    valid: dict[str, dict[str, Any]] = {
        "decode": {"record": log.encoder("default", '"int"')(1)},
        "drain_shard": {"shard": 1},
        "encoder": {"schema": '"int"'},
        "move_topics": {"to": 1},
        "resume_move": {"move_id": 1},
        "scan": {"format": "json"},
        "take": {"count_max": 1},
        "wait_for_move": {"move_id": 1},
    }
    found = list(unnamed_arguments(Client, addresses="127.0.0.1:1"))
    found += unnamed_arguments(log.consume, group="wrong")
    with log.producer() as producer, log.table() as table, log.transaction() as transaction:
        for owner in log, producer, table, transaction, log.queue(group="wrong"):
            for name, call in inspect.getmembers(type(owner), inspect.isfunction):
                if not name.startswith("_") and call.__module__.startswith("distlog"):
                    found += unnamed_arguments(getattr(owner, name), **valid.get(name, {}))
    assert found == []


@pytest.mark.slow
def test_settings_of_a_test_node_may_be_a_timedelta() -> None:
    running = distlog.testing.node(default_retention_age=HOUR, retention_interval_s=HOUR)
    with running as node, SyncClient(node.address) as log:
        assert log.describe_topic(node.topic).retention_age_ms == 3_600_000


async def test_producer_takes_a_partition_from_numpy(tmp_path: Path) -> None:
    async with distlog.open(tmp_path, durability="os") as log:
        await log.create_topic("t", partition_count=4)
        async with log.producer("t") as spread, log.producer("t", partition=np.int32(3)) as bound:
            first = await (await spread.produce(b"a", partition=np.int64(3)))
            second = await (await bound.produce(b"b"))
            with pytest.raises(TypeError, match="partition must be a whole number"):
                await spread.produce(b"c", partition=3.0)
    assert (first, second) == (0, 1)
    assert {distlog.partition_of(first), distlog.partition_of(second)} == {3}

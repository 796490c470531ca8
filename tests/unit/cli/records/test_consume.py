"""`distlog consume` prints the log byte for byte and stops at its end."""

import io
import json
import os
import signal

import pytest

from distlog.cli.records import consume
from distlog.cli.records.json_records import json_line
from distlog.cli.records.lines import wait_until_readable
from distlog.client import Record
from distlog.client.values import NULL
from distlog.errors import (
    ConfigurationInvalid,
    InvalidRequest,
    OffsetOutOfRange,
    PartitionNotFound,
    TopicNotFound,
)
from tests.support.commands import distlog, finish, parsed, start
from tests.support.fake_cluster import TIMESTAMP_MS, FakeCluster


async def consumed(cluster: FakeCluster, *arguments: str) -> bytes:
    output = io.BytesIO()
    await consume.consume(parsed(consume, cluster, *arguments), output)
    return output.getvalue()


async def test_the_whole_log_is_printed_by_default() -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"one", b"", b"\xff\0\r", b"four"])
        assert await consumed(cluster) == b"one\n\n\xff\0\r\nfour\n"


async def test_an_empty_log_prints_nothing() -> None:
    async with FakeCluster() as cluster:
        assert await consumed(cluster) == b""
        assert await consumed(cluster, "--from", "end") == b""
        assert await consumed(cluster, "--from", "0") == b""


@pytest.mark.parametrize(
    ("arguments", "output"),
    [
        (("--from", "start"), b"2\n3\n4\n"),
        (("--from", "3"), b"3\n4\n"),
        (("--from", "5"), b""),
        (("--from", "end"), b""),
        (("--from", "latest"), b""),
        (("--from", "2", "--count", "1"), b"2\n"),
        (("--count", "0"), b""),
        (("--last", "2"), b"3\n4\n"),
        (("--last", "9"), b"2\n3\n4\n"),
        (("--last", "0"), b""),
        (("--last", "2", "-n", "1"), b"3\n"),
        (("--count", "99"), b"2\n3\n4\n"),
        (("--follow", "--count", "2"), b"2\n3\n"),
        (("--follow", "--from", "4", "--count", "1"), b"4\n"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
async def test_start_and_end_flags_are_obeyed(arguments: tuple[str, ...], output: bytes) -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"0", b"1", b"2", b"3", b"4"])
        cluster.topics["default"].start_offset = 2
        assert await consumed(cluster, *arguments) == output


@pytest.mark.parametrize(
    ("arguments", "output"),
    [
        (("--from", "2023-11-14T22:13:20Z"), b"2\n3\n4\n"),
        (("--from", "2023-11-14T22:13:50Z"), b"3\n4\n"),
        (("--from", "2023-11-14T23:13:49.999+01:00"), b"3\n4\n"),
        (("--from", "2023-11-14T22:13:50.001Z", "--follow", "--count", "1"), b"4\n"),
        (("--from", "2023-11-14T22:14:01Z"), b""),
        (("--from", "1h"), b""),
        (("--from", "999999999d", "--until", "1h"), b"2\n3\n4\n"),
        (("--until", "99999d"), b""),
        (("--until", "9999-12-31T23:59:59-12:00"), b"2\n3\n4\n"),
        (("--until", "2023-11-14T22:14:00Z"), b"2\n3\n"),
        (("--until", "2023-11-14T22:14:00Z", "--follow"), b"2\n3\n"),
        (("--until", "2023-11-14T22:14:00Z", "--from", "3", "--follow"), b"3\n"),
        (("--until", "2023-11-14T22:14:00Z", "--last", "1"), b"3\n"),
        (("--until", "2023-11-14T22:14:00Z", "--last", "1", "--follow"), b"3\n"),
        (("--from", "1969-12-31T00:00:00Z"), b"2\n3\n4\n"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
async def test_time_starts_at_first_record_not_before_it(
    arguments: tuple[str, ...], output: bytes
) -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"0", b"1", b"2", b"3", b"4"])
        cluster.interval_ms = 10_000
        cluster.topics["default"].start_offset = 2
        assert await consumed(cluster, *arguments) == output


@pytest.mark.parametrize(
    "start",
    [
        "yesterday",
        "forever",
        "-1",
        "2023-11-14",
        "2023-11-14T22:13:50",
        "9" * 30,
        "2023-13-14T00:00Z",
    ],
)
def test_invalid_start_fails_before_connecting(start: str) -> None:
    with pytest.raises(ConfigurationInvalid, match="must be an offset, start, end or a time"):
        consume.run(parsed(consume, None, f"--from={start}"))


@pytest.mark.parametrize(
    "arguments", [("--from", "6"), ("--from", "1"), ("--follow", "--from", "1")]
)
async def test_out_of_range_error_shows_range(arguments: tuple[str, ...]) -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"0", b"1", b"2", b"3", b"4"])
        cluster.topics["default"].start_offset = 2
        with pytest.raises(OffsetOutOfRange) as caught:
            await consumed(cluster, *arguments)
        assert (caught.value.start_offset, caught.value.high_watermark) == (2, 5)


async def test_an_unknown_topic_is_an_error() -> None:
    async with FakeCluster() as cluster:
        with pytest.raises(TopicNotFound):
            await consumed(cluster, "--topic", "nowhere")


async def test_json_lines_lose_no_bytes() -> None:
    async with FakeCluster() as cluster:
        cluster.fill(["ä\n".encode(), b"\xff"])
        record = cluster.topics["default"].records[1]
        record.key = b"k"
        record.headers.add(name="h", value=b"\xfe")
        lines = (await consumed(cluster, "--format", "json")).splitlines()
        assert (await consumed(cluster, "--json")).splitlines() == lines
        origin = {"topic": "default", "partition": 0, "timestamp_ms": TIMESTAMP_MS}
        assert [json.loads(line) for line in lines] == [
            {**origin, "offset": 0, "key": None, "headers": [], "value": "ä\n"},
            {
                **origin,
                "offset": 1,
                "key": "k",
                "headers": [{"name": "h", "value_base64": "/g=="}],
                "value_base64": "/w==",
            },
        ]


async def test_reads_from_first_listed_server() -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"a"])
        output = io.BytesIO()
        arguments = parsed(consume, None, "--server", cluster.addresses[2])
        await consume.consume(arguments, output)
        assert output.getvalue() == b"a\n"
        assert [node.calls.count("ConsumeBatch") for node in cluster.nodes] == [0, 0, 1]


async def test_all_partitions_are_printed_or_one() -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"a", b"b"], "orders")
        cluster.add_to(cluster.topics["orders"], 3)
        cluster.fill([b"c", b"d", b"e"], "orders", 2)
        topic = ("--topic", "orders")
        printed = (await consumed(cluster, *topic)).split()
        assert sorted(printed) == [b"a", b"b", b"c", b"d", b"e"]
        assert [line for line in printed if line in b"cde"] == [b"c", b"d", b"e"]
        assert await consumed(cluster, *topic, "--partition", "2", "--from", "1") == b"d\ne\n"
        assert await consumed(cluster, *topic, "--partition", "1") == b""
        assert await consumed(cluster, *topic, "--from", "end") == b""
        time = ("--from", "2023-11-14T22:13:20Z")
        assert sorted((await consumed(cluster, *topic, *time)).split()) == sorted(printed)
        lines = (await consumed(cluster, *topic, "--json", "--follow", "--count", "5")).split(b"\n")
        records = [json.loads(line) for line in lines if line]
        found = sorted((each["partition"], each["offset"], each["value"]) for each in records)
        assert found == [(0, 0, "a"), (0, 1, "b"), (2, 0, "c"), (2, 1, "d"), (2, 2, "e")]
        for follow in (), ("--follow",):
            with pytest.raises(InvalidRequest, match="--from: orders has 3 partitions"):
                await consumed(cluster, *topic, "--from", "1", *follow)
        with pytest.raises(PartitionNotFound):
            await consumed(cluster, *topic, "--partition", "3")


def test_raw_format_says_once_that_it_hides_tombstones(capsys: pytest.CaptureFixture[str]) -> None:
    consume.remark_on_tombstones.cache_clear()
    assert consume.raw_values([b"", b"a"]) == [b"", b"a"]
    assert capsys.readouterr().err == ""
    assert consume.raw_values([NULL]) == consume.raw_values([NULL]) == [b""]
    assert capsys.readouterr().err.count("tombstones as empty lines") == 1


def test_kafka_null_is_json_null() -> None:
    record = Record(0, NULL, b"k", (("h", NULL), ("i", b"")), 5)
    assert json.loads(json_line("orders", record)) == {
        "topic": "orders",
        "partition": 0,
        "offset": 0,
        "timestamp_ms": 5,
        "value": None,
        "key": "k",
        "headers": [{"name": "h", "value": None}, {"name": "i", "value": ""}],
    }


# --- As a process ---


async def test_follow_prints_at_once_until_interrupted() -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"one"])
        process = await start("consume", "--server", ",".join(cluster.addresses), "--follow")
        assert process.stdout is not None
        assert await process.stdout.readline() == b"one\n"
        await cluster.append_value(b"two")
        assert await process.stdout.readline() == b"two\n"
        process.send_signal(signal.SIGINT)
        finished = await finish(process)
        assert (finished.code, finished.output, finished.error) == (130, b"", "")


@pytest.mark.slow
async def test_closed_pipe_is_not_an_error() -> None:
    async with FakeCluster() as cluster:
        # More than a pipe holds.
        cluster.fill([b"x" * 1000] * 500)
        reading, writing = os.pipe()
        process = await start("consume", "--server", cluster.addresses[0], stdout=writing)
        os.close(writing)
        await wait_until_readable(reading)
        os.close(reading)
        finished = await finish(process)
        assert (finished.code, finished.error) == (0, "")


async def test_error_leaves_stdout_empty() -> None:
    async with FakeCluster() as cluster:
        finished = await distlog("consume", "--server", cluster.addresses[0], "--from", "7")
        assert (finished.code, finished.output) == (1, b"")
        assert (
            finished.error
            == "distlog: error: offset 7 is not in [0, 0): choose one in that range\n"
        )


def test_until_does_not_go_with_a_group() -> None:
    with pytest.raises(ConfigurationInvalid, match="--until"):
        consume.run(parsed(consume, None, "--until", "1h", "--group", "g"))

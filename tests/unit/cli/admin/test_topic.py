"""`distlog topic`: its requests, its output, and its confirmations."""

import io
import json
from typing import Any

import pytest

from distlog.cli.admin import topic
from distlog.cli.main import main
from distlog.errors import (
    ConfigurationInvalid,
    InvalidRequest,
    OffsetOutOfRange,
    PartitionNotFound,
    TopicExists,
    TopicNotFound,
)
from tests.support.commands import distlog, parsed
from tests.support.fake_cluster import FakeCluster


async def output_of(
    cluster: FakeCluster, capsys: pytest.CaptureFixture[str], *arguments: str
) -> str:
    """Run an action; return what it printed."""
    server = ("--server", ",".join(cluster.addresses))
    await topic.act(parsed(topic, None, *arguments, *server))
    return capsys.readouterr().out


async def json_of(cluster: FakeCluster, capsys: pytest.CaptureFixture[str], *arguments: str) -> Any:
    return json.loads(await output_of(cluster, capsys, *arguments, "--json"))


async def test_topic_lifecycle(capsys: pytest.CaptureFixture[str]) -> None:
    async with FakeCluster() as cluster:
        options = ("--segment-size", "1MiB", "--retention-age", "7d")
        created = await output_of(cluster, capsys, "create", "orders", *options)
        assert created == "created orders; it keeps 7d\n"
        request = cluster.topics["orders"].created
        assert (request.segment_size_max, request.segment_record_count_max) == (1 << 20, 0)
        assert (request.retention_size, request.retention_age_ms) == (0, 604_800_000)
        configured = await output_of(
            cluster, capsys, "configure", "orders", "--retention-size", "1GiB"
        )
        assert configured == "configured orders; it keeps 1.0 GiB, 7d\n"
        configured = await output_of(
            cluster, capsys, "configure", "orders", "--retention-age", "forever"
        )
        assert configured == "configured orders; it keeps 1.0 GiB\n"
        options = ("--record-size-max", "2MiB", "--segment-size", "4KiB")
        await output_of(cluster, capsys, "configure", "orders", *options)
        described = await output_of(cluster, capsys, "describe", "orders")
        assert "segments:       4.0 KiB or 1048576 records" in described
        assert "largest record: 2.0 MiB" in described
        await output_of(cluster, capsys, "configure", "orders", "--record-size-max", "usual")
        assert "largest record" not in await output_of(cluster, capsys, "describe", "orders")
        cluster.fill([b"a", b"b", b"c"], "orders")
        trimmed = await output_of(cluster, capsys, "trim", "orders", "--before", "2")
        assert trimmed == "orders now begins at offset 2\n"
        deleted = await output_of(cluster, capsys, "delete", "orders", "--yes")
        assert deleted == "deleted orders\n"
        assert list(cluster.topics) == ["default"]


async def test_list_and_describe_are_human_readable(capsys: pytest.CaptureFixture[str]) -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"x" * 1016, b"y" * 1016])
        cluster.topics["default"].start_offset = 1
        await output_of(cluster, capsys, "create", "few", "--retention-size", "3KiB")
        listed = await output_of(cluster, capsys, "list")
        assert listed.splitlines() == [
            "TOPIC    START OFFSET  HIGH WATERMARK  SIZE     LAST RECORD               KEEPS",
            "default  1             2               2.0 KiB  2023-11-14T22:13:20.000Z  everything",
            "few      0             0               0 B      -                         3.0 KiB",
        ]
        described = await output_of(cluster, capsys, "describe")
        assert described.splitlines() == [
            "topic:          default",
            "id:             1",
            "start offset:   1",
            "high watermark: 2",
            "size:           2.0 KiB",
            "last record:    2023-11-14T22:13:20.000Z",
            "keeps:          everything",
            "segments:       64.0 MiB or 1048576 records",
        ]


async def test_json_has_numbers_and_null_for_unlimited(capsys: pytest.CaptureFixture[str]) -> None:
    async with FakeCluster() as cluster:
        created = await json_of(cluster, capsys, "create", "orders", "--retention-size", "64KiB")
        assert created == {
            "name": "orders",
            "topic_id": 2,
            "start_offset": 0,
            "high_watermark": 0,
            "size": 0,
            "last_timestamp_ms": None,
            "segment_size_max": 64 << 20,
            "segment_record_count_max": 1 << 20,
            "retention_size": 64 << 10,
            "retention_age_ms": None,
            "record_size_max": None,
            "cleanup_policy": "delete",
            "configs": {},
        }
        assert await json_of(cluster, capsys, "describe", "orders") == created
        listed = await json_of(cluster, capsys, "list")
        assert [each["name"] for each in listed["topics"]] == ["default", "orders"]
        assert listed["topics"][1] == created
        cluster.fill([b"a"], "orders")
        trimmed = await json_of(cluster, capsys, "trim", "orders", "--before", "end")
        assert trimmed == {"name": "orders", "start_offset": 1}
        deleted = await json_of(cluster, capsys, "delete", "orders", "--yes")
        assert deleted == {"name": "orders", "deleted": True}


@pytest.mark.parametrize(
    ("before", "start_offset"),
    [("0", 0), ("2", 2), ("end", 3), ("2023-11-14T22:13:25Z", 1), ("2023-11-14T23:00:00Z", 3)],
)
async def test_trim_takes_offset_end_or_time(
    before: str, start_offset: int, capsys: pytest.CaptureFixture[str]
) -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"a", b"b", b"c"])
        cluster.interval_ms = 10_000
        await output_of(cluster, capsys, "trim", "default", "--before", before)
        assert cluster.topics["default"].start_offset == start_offset


async def test_cluster_errors_are_passed_on(capsys: pytest.CaptureFixture[str]) -> None:
    async with FakeCluster() as cluster:
        with pytest.raises(TopicExists):
            await output_of(cluster, capsys, "create", "default")
        with pytest.raises(TopicNotFound):
            await output_of(cluster, capsys, "describe", "orders")
        with pytest.raises(TopicNotFound):
            await output_of(cluster, capsys, "delete", "orders", "--yes")
        with pytest.raises(OffsetOutOfRange):
            await output_of(cluster, capsys, "trim", "default", "--before", "1")


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (("create", "no good"), "NAME: must be 1 to 249 of"),
        (("create", ".."), "NAME: must be 1 to 249 of"),
        (("create", "a" * 250), "NAME: must be 1 to 249 of"),
        (("create", "a", "--segment-size", "1KiB"), "--segment-size: must be from 4KiB to 1GiB"),
        (("create", "a", "--segment-records", "15"), "--segment-records: must be a number from 16"),
        (("create", "a", "--retention-size", "0"), "--retention-size: must be from 1"),
        (("create", "a", "--retention-age", "7"), "--retention-age: must be a number with d, h"),
        (("configure", "a"), "nothing to change"),
        (("create", "a", "--partitions", "0"), "--partitions: must be a number from 1 to 32768"),
        (
            ("trim", "a", "--before", "1", "--partition", "x"),
            "--partition: must be a number from 0",
        ),
        (("trim", "a"), "required: --before"),
        (("trim", "a", "--before", "x"), "--before: must be an offset, end or a time"),
        (("delete", "a"), "--yes: a deletion cannot be undone"),
        (("remove", "a"), "invalid choice: 'remove'"),
        ((), "required: ACTION"),
    ],
)
def test_bad_arguments_fail_before_connecting(
    arguments: tuple[str, ...], problem: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["topic", *arguments]) == 2
    error = capsys.readouterr().err
    assert error.startswith("distlog: error: ")
    assert problem in error
    assert error.count("\n") == 1


class Terminal(io.StringIO):
    """A fake terminal."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("typed", "is_confirmed"),
    [("orders\n", True), ("order\n", False), ("y\n", False), ("", False)],
)
def test_delete_asks_for_topic_name(
    typed: str, is_confirmed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown = Terminal()
    monkeypatch.setattr("sys.stdin", Terminal(typed))
    monkeypatch.setattr("sys.stderr", shown)
    assert topic.confirm_deletion("orders") is is_confirmed
    assert shown.getvalue() == (
        "This deletes 'orders' with all its records. Type its name to continue:\n"
    )


def test_delete_without_terminal_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("orders\n"))
    with pytest.raises(ConfigurationInvalid, match="give --yes"):
        topic.confirm_deletion("orders")


def test_unconfirmed_delete_sends_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shown = Terminal()
    monkeypatch.setattr("sys.stdin", Terminal("no\n"))
    monkeypatch.setattr("sys.stderr", shown)
    assert main(["topic", "delete", "orders", "--server", "127.0.0.1:1"]) == 1
    assert "the name is different: 'orders' was not deleted" in shown.getvalue()


# --- Partitions ---


async def test_multiple_partitions_are_shown(capsys: pytest.CaptureFixture[str]) -> None:
    async with FakeCluster() as cluster:
        created = await output_of(cluster, capsys, "create", "orders", "--partitions", "2")
        assert created == "created orders; it has 2 partitions and keeps everything\n"
        grown = await output_of(cluster, capsys, "configure", "orders", "--partitions", "3")
        assert grown == "configured orders; it has 3 partitions and keeps everything\n"
        # Repeating the command is harmless.
        assert await output_of(cluster, capsys, "configure", "orders", "--partitions", "3") == grown
        with pytest.raises(InvalidRequest, match="orders has 3, and the number can only grow"):
            await output_of(cluster, capsys, "configure", "orders", "--partitions", "2")
        cluster.fill([b"x" * 1016, b"y" * 1016], "orders", 2)
        assert (await output_of(cluster, capsys, "list")).splitlines() == [
            "TOPIC    PARTITIONS  START OFFSET  HIGH WATERMARK  SIZE     LAST "
            "RECORD               KEEPS",
            "default  1           0             0               0 B      "
            "-                         everything",
            "orders   3           -             -               2.0 KiB  "
            "2023-11-14T22:13:20.000Z  everything",
        ]
        assert (await output_of(cluster, capsys, "describe", "orders")).splitlines() == [
            "topic:          orders",
            "id:             2",
            "partitions:     3",
            "records:        2",
            "size:           2.0 KiB",
            "last record:    2023-11-14T22:13:20.000Z",
            "keeps:          everything",
            "segments:       64.0 MiB or 1048576 records",
            "",
            "PARTITION  START OFFSET  HIGH WATERMARK  SIZE     LAST RECORD",
            "0          0             0               0 B      -",
            "1          0             0               0 B      -",
            "2          0             2               2.0 KiB  2023-11-14T22:13:20.000Z",
        ]
        described = await json_of(cluster, capsys, "describe", "orders")
        assert described["record_count"] == 2
        assert described["last_timestamp_ms"] == 1_700_000_000_000
        assert described["partitions"][2] == {
            "partition": 2,
            "start_offset": 0,
            "high_watermark": 2,
            "size": 2048,
            "last_timestamp_ms": 1_700_000_000_000,
        }


async def test_trim_covers_all_partitions_or_one(capsys: pytest.CaptureFixture[str]) -> None:
    async with FakeCluster() as cluster:
        await output_of(cluster, capsys, "create", "orders", "--partitions", "2")
        for partition in 0, 1:
            cluster.fill([b"a"] * (3 + partition), "orders", partition)
        trim = ("trim", "orders", "--before")
        with pytest.raises(InvalidRequest, match="--before: orders has 2 partitions"):
            await output_of(cluster, capsys, *trim, "1")
        with pytest.raises(PartitionNotFound):
            await output_of(cluster, capsys, *trim, "1", "--partition", "2")
        trimmed = await output_of(cluster, capsys, *trim, "1", "--partition", "1")
        assert trimmed == "partition 1 of orders now begins at offset 1\n"
        assert await json_of(cluster, capsys, *trim, "end") == {
            "name": "orders",
            "partitions": [
                {"partition": 0, "start_offset": 3},
                {"partition": 1, "start_offset": 4},
            ],
        }
        await output_of(cluster, capsys, *trim, "2023-11-14T22:13:25Z")


# --- As a process ---


@pytest.mark.slow
async def test_exit_codes_and_errors_of_a_process() -> None:
    async with FakeCluster() as cluster:
        server = ("--server", cluster.addresses[1])
        created = await distlog("topic", "create", "orders", *server)
        assert (created.code, created.error) == (0, "")
        assert created.output == b"created orders; it keeps everything\n"
        again = await distlog("topic", "create", "orders", *server)
        assert (again.code, again.output) == (1, b"")
        assert again.error.startswith("distlog: error: ")
        assert "orders" in again.error
        asked = await distlog("topic", "delete", "orders", *server)
        assert (asked.code, asked.output) == (2, b"")
        assert "orders" in cluster.topics

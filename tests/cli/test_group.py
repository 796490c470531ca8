"""`distlog group` and `distlog consume --group`, with a real node."""

from __future__ import annotations

import io
import json
import signal

import pytest

from distlog import Client, SyncClient
from distlog.cli import consume, group
from distlog.cli.main import main
from distlog.errors import GroupNotEmpty
from distlog.testing import Cluster
from tests.cli.commands import finish, parsed, start
from tests.client.running import run


@pytest.fixture
def topic(distlog: Cluster) -> str:
    """A topic with two partitions, and three records in each."""
    with SyncClient(distlog.address) as log:
        log.add_partitions(distlog.topic, partition_count=2)
        for number in range(6):
            log.produce(distlog.topic, b"%d" % number, partition=number % 2)
    return distlog.topic


def consumed(cluster: Cluster, *arguments: str) -> list[bytes]:
    output = io.BytesIO()
    server = ("--server", cluster.address)
    run(consume.consume(parsed(consume, None, *arguments, *server), output))
    return output.getvalue().splitlines()


def said(cluster: Cluster, capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Run an action; return what it printed."""
    run(group.act(parsed(group, None, *arguments, "--server", cluster.address)))
    return capsys.readouterr().out


def test_a_group_prints_each_record_once(distlog: Cluster, topic: str) -> None:
    first = consumed(distlog, topic, "--group", "printers", "--count", "2")
    assert len(first) == 2
    rest = consumed(distlog, topic, "--group", "printers", "--json")
    values = [json.loads(line)["value"].encode() for line in rest]
    assert sorted(first + values) == [b"%d" % number for number in range(6)]
    assert {json.loads(line)["topic"] for line in rest} == {topic}
    assert consumed(distlog, "--topic", topic, "--group", "printers") == []
    assert consumed(distlog, topic, "--group", "late", "--from", "end") == []


def test_an_interrupt_commits_what_was_printed_and_leaves(distlog: Cluster, topic: str) -> None:
    async def scenario() -> None:
        server = ("--server", distlog.address)
        process = await start("consume", topic, "--group", "followers", "--follow", *server)
        assert process.stdout is not None
        printed = [await process.stdout.readline() for _ in range(6)]
        assert sorted(printed) == [b"%d\n" % number for number in range(6)]
        async with Client(distlog.address) as client:
            # It asks for more.
            while (await client.describe_group("followers")).partitions[0].lag:
                pass
            process.send_signal(signal.SIGINT)
            finished = await finish(process)
            assert (finished.code, finished.error) == (130, "")
            left = await client.describe_group("followers")
            assert (left.members, [each.lag for each in left.partitions]) == ((), [0, 0])

    run(scenario())


def test_a_group_is_shown_reset_and_deleted(
    distlog: Cluster, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    consumed(distlog, topic, "--group", "shown")
    (row,) = [line for line in said(distlog, capsys, "list").splitlines() if "shown" in line]
    assert row.split() == ["shown", "Empty", "0", "0", topic]
    reset = ("reset", "shown", "--to", "1", "--topic", topic, "--partition", "1")
    planned = said(distlog, capsys, *reset, "--dry-run")
    assert planned.startswith("shown would continue here:\n\nTOPIC")
    assert planned.splitlines()[-1].split() == [topic, "1", "3", "1"]
    assert said(distlog, capsys, "describe", "shown").startswith("shown: Empty, 0 members, lag 0\n")
    said(distlog, capsys, *reset)
    described = said(distlog, capsys, "describe", "shown").splitlines()
    assert described[0] == "shown: Empty, 0 members, lag 2"
    assert described[-1].split() == [topic, "1", "1", "3", "2", "-"]
    with SyncClient(distlog.address) as log, log.consume(topic, group="shown") as records:
        fields = json.loads(said(distlog, capsys, "describe", "shown", "--json"))
        (member,) = fields["members"]
        assert member["partitions"] == [
            {"topic": topic, "partition": partition} for partition in (0, 1)
        ]
        assert len(records.assignment) == 2
        with pytest.raises(GroupNotEmpty, match=r"members \(1\): stop them first"):
            said(distlog, capsys, "reset", "shown", "--to", "earliest")
    earliest = json.loads(said(distlog, capsys, "reset", "shown", "--to", "earliest", "--json"))
    assert [each["new_offset"] for each in earliest["partitions"]] == [0, 0]
    assert said(distlog, capsys, "delete", "shown") == "deleted shown\n"


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("group reset workers --to yesterday", "--to: must be earliest, latest, an offset or"),
        ("group reset workers --to latest --partition 1", "--partition: needs --topic"),
        ("group reset workers", "--to"),
        ("consume jobs --group workers --from 7", "--from: must be start or end with --group"),
        ("consume jobs --group workers --partition 7", "--partition: leave it out"),
        ("consume jobs --group workers --last 7", "--last: does not go with --group"),
        ("consume jobs --topic jobs", "--topic: the topic was already named"),
    ],
)
def test_a_wrong_command_is_refused_before_anybody_is_called(
    arguments: str, problem: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments.split()) == 2
    assert problem in capsys.readouterr().err


def test_the_lifetime_of_offsets_is_shown_and_changed(
    distlog: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert said(distlog, capsys, "lifetime").endswith("keep their offsets for 45d\n")
    assert said(distlog, capsys, "lifetime", "forever").endswith("keep their offsets forever\n")
    assert json.loads(said(distlog, capsys, "lifetime", "--json")) == {"lifetime_ms": None}
    said(distlog, capsys, "lifetime", "45d")
    with SyncClient(distlog.address) as log:
        assert log.offset_lifetime_ms() == 45 * 24 * 3600 * 1000

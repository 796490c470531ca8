"""`distlog group` and `distlog consume --group`, with a real node."""

import asyncio
import io
import json
import os
import signal
from dataclasses import replace
from typing import Any

import pytest

from distlog import Client, SyncClient
from distlog.cli.admin import group
from distlog.cli.main import main
from distlog.cli.records import consume
from distlog.cli.records.lines import wait_until_readable
from distlog.errors import GroupNotEmpty
from distlog.testing import Cluster
from tests.support.commands import Finished, finish, parsed, start
from tests.support.running import run
from tests.unit.client.groups.exits import table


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


@pytest.mark.slow
def test_a_group_prints_each_record_once(distlog: Cluster, topic: str) -> None:
    first = consumed(distlog, topic, "--group", "printers", "--count", "2")
    assert len(first) == 2
    rest = consumed(distlog, topic, "--group", "printers", "--json")
    values = [json.loads(line)["value"].encode() for line in rest]
    assert sorted(first + values) == [b"%d" % number for number in range(6)]
    assert {json.loads(line)["topic"] for line in rest} == {topic}
    assert consumed(distlog, "--topic", topic, "--group", "printers") == []
    assert consumed(distlog, topic, "--group", "late", "--from", "end") == []


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("row", table("exit of the command"), ids=lambda row: row[0])
@pytest.mark.slow
def test_exit_of_the_command(distlog: Cluster, row: list[str]) -> None:
    way, code, continues = row
    group_name = f"{distlog.topic}-exit"
    arguments = ("consume", distlog.topic, "--group", group_name, "--server", distlog.address)

    async def ended() -> Finished:
        if "does not read" in way:
            reading, output = os.pipe()
            process = await start(*arguments, stdout=output)
            os.close(output)
            await asyncio.to_thread(os.read, reading, 1)
            process.terminate()
            try:
                return await finish(process)
            finally:
                os.close(reading)
        if way.startswith("SIG"):
            process = await start(*arguments, "--follow")
            assert process.stdout is not None
            printed = await process.stdout.readexactly(4)
            process.send_signal(signal.Signals[way])
            return replace(await finish(process), output=printed)
        if way == "the reader closes the output":
            reading, output = os.pipe()
            os.close(reading)
        elif way == "the output fails":
            output = os.open("/dev/full", os.O_WRONLY)
        else:
            flags = [] if way == "the end of the records" else way.strip("`").split()
            return await finish(await start(*arguments, *flags))
        process = await start(*arguments, stdout=output)
        os.close(output)
        return await finish(process)

    with SyncClient(distlog.address) as log:
        with log.producer(distlog.topic) as producer:
            producer.produce_batch([b"a", bytes(1 << 19) if "does not read" in way else b"b"])
        log.reset_group(group_name, "earliest", topic=distlog.topic)
        finished = asyncio.run(ended())
        left = log.describe_group(group_name)
    assert (finished.code, bool(finished.error)) == (int(code), code == "1")
    assert bool(finished.output) == (continues == "after the printed records")
    assert (left.members, left.partitions[0].offset) == ((), len(finished.output.split()))


@pytest.mark.parametrize("flags", [(), ("-n", "3")])
@pytest.mark.parametrize("line_count", [1, 3])
@pytest.mark.parametrize("ending", ["reader", "signal"])
async def test_lines_in_a_pipe_are_not_committed(
    distlog: Cluster, flags: tuple[str, ...], line_count: int, ending: str, monkeypatch
) -> None:
    monkeypatch.setattr(consume, "LAST_READ_S", 0.05)
    name = f"{distlog.topic}-pipe"
    arguments = (distlog.topic, "--group", name, "--follow", *flags, "--server", distlog.address)
    reading, writing = os.pipe()
    async with Client(distlog.address) as client:
        async with client.producer(distlog.topic) as producer:
            await producer.produce_batch([b"a", b"b", b"c"])
        await client.reset_group(name, "earliest", topic=distlog.topic)
        with io.FileIO(reading) as reader, io.FileIO(writing, "w") as output:
            command = asyncio.create_task(
                consume.consume(parsed(consume, None, *arguments), output)
            )
            for _ in range(line_count):
                await wait_until_readable(reading)
                reader.read(2)
            if ending == "reader":
                reader.close()
            else:
                command.cancel()
            await asyncio.gather(command, return_exceptions=True)
        (partition,) = (await client.describe_group(name)).partitions
    # Without -n, the three lines are one batch.
    assert partition.offset == (line_count if flags or line_count == 3 else 0)


@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_large_batch_is_committed_in_parts(distlog: Cluster, flags: tuple[str, ...]) -> None:
    class Failing(io.BytesIO):
        def write(self, data: Any) -> int:
            if self.getvalue().count(b"\n") >= 2 * consume.PART_RECORD_COUNT:
                raise BrokenPipeError
            return super().write(data)

    values = [b"%d" % number for number in range(4 * consume.PART_RECORD_COUNT + 1)]
    with SyncClient(distlog.address) as log, log.producer(distlog.topic) as producer:
        producer.produce_batch(values)
    arguments = (distlog.topic, "--group", distlog.topic, *flags)
    output = Failing()
    with pytest.raises(BrokenPipeError):
        run(consume.consume(parsed(consume, None, *arguments, "--server", distlog.address), output))
    lines = output.getvalue().splitlines() + consumed(distlog, *arguments)
    assert [json.loads(line)["value"].encode() if flags else line for line in lines] == values


def test_skipped_records_are_reported(distlog: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    # The first run finds an empty topic.
    assert consumed(distlog, distlog.topic, "--group", "monthly") == []
    with SyncClient(distlog.address) as log:
        for value in (b"a", b"b", b"c"):
            log.produce(distlog.topic, value)
        log.trim_topic(distlog.topic, start_offset=2)
    assert consumed(distlog, distlog.topic, "--group", "monthly") == [b"c"]
    assert "skipped 2 records" in capsys.readouterr().err


def test_blocked_output_leaves_group_after_handler_timeout(
    distlog: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    class Blocked(io.BytesIO):
        def flush(self) -> None:
            while log.describe_group("blocked-output").members:
                pass

    with SyncClient(distlog.address) as log:
        log.produce(distlog.topic, b"a")
        output = Blocked()
        flags = ("--group", "blocked-output", "--handler-timeout", "0.1")
        namespace = parsed(consume, None, distlog.topic, *flags, "--server", distlog.address)
        run(consume.consume(namespace, output))
        assert output.getvalue() == b"a\n"
        assert log.describe_group("blocked-output").partitions[0].offset == 1
    assert "processing timed out" in capsys.readouterr().err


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
        ("consume jobs --handler-timeout 5", "--handler-timeout: needs --group"),
        ("consume jobs --topic jobs", "--topic: the topic was already given"),
    ],
)
def test_bad_arguments_fail_before_connecting(
    arguments: str, problem: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments.split()) == 2
    assert problem in capsys.readouterr().err


def test_offset_lifetime_is_shown_and_changed(
    distlog: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert said(distlog, capsys, "lifetime").endswith("keep their offsets forever\n")
    assert said(distlog, capsys, "lifetime", "7d").endswith("keep their offsets for 7d\n")
    assert said(distlog, capsys, "lifetime", "forever").endswith("keep their offsets forever\n")
    assert json.loads(said(distlog, capsys, "lifetime", "--json")) == {"lifetime_ms": None}
    said(distlog, capsys, "lifetime", "45d")
    with SyncClient(distlog.address) as log:
        assert log.offset_lifetime_ms() == 45 * 24 * 3600 * 1000

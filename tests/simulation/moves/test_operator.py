"""An operator starts, watches and cancels moves, from Python and with the commands."""

import asyncio
import json

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.cli.admin import doctor, moves, shard
from distlog.client.admin import routing_of
from distlog.errors import ConfigurationInvalid, DistlogError, InvalidRequest, TopicNotFound
from distlog.state.shards.records import MovePhase
from tests.simulation.consoles import Console
from tests.simulation.moves.commands import parsed, run_command
from tests.simulation.moves.moving import held, reach
from tests.simulation.shards.kafka_client import Kafka
from tests.simulation.shards.kafka_producer import Producer
from tests.simulation.shards.monitors import monitor
from tests.simulation.shards.python_clients import any_client, values_in
from tests.support.running import run_by
from tests.support.secured_server import RecordedAudit
from tests.support.simulated_shards import sharded


async def listed(client, flags=""):
    _, text = await moves.show_moves(client, parsed(f"shard moves {flags}"))
    return " ".join(text.split())


async def create(client, shards=1, partition_count=1):
    await client.create_topic("t", partition_count=partition_count, shards=shards)
    await client.produce("t", b"kept", partition=0)


async def owners(client, name="t"):
    return [each.shard for each in (await client.describe_topic(name)).partitions]


@run_by(sharded, 2, node_count=1)
async def test_client_plans_starts_and_waits(shards, *, monkeypatch):
    audit = RecordedAudit()
    monkeypatch.setattr("distlog.server.grpc.services.NoAudit", lambda: audit)
    async with any_client(shards) as client:
        await create(client, partition_count=2)
        plan = await client.move_topics("t", to=0, dry_run=True)
        assert (plan.move_id, plan.source, plan.target) == (0, 1, 0)
        assert [(each.name, each.partitions) for each in plan.topics] == [("t", (0, 1))]
        assert plan.topics[0].size == (await client.describe_topic("t")).size
        assert await client.describe_move() is None
        plan = await client.move_topics(["t", "t"], to=0, rate_max=2**64 - 1)
        assert (await client.wait_for_move(plan.move_id, timeout_s=60)).phase == "done"
        assert await owners(client) == [0, 0]
        assert await values_in(client) == [b"kept"]
        with pytest.raises(InvalidRequest, match="move them back"):
            await client.cancel_move(plan.move_id)
    notes = [each for each in audit.notes if each["method"].endswith("Move")]
    assert [(each["method"], each["topic"], each["outcome"]) for each in notes] == [
        ("log.v1.Cluster.PlanMove", "*", "DONE"),
        ("log.v1.Cluster.StartMove", "t", "DONE"),
        ("log.v1.Cluster.CancelMove", "*", "INVALID_REQUEST"),
    ]


@run_by(sharded, 2, node_count=1)
async def test_bad_requests_change_nothing(shards):
    async with any_client(shards) as client:
        await create(client, partition_count=2)
        for options, error, words in (
            ({"topics": []}, InvalidRequest, "name either"),
            ({"topics": "none"}, TopicNotFound, "none"),
            ({"topics": b"t"}, TypeError, "str"),
            ({"to": None}, TypeError, "to must"),
            ({"to": 2**32 - 1}, InvalidRequest, "no shard"),
            ({"to": 2**32}, InvalidRequest, "too large"),
            ({"partitions": []}, InvalidRequest, "at least one"),
            ({"partitions": [2**32 - 1]}, DistlogError, "4294967295"),
            ({"partitions": [0]}, InvalidRequest, "allow.split"),
            ({"rate_max": -1}, InvalidRequest, "rate_max"),
            ({"wait_s": -1}, InvalidRequest, "wait_s"),
            ({"wait_s": "5m"}, TypeError, "wait_s"),
            ({"wait_s": float("inf")}, InvalidRequest, "at most a day"),
            ({"dry_run": "no"}, TypeError, "dry_run"),
        ):
            with pytest.raises(error, match=words):
                await client.move_topics(**{"topics": "t", "to": 0} | options)
        for number, to, words in ((99, 0, "no shard"), (1, 1, "another"), (0, 1, "leave shard 0")):
            with pytest.raises(InvalidRequest, match=words):
                await client.drain_shard(number, to=to)
        with pytest.raises(InvalidRequest, match="target"):
            await client._start_move(log_pb2.WantedMove(topics=["t"]))
        with pytest.raises(InvalidRequest, match="no shard"):
            await moves.undo_drain(client, parsed("shard drain 7 --undo"))
        with pytest.raises(InvalidRequest, match="latest move"):
            await client.wait_for_move(7, timeout_s=1)
        with pytest.raises(InvalidRequest, match="no move runs"):
            await listed(client, "--cancel")
        with pytest.raises(ConfigurationInvalid, match="--resume"):
            await listed(client, "--rate 0")
        assert await listed(client) == "no move runs"
        assert [each.is_draining for each in await client.list_shards()] == [False, False]


@run_by(sharded, 3, node_count=1)
async def test_command_gathers_a_topic_from_two_shards(shards, *, capsys):
    async with any_client(shards) as client:
        await create(client, "all", 3)
        assert await run_command(client, "topic move t --to 2 --dry-run") == 0
        shown = capsys.readouterr().out
        assert "then: the partitions on shard 1\nneeds consent: " in shown
        assert await client.describe_move() is None
        assert (
            await run_command(client, "topic move t --to 2 --allow-leaving-first-shard --json") == 0
        )
        done = json.loads(capsys.readouterr().out)["moves"]
        assert [(each["source"], each["phase"]) for each in done] == [(0, "done"), (1, "done")]
        assert done[0]["rate_max"] == 50 << 20
        assert await owners(client) == [2, 2, 2]
        assert await run_command(client, "topic move t --to 2") == 0
        assert capsys.readouterr().out == "nothing to move\n"


@run_by(sharded, 2)
async def test_move_outlasts_its_command_and_the_leader(shards, *, capsys):
    async with any_client(shards) as client:
        await create(client)
        with held(MovePhase.COPYING):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(run_command(client, "topic move t --to 0"), 2)
            assert "the move continues" in capsys.readouterr().err
            repeated = asyncio.create_task(run_command(client, "topic move t --to 0 --rate 1MiB/s"))
            await asyncio.sleep(2)
            assert (await listed(client)).endswith("t 0 1 0 copying - 1.0 MiB/s")
            shards[0].leader().kill()
        assert await repeated == 0
    assert capsys.readouterr().out.splitlines() == [
        "the move of 1 partition from shard 1 to shard 0 has already begun",
        "moved 1 partition to shard 0",
        moves.BACK_UP,
    ]


@run_by(sharded, 2, node_count=1)
async def test_cancelled_move_fails_its_command(shards, *, capsys):
    async with any_client(shards) as client:
        await create(client)
        with held(MovePhase.COPYING):
            command = asyncio.create_task(run_command(client, "topic move t --to 0"))
            await reach(shards, MovePhase.COPYING)
            assert "t 0 1 0 cancelled" in await listed(client, "--cancel")
        assert await command == 1
        assert "because an operator has cancelled it" in capsys.readouterr().err
        assert await owners(client) == [1]


@pytest.mark.parametrize(
    ("command", "deleted", "exit_code", "words"),
    [
        ("shard drain 1 --to 0", "a", 0, "moved 1 partition to shard 0"),
        ("shard drain 1 --to 0", "ab", 0, "were deleted\nshard 1 is empty"),
        ("topic move a b c --to 0", "a", 0, "from shard 2 to shard 0"),
        ("topic move a b c --to 0", "ab", 0, "from shard 2 to shard 0"),
        ("topic move a b c --to 0", "c", 0, "nothing to move"),
        ("topic move a b c --to 0", "cab", 1, "because the topic 'b' was deleted"),
    ],
)
@run_by(sharded, 3, node_count=1)
async def test_command_skips_deleted_topics(shards, *, capsys, command, deleted, exit_code, words):
    async with any_client(shards) as client:
        for name, number in ("a", 1), ("b", 1), ("c", 2):
            await client.create_topic(name, shards=number)
        with held(MovePhase.COPYING):
            running = asyncio.create_task(run_command(client, command))
            await reach(shards, MovePhase.COPYING)
            for name in deleted:
                await client.delete_topic(name)
        assert await running == exit_code
    assert words in "".join(capsys.readouterr())


@run_by(sharded, 2, node_count=1)
async def test_stuck_move_shows_everywhere_until_resumed(shards, *, capsys):
    console = Console(shards[0], shards[0].leader(), local_names=())
    node = monitor(shards[0])
    async with any_client(shards) as client:
        await create(client)
        producer = Producer(Kafka(shards), 1, "billing")
        await producer.open()
        await producer.add(0)
        await producer.send(0, b"open", shard=1)
        assert await run_command(client, "topic move t --to 0") == 1
        assert "the move waits for you: the transaction 'billing'" in capsys.readouterr().err
        assert "stuck: the transaction 'billing'" in await listed(client)
        (finding,) = await doctor.examine_metadata(await routing_of(client).leader())
        assert "is stuck: the transaction 'billing'" in finding.problem
        assert "--resume" in finding.remedy
        _, shown = await console.call("GET", "/v1/shards", {}, None)
        assert [(each["topics"], each["phase"]) for each in shown["moves"]] == [(["t"], "waiting")]
        assert [each["problem"] for each in shown["findings"]] == [finding.problem]
        assert node.value("distlog_move_running") == node.value("distlog_move_stuck") == 1

        await producer.end(commit=True)
        assert await run_command(client, "topic move t --to 0") == 0
        assert await values_in(client) == [b"kept", b"open"]
        _, shown = await console.call("GET", "/v1/shards", {}, None)
        assert shown["moves"] == shown["findings"] == []
        assert node.value("distlog_move_running") == node.value("distlog_move_stuck") == 0


@pytest.mark.sampled
@pytest.mark.parametrize("repeats_command", [False, True])
@run_by(sharded, 2, node_count=1)
async def test_advised_wait_moves_a_slow_job(shards, *, repeats_command, capsys):
    async with any_client(shards) as client:
        await create(client)
        async with client.queue("t", group="q", dead_letters=None) as jobs:
            job = await anext(jobs)
            assert await run_command(client, "topic move t --to 0") == 1
            assert "job: pass a longer --wait" in capsys.readouterr().err.splitlines()[-1]
            shards.loop.call_later(45, job.accept)
            if repeats_command:
                assert await run_command(client, "topic move t --to 0 --wait 1m") == 0
                assert "for 60 s. Those with a shorter timeout" in capsys.readouterr().out
            else:
                assert "shorter timeout can abort" in await listed(client, "--resume --wait 1m")
                await reach(shards, MovePhase.DONE)
            status = await client.describe_move()
            assert (status.wait_s, status.failure_count) == (60, 0)
            assert await jobs.take(1, timeout_s=2) == []


@run_by(sharded, 2, node_count=1)
async def test_drain_is_repeatable_and_can_be_undone(shards, *, capsys):
    async with any_client(shards) as client:
        await create(client)
        assert await run_command(client, "shard drain 1 --dry-run") == 0
        assert not (await client.list_shards())[1].is_draining
        for _ in range(2):
            assert await run_command(client, "shard drain 1") == 0
            assert capsys.readouterr().out.endswith("`distlog shard remove 1`\n")
        assert "ok,draining" in (await shard.list_shards(client, None))[1]
        await client.create_topic("during", partition_count=2, shards="all")
        await moves.undo_drain(client, parsed("shard drain 1 --undo"))
        await client.create_topic("after", shards=1)
        assert [await owners(client, each) for each in ("t", "during", "after")] == [
            [0],
            [0, 0],
            [1],
        ]


@run_by(sharded, 2, node_count=1)
async def test_drain_lists_the_topics_that_stay(shards, *, capsys, monkeypatch):
    def refusals(state, partition_ids, target):
        names = {state.partition_by_id(each).topic.name for each in partition_ids}
        return dict.fromkeys(names & {"pinned"}, "it is tied")

    monkeypatch.setattr("distlog.state.moves.refusals.queue_refusals", refusals)
    async with any_client(shards) as client:
        await create(client)
        await client.create_topic("pinned", shards=1)
        assert await run_command(client, "shard drain 1") == 1
        shown = capsys.readouterr()
        assert "pinned cannot move, because it is tied" in shown.out
        assert "shard 1 still has 1 partition" in shown.err
        assert await owners(client) == [0]


def test_only_a_terminal_gets_wrapped_warnings(monkeypatch):
    text = " ".join(["--allow-split"] * 8)
    assert moves._paragraph("warning", text) == f"warning: {text}"
    monkeypatch.setattr(moves, "is_terminal", lambda stream: True)
    lines = moves._paragraph("warning", text).splitlines()
    assert [each.count("--allow-split") for each in lines] == [5, 3]


def test_partitions_are_shown_as_ranges():
    assert moves._ranges_text([0, 1, 2, 3, 7, 9, 10]) == "0-3,7,9-10"

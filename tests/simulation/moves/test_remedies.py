"""An operator does what a plan, a failed move or a worker's error advises, and succeeds."""

import asyncio

import pytest

from distlog.cli.admin import cluster, doctor
from distlog.cli.common.arguments import CommandParser
from distlog.client.admin import at_shard, routing_of
from distlog.errors import InvalidRequest
from distlog.state.configs import TAKES_DEAD_LETTERS
from distlog.state.shards.records import MovePhase
from tests.simulation.moves import moving
from tests.simulation.moves.commands import advised, run_command
from tests.simulation.object_store import tiered
from tests.simulation.shards.full_disks import REPORT_S
from tests.simulation.shards.kafka_producer import begun
from tests.simulation.shards.python_clients import any_client, values_in
from tests.simulation.shards.queue_jobs import create, drain, put, state_of
from tests.simulation.shards.recoveries import NOTICE_S, recover, replace, snapshot, write
from tests.simulation.short_journals import LIMITS
from tests.support.faulty_store import TIERED, FaultyStore
from tests.support.running import run_by
from tests.support.simulated_shards import sharded
from tests.support.stories import wait_for_leader

two_shards = run_by(sharded, 2, node_count=1)
TAKES_DEAD = [(TAKES_DEAD_LETTERS, "true")]


async def refusal_of(client, command):
    with pytest.raises(InvalidRequest) as raised:
        await run_command(client, command)
    return str(raised.value)


async def follow(client, message):
    """Run all commands that a message advises."""
    assert advised(message)
    for command in advised(message):
        assert await run_command(client, command) == 0


async def findings(client):
    return await doctor.examine_metadata(await routing_of(client).leader())


async def warnings_for(client, topic):
    return " ".join((await client.move_topics(topic, to=1, dry_run=True)).warnings)


async def bill_one(client):
    async with client.consume("purchases", group="billing") as purchases:
        purchase = await anext(purchases)
        async with client.transaction(purchases) as transaction:
            transaction.produce("bills", purchase.value)


@two_shards
async def test_exactly_once_worker_is_named_and_resumes(shards):
    await write(shards, "purchases", b"1", b"2", on=0)
    await write(shards, "bills", on=0)
    async with any_client(shards) as client:
        await bill_one(client)
        assert "seen no group" in await warnings_for(client, "purchases")
        assert "group 'billing' will fail" in await warnings_for(client, "bills")
        command = "topic move purchases bills --to 1"
        assert "workers of 'billing'" in await refusal_of(client, command)
        assert await run_command(client, f"{command} --allow-leaving-first-shard") == 0
        with pytest.raises(InvalidRequest, match="move them back") as raised:
            await bill_one(client)
        await follow(client, raised.value)
        await bill_one(client)
        assert await values_in(client, "bills") == [b"1", b"2"]


@run_by(sharded, 2)
async def test_each_leadership_watches_anew(shards):
    await write(shards, "purchases", b"1", on=0)
    await write(shards, "bills", on=0)
    async with any_client(shards) as client:
        await bill_one(client)
        first = shards[0].leader().name
        for name in min(set(shards[0].names) - {first}), first:
            await client.transfer_leadership(name)
            await asyncio.sleep(5)
        shown = await warnings_for(client, "bills")
    assert "seen no group" in shown
    assert "watched for 5 seconds" in shown


@two_shards
async def test_cancelled_drain_is_repeated_or_undone(shards):
    await write(shards, "t", b"a")
    async with any_client(shards) as client:
        for command in "shard drain 1 --undo", "shard drain 1":
            with moving.held(MovePhase.COPYING):
                await client.drain_shard(1)
                assert await findings(client) == []
                await moving.cancel(shards)
            (finding,) = await findings(client)
            assert command in advised(finding.remedy)
            assert await run_command(client, command) == 0
            assert await findings(client) == []
        back = "topic move t --to 1 --allow-leaving-first-shard"
        await follow(client, await refusal_of(client, back))
        assert await run_command(client, back) == 0


def test_tiered_topic_gets_new_nodes(capsys):
    async def story(shards):
        admin = (await wait_for_leader(shards[0])).admin
        await admin.create_topic("events", LIMITS, settings=TIERED, shards=(1,))
        await tiered.put(await wait_for_leader(shards[1]), *range(20))
        await asyncio.sleep(tiered.SETTLE_S)
        assert state_of(shards[1]).partition_by_name(tiered.EVENTS).log.start_offset > 0
        async with any_client(shards, 0) as client:
            assert await run_command(client, "shard drain 1") == 1
            shown = capsys.readouterr()
            (removal,) = advised(shown.out)
            parser = CommandParser()
            cluster.add_arguments(parser)
            number = parser.parse_args(removal.split()[1:]).shard
            # Start the spare node.
            shards[1].unused.clear()
            await shards[1].restart_all()
            await asyncio.sleep(NOTICE_S)
            await at_shard(client, number).remove_member("s1n1")
            shards[1]["s1n1"].kill()
            await asyncio.sleep(NOTICE_S)
            await follow(client, shown.err)
            assert await findings(client) == []
            await client.produce("events", tiered.VALUE)
            assert await values_in(client, "events") == [tiered.VALUE] * 21

    stores = dict.fromkeys(("n1", "s1n1", "s1new"), FaultyStore())
    sharded(story, node_count=1, spares=("new",), replicated_log=tiered.SETTINGS, stores=stores)


@two_shards
async def test_jobs_leave_their_dead_letter_topic(shards):
    await create(shards, (1,))
    await create(shards, (1,), "jobs.dead", TAKES_DEAD)
    await put(shards[1], b"a")
    command = "topic move jobs --to 0"
    async with any_client(shards) as client:
        async with client.queue("jobs", group="night shift") as jobs:
            await (await anext(jobs)).reject("no")
        for remedy in "queue redrive", "topic configure":
            refusal = await refusal_of(client, command)
            assert remedy in refusal
            await follow(client, refusal)
        assert await run_command(client, command) == 0
        assert await drain(client, group="night shift") == [b"a"]


@two_shards
async def test_waiting_move_gains_a_topic_after_a_cancel(shards, *, capsys):
    await create(shards, (1,))
    await create(shards, (0, 1), "jobs.dead", TAKES_DEAD)
    await put(shards[1], b"a")
    command = "topic move jobs jobs.dead --to 0"
    async with any_client(shards) as client:
        async with client.queue("jobs", group="q") as jobs:
            job = await anext(jobs)
            await moving.start(shards, "jobs", to=0)
            await job.reject("no")
        await moving.reach(shards, MovePhase.WAITING)
        problem = moving.status(shards).problem
        assert "also move all of jobs.dead" in problem
        await run_command(client, f"{command} --dry-run")
        assert "leaves out partitions of 'jobs.dead'" in capsys.readouterr().out
        await run_command(client, advised(problem)[-1])
        assert await run_command(client, command) == 0
        assert (await client.redrive_queue("q")).sent_count == 1


@two_shards
async def test_open_transaction_is_aborted(shards, *, capsys):
    await begun(shards, 2)
    async with any_client(shards) as client:
        assert await run_command(client, "topic move t --to 0") == 1
        await follow(client, capsys.readouterr().err.splitlines()[-1])
        await moving.finish(shards)


@two_shards
async def test_stale_copy_is_discarded(shards):
    await write(shards, "t", b"a")
    saved = snapshot(shards[1])
    await moving.move(shards, "t", to=0)
    await recover(shards[1], saved)
    await replace(shards, 1)
    command = "topic move t --to 1 --allow-leaving-first-shard"
    async with any_client(shards, 0) as client:
        await follow(client, await refusal_of(client, command))
        assert await run_command(client, command) == 0
        assert await values_in(client) == [b"a"]


@two_shards
async def test_full_target_takes_fewer_topics(shards):
    await write(shards, "large", *[bytes(500_000)] * 6)
    await write(shards, "small", b"a")
    await moving.start(shards, "large", "small", to=0, rate_max=100_000)
    shards[0].leader().fill_disk(2 << 20)
    await asyncio.sleep(REPORT_S + 2)
    assert "cancel the move, and move fewer" in moving.status(shards).problem
    async with any_client(shards) as client:
        assert "--cancel" in await refusal_of(client, "topic move small --to 0")
        await run_command(client, "shard moves --cancel")
        assert await run_command(client, "topic move small --to 0") == 0


@two_shards
async def test_outrun_move_gets_a_higher_rate(shards):
    await write(shards, "t", *[bytes(20_000)] * 5)
    await moving.start(shards, "t", to=0, rate_max=5000)
    async with any_client(shards) as client, asyncio.timeout(120):
        while not moving.status(shards).is_stuck:
            await client.produce("t", bytes(20_000))
            await asyncio.sleep(2)
        await follow(client, moving.status(shards).problem)
        async with asyncio.timeout(5):
            await moving.finish(shards)


@two_shards
async def test_too_many_producers_move_in_parts(shards, *, monkeypatch, capsys):
    monkeypatch.setattr("distlog.state.moves.handover.has_room", lambda _, rows: len(rows) == 1)
    await write(shards, "t", b"a", partition_count=2)
    async with any_client(shards) as client:
        assert await run_command(client, "topic move t --to 0") == 1
        assert "cancel the move, and move fewer" in capsys.readouterr().err.splitlines()[-1]
        await run_command(client, "shard moves --cancel")
        assert await run_command(client, "topic move t --to 0 --partitions 0 --allow-split") == 0
        assert await run_command(client, "topic move t --to 0") == 0

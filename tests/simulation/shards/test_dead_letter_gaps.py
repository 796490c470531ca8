"""No shard adds a partition to a dead-letter topic that a user has created."""

import asyncio
import re

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.cli.admin import topic
from distlog.client.admin import routing_of
from distlog.client.transport.member_name import MemberName
from distlog.errors import DistlogError, InvalidRequest
from distlog.server.common import findings
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.commands import ConfigureQueue
from distlog.state.configs import REPLICATION_FACTOR, TAKES_DEAD_LETTERS, TRIMS_FINISHED
from distlog.state.queues.settings import COPIES_RECORDS, DEAD_LETTER_TOPIC
from tests.simulation.queues.share_workers import Worker, node_of
from tests.simulation.shards.queue_jobs import create, drain, put, state_of, stored
from tests.support.commands import parsed
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_machine import RESERVE_SIZE
from tests.support.simulated_shards import sharded

TAKES = ((TAKES_DEAD_LETTERS, "true"),)
NAMES_DEAD = {DEAD_LETTER_TOPIC: "jobs.dead"}
LACKS = "jobs.dead has no partition on shard 1"
# By then shard 0 knows the free space of each shard.
REPORT_S = 4
two_shards = run_by(sharded, 2, node_count=1)


async def reject_all(client, **options):
    async with asyncio.timeout(60):
        worker = client.queue("jobs", group="q", until_empty=True, **options)
        await worker.run(lambda job: job.reject("no"))


async def follow_remedy(client, text):
    (words,) = re.findall("`distlog topic (.*?)`", text)
    await topic.configure_topic(client, parsed(topic, None, *words.split()))


async def doctor_says(client, shards):
    node = routing_of(client).node(MemberName(shards[0].leader().address))
    listed = await node.queues.ListQueues(log_pb2.ListQueuesRequest(), timeout=10)
    return " ".join(f"{each.problem} {each.remedy}" for each in findings._queues(listed.queues))


def dead_shards(shards, name="jobs.dead"):
    return [each.shard for each in state_of(shards[0]).topic_by_name(name).partitions]


@two_shards
async def test_new_queue_is_refused_with_a_remedy_that_works(shards):
    first = await create(shards, (0, 1))
    await create(shards, (0,), "jobs.dead", TAKES)
    await put(shards[1], b"a")
    async with client_of(shards[0]) as client:
        with pytest.raises(InvalidRequest, match=LACKS) as refused:
            await reject_all(client)
        assert first.queue_admin.names() == []
        await follow_remedy(client, refused.value.problem)
        await reject_all(client)
    assert await stored(shards[1], "jobs.dead") == [b"a"]
    assert dead_shards(shards) == [0, 1]


@two_shards
async def test_remedy_works_for_a_nearly_full_shard(shards):
    await create(shards, (1,))
    await create(shards, (0,), "jobs.dead", TAKES)
    await put(shards[1], b"a")
    shards[1].leader().fill_disk(10 << 20)
    await asyncio.sleep(REPORT_S)
    async with client_of(shards[0]) as client:
        with pytest.raises(InvalidRequest, match=LACKS) as refused:
            await reject_all(client)
        await follow_remedy(client, refused.value.problem)
        assert dead_shards(shards) == [0, 1]
        await reject_all(client)
    assert await stored(shards[1], "jobs.dead") == [b"a"]


@two_shards
async def test_remedy_adds_nothing_while_shard_0_is_full(shards):
    await create(shards, (0,))
    await create(shards, (1,), "jobs.dead", TAKES)
    shards[0].leader().node.reserve.give_up(RESERVE_SIZE // 4)
    shards[0].leader().fill_disk(0)
    await asyncio.sleep(REPORT_S)
    async with client_of(shards[0]) as client:
        with pytest.raises(InvalidRequest, match="no partition on shard 0") as refused:
            await reject_all(client)
        with pytest.raises(DistlogError, match="no space left"):
            await follow_remedy(client, refused.value.problem)
    assert dead_shards(shards) == [1]


@two_shards
async def test_queue_gets_no_dead_letter_topic_with_a_gap(shards):
    first = await create(shards, (1,))
    await create(shards, (0,), "jobs.dead", TAKES)
    async with client_of(shards[0]) as client:
        await drain(client, dead_letters=None)
    with pytest.raises(InvalidRequest, match=LACKS):
        await first.queue_admin.configure("q", NAMES_DEAD)


@two_shards
async def test_share_group_gets_no_topic_with_a_gap(shards, *, caplog):
    first = await create(shards, (1,), "t")
    await create(shards, (0,), "jobs.dead", TAKES)
    await first.queue_admin.configure("s", NAMES_DEAD)
    joined = (await Worker(await node_of(shards[0], "n1")).join()).joined
    assert joined["error_code"] == Code.INVALID_REQUEST
    assert LACKS in joined["error_message"]
    assert "a partition on each shard of the jobs" in caplog.text
    assert first.queue_admin.topics("s") == []


@two_shards
async def test_jobs_gain_a_shard_only_after_their_dead_letters(shards):
    await create(shards, (0,))
    await create(shards, (0,), "jobs.dead", TAKES)
    async with client_of(shards[0]) as client:
        await drain(client)
        with pytest.raises(InvalidRequest, match=LACKS) as refused:
            await client.add_partitions("jobs", partition_count=2, shards=1, force=True)
        await follow_remedy(client, refused.value.problem)
        await client.add_partitions("jobs", partition_count=2, shards=1, allow_split=True)


@two_shards
async def test_letter_waits_if_its_topic_comes_back_with_a_gap(shards):
    await create(shards, (1,))
    async with client_of(shards[0]) as client:
        await drain(client)
        await client.delete_topic("jobs.dead")
        await create(shards, (0,), "jobs.dead", TAKES)
        assert f"{LACKS}, so a job that fails there stays" in await doctor_says(client, shards)
        await put(shards[1], b"a")
        rejecting = asyncio.create_task(reject_all(client))
        await asyncio.sleep(12)
        assert dead_shards(shards) == [0]
        said = await doctor_says(client, shards)
        assert "cannot write a dead letter" in said
        await follow_remedy(client, said)
        await rejecting
    assert await stored(shards[1], "jobs.dead") == [b"a"]


@two_shards
async def test_queue_of_an_older_release_still_adds_partitions(shards):
    first = await create(shards, (0,))
    await create(shards, (0,), "jobs.dead", TAKES)
    older = ConfigureQueue("q", (*NAMES_DEAD.items(), (COPIES_RECORDS, "true")))
    await first.writes.execute(lambda: older)
    async with client_of(shards[0]) as client:
        await drain(client)
        assert await doctor_says(client, shards) == ""
        await client.add_partitions("jobs", partition_count=2, shards=1, allow_split=True)
        assert f"queue q, the dead-letter topic {LACKS}" in await doctor_says(client, shards)
        assert "Terraform" in await doctor_says(client, shards)
        await put(shards[1], b"a")
        await reject_all(client)
    assert await stored(shards[1], "jobs.dead") == [b"a"]


@two_shards
async def test_topic_that_a_worker_has_created_grows(shards):
    await create(shards, (0,))
    async with client_of(shards[0]) as client:
        await drain(client)
        await client.add_partitions("jobs", partition_count=2, shards=1, allow_split=True)
        assert await doctor_says(client, shards) == ""
        await put(shards[1], b"a")
        await reject_all(client)
    assert dead_shards(shards) == [0, 1]


@two_shards
async def test_topic_of_celery_grows_unless_a_kafka_tool_has_created_it(shards):
    celerys = ((TRIMS_FINISHED, "false"), *TAKES)
    await create(shards, (1,))
    await create(shards, (0,), "app.dead.q", celerys)
    await create(shards, (0,), "app.dead.declared", ((REPLICATION_FACTOR, "1"), *celerys))
    await put(shards[1], b"a")
    async with client_of(shards[0]) as client:
        with pytest.raises(InvalidRequest, match="no partition on shard 1"):
            await reject_all(client, dead_letters="app.dead.declared")
        await reject_all(client, dead_letters="app.dead.q")
    assert dead_shards(shards, "app.dead.q") == [0, 1]

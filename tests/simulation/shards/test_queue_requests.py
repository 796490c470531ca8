"""Share groups, the job routes of HTTP and workers on plain stubs, on several shards."""

import asyncio

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.server.kafka.wire.error_codes import Code
from tests.compat.kafka_parity.share_scenarios import ACCEPT
from tests.simulation.consoles import basic
from tests.simulation.queues.share_workers import Worker, node_of
from tests.simulation.shards.python_clients import PlainStubs
from tests.simulation.shards.queue_jobs import Http, create, put, state_of
from tests.support.running import run_by
from tests.support.simulated_shards import sharded


@run_by(sharded, 2, node_count=1)
async def test_share_member_lives_with_its_session(shards):
    first = await create(shards, (1,), "t")
    await first.queue_admin.configure("s", {"share.auto.offset.reset": "earliest"})
    await put(shards[1], b"a", b"b", topic="t")
    further = await node_of(shards[1], "s1n1")
    there = await Worker(further).join()
    assert there.joined["error_code"] == Code.NOT_COORDINATOR
    assert await there.fetch() == {}, "only shard 0 adds a topic to a queue"
    here = await Worker(await node_of(shards[0], "n1")).join()
    assert await here.fetch() == {}
    assert here.codes() == [Code.NOT_LEADER_OR_FOLLOWER]
    assert here.partitions[0]["current_leader"]["leader_id"] == -1
    assert await there.fetch() == {0: 1, 1: 1}
    await there.fetch((0, 0, ACCEPT), share_session_epoch=-1)
    assert not further.log.queues.queue("s").members
    shards[0].kill_all()
    there.session.epoch = -1
    assert await there.fetch() == {1: 2}


@run_by(sharded, 2, node_count=1)
async def test_share_offsets_of_a_data_shard(shards):
    await create(shards, (1,), "t")
    await put(shards[1], b"a", b"b", b"c", topic="t")
    call = Worker(await node_of(shards[0], "n1")).c.call

    async def alter(offset):
        partitions = [{"partition_index": 0, "start_offset": offset}]
        topics = [{"topic_name": "t", "partitions": partitions}]
        answer = await call("AlterShareGroupOffsets", 0, group_id="s", topics=topics)
        return answer["responses"][0]["partitions"][0]["error_code"]

    async def describe():
        groups = [{"group_id": "s", "topics": None}]
        (group,) = (await call("DescribeShareGroupOffsets", 1, groups=groups))["groups"]
        partitions = [each for topic in group["topics"] for each in topic["partitions"]]
        return [(each["start_offset"], each["lag"]) for each in partitions]

    assert [await alter(4), await alter(1)] == [Code.OFFSET_OUT_OF_RANGE, 0]
    assert await describe() == [(1, 2)]
    await call("DeleteShareGroupOffsets", 0, group_id="s", topics=[{"topic_name": "t"}])
    assert await describe() == []
    assert state_of(shards[1]).queues.position_count == 0


@run_by(sharded, 2, node_count=1)
async def test_plain_worker_cannot_use_a_spread_topic(shards):
    async def work(group):
        stream = PlainStubs(shards[0].leader()).queues.Work()
        configs = {"share.auto.offset.reset": "earliest"}
        join = {"group": group, "member_id": "m", "topics": ["jobs"], "configs": configs}
        await stream.write(log_pb2.WorkRequest(join=join, job_count_max=2).SerializeToString())
        return stream

    async def next_jobs(stream):
        while not (response := await stream.read()).jobs:
            pass
        return response.jobs

    first = await create(shards, (0,))
    await put(shards[0], b"a")
    async with asyncio.timeout(10):
        running = await work("q")
        await next_jobs(running)
        await first.admin.add_partitions("jobs", 2, "1", allow_split=True)
        await running.write(log_pb2.WorkRequest(renews=True).SerializeToString())
        for stream in (running, await work("other")):
            with pytest.raises(grpc.aio.AioRpcError, match="knows-shards: 1"):
                await next_jobs(stream)
    assert first.queue_admin.names() == ["q"]


@run_by(sharded, 3, node_count=1)
async def test_http_takes_and_settles_on_all_shards(shards):
    http = await Http().start(shards, (0, 1, 2))
    waiting = asyncio.create_task(http.take(wait_ms=10_000))
    await asyncio.sleep(2.5)
    await put(shards[2], b"late")
    late = await asyncio.wait_for(waiting, 0.3)
    assert await http.console.ask("DELETE", "/v1/queues/q", basic("alice")) == 409
    assert await http.settle(late, "accept") == 204
    for each in shards:
        await put(each, *[b""] * 20)
    jobs = [job for _ in range(15) for job in await http.take()]
    assert {(job["partition"], job["delivery_count"]) for job in jobs} == {(0, 1), (1, 1), (2, 1)}
    assert await http.settle(jobs + late, "accept") == 409
    assert await http.settle(jobs, "accept") == 204
    shards[1].kill_all()
    jobs = [job for _ in range(10) for job in await http.take()]
    assert len(jobs) == 10


@run_by(sharded, 2, node_count=1)
async def test_rights_hold_for_topics_of_a_data_shard(shards):
    http = await Http().start(shards, (1,))
    await put(shards[1], b"a")
    status, _ = await http.post("take", "bob", topic="jobs")
    assert status == 403, "bob may not write dead letters"
    jobs = await http.take()
    assert await http.settle(jobs, "accept", "bob") == 409
    assert await http.settle(jobs, "reject") == 204
    status, answer = await http.post("redrive", "bob")
    assert status == 403
    assert "jobs" in str(answer)
    _, answer = await http.post("redrive")
    assert answer["sent_count"] == 1
    shards[1].kill_all()
    status, answer = await http.post("take", topic="jobs")
    assert status == 503
    assert "shard 1" in str(answer)

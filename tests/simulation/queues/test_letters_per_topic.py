"""Unless somebody names a dead-letter topic, each job goes to the TOPIC.dead of its own topic."""

import asyncio
import json
from random import Random

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.base.levels import LETTERS_PER_TOPIC_LEVEL
from distlog.client.consuming.job import WorkerSettings
from distlog.errors import InvalidRequest, StorageFull
from distlog.security.policy import Denial, Permission
from distlog.server.common import findings
from distlog.state.configs import TAKES_DEAD_LETTERS
from distlog.state.moves.queue_refusals import queue_refusals
from distlog.state.queues.copies import QUEUE_PREFIX
from distlog.state.queues.settings import DEAD_LETTER_TOPIC, LETTERS_PER_TOPIC
from tests.compat.kafka_parity.share_scenarios import REJECT
from tests.simulation.consoles import Console, basic
from tests.simulation.member_changes import upgrade
from tests.simulation.moves import moving
from tests.simulation.queues.jobs import EAGER, ONE
from tests.simulation.queues.share_workers import Worker, node_of
from tests.simulation.shards.python_clients import PlainStubs
from tests.simulation.shards.queue_jobs import Http, create, drain, put, state_of, stored
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_machine import RESERVE_SIZE
from tests.support.simulated_shards import sharded
from tests.support.stories import THREE, simulated, wait_for_leader
from tests.support.users import user_with

BOTH = ["t", "u"]
APART = {"t.dead": [b"t"], "u.dead": [b"u"]}


async def fill(client):
    """Give each topic one job, whose value is the topic's name."""
    for topic in BOTH:
        await client.create_topic(topic, exist_ok=True)
        await client.produce(topic, topic.encode())


async def reject_all(client, topics=BOTH, group="q", **options):
    worker = client.queue(topics, group=group, until_empty=True, **options)
    await worker.run(lambda job: job.reject())


async def letters(client):
    """Return the sorted values of each dead-letter topic."""
    found = {}
    for topic in await client.list_topics():
        if TAKES_DEAD_LETTERS in topic.configs:
            records = client.consume(topic.name, end="latest")
            found[topic.name] = sorted([each.value async for each in records])
    return found


async def doctors_remedies(client):
    queue = await client.describe_queue("q")
    summary = log_pb2.QueueSummary(
        name="q", topics=queue.topics, dead_letter_topics=queue.dead_letter_topics
    )
    return [each.remedy for each in findings._queue(summary)]


@pytest.mark.parametrize("workers", [[BOTH], [["t"], ["u"]]], ids=["one worker", "two workers"])
@run_by(simulated, ONE)
async def test_letters_of_python_workers_stay_apart_and_go_back(cluster, *, workers):
    async with client_of(cluster) as client:
        await fill(client)
        await asyncio.gather(*(reject_all(client, topics) for topics in workers))
        assert await letters(client) == APART
        assert await doctors_remedies(client) == []
        assert (await client.redrive_queue("q")).sent_count == 2
        assert await drain(client, BOTH) == [b"t", b"u"]


@pytest.mark.parametrize("name", ["shared", "t.dead"])
@run_by(simulated, ONE)
async def test_named_topic_takes_all_letters(cluster, *, name):
    async with client_of(cluster) as client:
        await fill(client)
        await drain(client, BOTH)
        await reject_all(client, dead_letters=name)
        await fill(client)
        await reject_all(client)
        assert await letters(client) == {"t.dead": [], "u.dead": [], name: [b"t", b"u"]}


@pytest.mark.parametrize("first", [["t"], BOTH], ids=["adds a topic", "adds none"])
@pytest.mark.parametrize("topics", [BOTH, ["u", "t"]], ids=["same order", "other order"])
@run_by(simulated, ONE)
async def test_worker_of_the_last_release_keeps_letters_apart(cluster, *, first, topics):
    async with client_of(cluster) as client:
        for topic in BOTH:
            await client.create_topic(topic)
        await reject_all(client, first)
        await fill(client)
        # Such a worker sends all settings, and marks none as a default.
        settings = WorkerSettings.of(
            topics, "q", {}, timeout_s=1, outage_timeout_s=1, is_embedded=False
        )
        await reject_all(client, topics, configs=settings.queue_configs())
        assert await letters(client) == APART


@run_by(simulated, ONE)
async def test_worker_cannot_send_its_letters_to_those_of_another_topic(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        await reject_all(client, "t")
        with pytest.raises(InvalidRequest, match=r"topic\.name=u\.dead"):
            await reject_all(client, "u", dead_letters="t.dead")


@run_by(simulated, ONE)
async def test_only_another_topic_in_the_settings_ends_the_default(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        await reject_all(client)
        await client.configure_queue("q", (await client.describe_queue("q")).configs)
        assert (await client.describe_queue("q")).dead_letter_topics == tuple(APART)
        await client.configure_queue("q", {DEAD_LETTER_TOPIC: "u.dead"})
        assert (await client.describe_queue("q")).dead_letter_topics == ("u.dead",)


@run_by(simulated, ONE)
async def test_each_topic_of_letters_is_guarded(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        await reject_all(client)
        with pytest.raises(InvalidRequest, match="cannot be compact"):
            await client.configure_topic("u.dead", configs={"cleanup.policy": "compact"})
        with pytest.raises(InvalidRequest, match="topic of the jobs"):
            await reject_all(client, "u.dead")
        await client.delete_topic("u.dead")
        await client.produce("u", b"later")
        await reject_all(client, "u")
        assert await letters(client) == {"t.dead": [b"t"], "u.dead": [b"later"]}


@run_by(simulated, ONE)
async def test_letters_of_a_plain_worker_stay_apart(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        stream = PlainStubs(cluster.leader()).queues.Work()
        configs = {"share.delivery.count.limit": "1", "share.record.lock.duration.ms": "1000"}
        join = {"group": "q", "member_id": "m", "topics": BOTH, "configs": configs}
        await stream.write(log_pb2.WorkRequest(join=join, job_count_max=2).SerializeToString())
        # Its locks expire.
        await asyncio.sleep(3)
        assert await letters(client) == APART


async def share_consumer_rejects(cluster, *rights):
    """Let a consumer of both topics reject a job of t, and return the consumer."""
    node = await node_of(cluster, "n1")
    await node.allow(("group:s", "*"), ("*", "consume"), *rights)
    worker = await Worker(node).join(subscribed_topic_names=BOTH)
    await put(cluster, b"t", topic="t")
    assert await worker.fetch() == {0: 1}
    await worker.fetch((0, 0, REJECT))
    await node.allow(("*", "*"))
    return worker


@run_by(simulated, ONE)
async def test_letters_of_a_share_group_stay_apart_also_for_a_mirror(cluster):
    async with client_of(cluster) as client:
        for topic in BOTH:
            await client.create_topic(topic)
        worker = await share_consumer_rejects(cluster, ("*", "*"))
        assert await letters(client) == {"t.dead": [b"t"], "u.dead": []}
        asked = [{"group_id": f"{QUEUE_PREFIX}s", "topics": None}]
        (group,) = (await worker.c.call("OffsetFetch", 8, groups=asked))["groups"]
        texts = [each["metadata"] for topic in group["topics"] for each in topic["partitions"]]
        assert json.loads(max(texts))[LETTERS_PER_TOPIC] == "true"
        await worker.node.listener.stop(0)


@run_by(simulated, ONE)
async def test_share_group_with_rights_on_one_topic_of_letters_loses_nothing(cluster):
    async with client_of(cluster) as client:
        for topic in BOTH:
            await client.create_topic(topic)
        worker = await share_consumer_rejects(cluster, ("t.dead", "*"))
        assert [each.state for each in (await client.list_jobs("s")).jobs] == ["failed"]
        await worker.join(subscribed_topic_names=BOTH)
        await reject_all(client, group="s")
        assert await letters(client) == {"t.dead": [b"t"], "u.dead": []}
        await worker.node.listener.stop(0)


@run_by(sharded, 2, node_count=1)
async def test_letters_of_http_workers_stay_apart_on_data_shards(shards):
    http = await Http().start(shards, (0,))
    first = await create(shards, (0,), "t")
    await create(shards, (1,), "u")
    await first.queue_admin.configure("q", {DEAD_LETTER_TOPIC: ""})
    for shard, topic in enumerate(BOTH):
        await put(shards[shard], topic.encode(), topic=topic)
        _, taken = await http.post("take", topic=topic, wait_ms=5000)
        assert await http.settle(taken["jobs"], "reject") == 204
        assert await stored(shards[shard], f"{topic}.dead") == [topic.encode()]
    _, queue = await http.get()
    assert queue["dead_letter_topics"] == list(APART)
    assert [each["topic"] for each in queue["letter_ranges"]] == list(APART)
    assert (await http.post("take", topic="u.dead"))[0] == 400


@run_by(sharded, 2, node_count=1, replicated_log=EAGER)
async def test_topic_moves_with_its_own_letters(shards):
    for topic in BOTH:
        await create(shards, (1,), topic)
    async with client_of(shards[0]) as client, asyncio.timeout(60):
        await drain(client, BOTH)
        state = state_of(shards[1])
        ids = {each.partition_id for each in state.topic_by_name("u.dead").own_partitions}
        assert "also move all of u" in queue_refusals(state, ids, 0)["u.dead"]
        await moving.move(shards, "u", "u.dead", to=0)
        await fill(client)
        await reject_all(client)
        assert await stored(shards[0], "u.dead") == [b"u"]
        assert await stored(shards[1], "t.dead") == [b"t"]


@run_by(sharded, 2, node_count=1)
async def test_users_topic_of_letters_needs_only_the_shards_of_its_own_jobs(shards):
    takes = [(TAKES_DEAD_LETTERS, "true")]
    for topic, shard in ("t", 0), ("u", 1):
        await create(shards, (shard,), topic)
        await create(shards, (0,), f"{topic}.dead", takes)
    async with client_of(shards[0]) as client:
        with pytest.raises(InvalidRequest, match=r"u\.dead has no partition on shard 1"):
            await reject_all(client)
        await client.delete_topic("u.dead")
        await fill(client)
        await reject_all(client)
        assert await letters(client) == APART


@pytest.mark.parametrize("deleted", [[], ["t"], ["t", "t.dead"]], ids=str)
@run_by(simulated, ONE)
async def test_old_queue_of_one_topic_keeps_later_letters_apart(cluster, *, deleted):
    async with client_of(cluster) as client:
        await fill(client)
        # This leaves the settings of a worker of the last release.
        await reject_all(client, "t", dead_letters="t.dead")
        await reject_all(client, "t")
        for topic in deleted:
            await client.delete_topic(topic)
        async with asyncio.timeout(60):
            await reject_all(client, "u")
        assert await letters(client) == {name: APART[name] for name in APART.keys() - deleted}


@run_by(simulated, ONE)
async def test_old_queue_of_one_topic_drains_on_a_full_disk(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        await reject_all(client, "t", dead_letters="t.dead")
        await fill(client)
        # Another program takes all free space, and the allowance for changes of queues.
        cluster.leader().node.reserve.give_up(RESERVE_SIZE * 3 // 4)
        cluster.leader().fill_disk(0)
        await asyncio.sleep(5)
        with pytest.raises(StorageFull):
            await client.configure_queue("other", {DEAD_LETTER_TOPIC: "t.dead"})
        done = []
        await client.queue("t", group="q", until_empty=True).run(lambda job: done.append(job.value))
        assert done == [b"t"]


def test_queue_of_the_last_release_mixes_until_the_doctors_remedy():
    async def story(cluster):
        await wait_for_leader(cluster)
        async with client_of(cluster) as client:
            for name in THREE:
                await fill(client)
                await reject_all(client)
                await upgrade(cluster, name)
            await cluster.wait_until(
                lambda: cluster.leader() and state_of(cluster).level >= LETTERS_PER_TOPIC_LEVEL,
                "the level has risen",
            )
            await fill(client)
            await reject_all(client)
            assert await letters(client) == {"t.dead": [b"t"] * 4 + [b"u"] * 4}
            (remedy,) = await doctors_remedies(client)
            assert f"distlog queue configure q {DEAD_LETTER_TOPIC}=`" in remedy

            await client.configure_queue("q", {DEAD_LETTER_TOPIC: ""})
            await client.produce("u", b"later")
            await reject_all(client, "u")
            assert (await letters(client))["u.dead"] == [b"later"]
            assert await doctors_remedies(client) == []
            assert (await client.redrive_queue("q")).sent_count == 9

    simulated(story, released=THREE)


@pytest.mark.seeds(20, sample=2)
def test_each_job_gets_one_letter_in_its_own_topic_through_crashes(seed):
    random = Random(seed)
    expected = {f"{topic}.dead": [f"{topic}{n}".encode() for n in range(10)] for topic in BOTH}

    async def work(client, topics):
        async def fail(job):
            await asyncio.sleep(random.random())
            job.reject()

        await client.queue(topics, group="q", until_empty=True).run(fail)

    async def story(cluster):
        await wait_for_leader(cluster)
        async with client_of(cluster, timeout_s=60) as client, asyncio.timeout(300):
            for topic in BOTH:
                await client.create_topic(topic)
                for value in expected[f"{topic}.dead"]:
                    await client.produce(topic, value)
            workers = asyncio.gather(*(work(client, each) for each in (["u"], BOTH)))
            for pause_s in 0.05, 6:
                await asyncio.sleep(pause_s * random.random())
                await wait_for_leader(cluster)
                leader = cluster.leader()
                leader.crash()
                await asyncio.sleep(1)
                await leader.start()
            await workers
            assert await letters(client) == expected

    simulated(story, seed=seed)


@run_by(simulated, ONE)
async def test_denial_of_a_topic_hides_its_letters_from_kafka_and_http(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        await reject_all(client, group="s")
        await client.create_topic("app.dead.u")
    log = cluster.leader().log
    node = await node_of(cluster, "n1")
    denials = [Denial("*", topic, "*") for topic in ("u", "app.queue.u")]
    await log.policy.change([Permission("*", "*", "*"), *denials], ())
    await log.users.set(user_with("alice", "a password"))
    console = Console(cluster, cluster.leader())
    conversation = Worker(node).c
    await conversation.reconnect()
    for topic, status, code in ("t.dead", 200, 0), ("u.dead", 403, 29), ("app.dead.u", 403, 29):
        read = await console.call("GET", f"/v1/topics/{topic}/records", basic("alice"))
        described = await conversation.call("Metadata", 9, topics=[{"name": topic}])
        assert (read[0], described["topics"][0]["error_code"]) == (status, code)
    _, queue = await console.call("GET", "/v1/queues/s", basic("alice"))
    assert [each["topic"] for each in queue["letter_ranges"]] == ["t.dead"]
    await node.listener.stop(0)

"""The defaults of a worker replace no setting of its queue, and let no dead letter expire."""

import asyncio

import msgspec
import pytest

from distlog.errors import InvalidRequest
from distlog.state.configs import TAKES_DEAD_LETTERS
from distlog.state.queues.settings import DEAD_LETTER_TOPIC, ISOLATION, START
from distlog.state.settings import TopicDefaults
from distlog.storage.retention import KEEP_ALL, Retention
from tests.simulation.celery.programs import SETTINGS, Program
from tests.simulation.queues.jobs import ONE
from tests.simulation.queues.share_workers import Worker, node_of
from tests.simulation.shards.queue_jobs import stored
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated, wait_for_leader

ATTEMPTS = "share.delivery.count.limit"
LOCK = "share.record.lock.duration.ms"
RESUMES = "distlog.resume.enable"
TAKES = {TAKES_DEAD_LETTERS: "true"}
OF_OPERATOR = {
    DEAD_LETTER_TOPIC: "private",
    ATTEMPTS: "12",
    LOCK: "7000",
    ISOLATION: "read_uncommitted",
    "share.partition.max.record.locks": "50",
}


async def reject_all(client, topic="t", **options):
    await client.queue(topic, group="q", until_empty=True, **options).run(lambda job: job.reject())


async def configs_of(client, name="q"):
    return (await client.describe_queue(name)).configs


@run_by(simulated, ONE)
async def test_worker_changes_only_what_its_program_names(cluster, *, caplog):
    async with client_of(cluster) as client:
        await client.create_topic("t")
        await client.create_topic("private", configs=TAKES)
        await client.configure_queue("q", OF_OPERATOR)
        await client.produce("t", b"job")
        worker = client.queue("t", group="q", until_empty=True)
        await worker.run(lambda job: job.retry(0))
        assert OF_OPERATOR.items() <= (await configs_of(client)).items()
        assert await stored(cluster, "private") == [b"job"]
        assert "t.dead" not in {each.name for each in await client.list_topics()}
        (error,) = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
        assert "attempt=12" in error

        await reject_all(client, attempts=10, configs={ISOLATION: "read_committed"})
        expected = OF_OPERATOR | {ATTEMPTS: "10", ISOLATION: "read_committed"}
        assert expected.items() <= (await configs_of(client)).items()


@run_by(simulated, ONE)
async def test_defaults_fill_the_missing_values(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t")
        await client.configure_queue("q", {LOCK: "7000"})
        await reject_all(client)
        expected = {LOCK: "7000", ATTEMPTS: "10", DEAD_LETTER_TOPIC: "t.dead", START: "earliest"}
        assert expected.items() <= (await configs_of(client)).items()


@run_by(simulated, ONE)
async def test_worker_makes_its_queue_resume(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t")
        # As an embedded log of 0.11.0 has left it.
        await client.configure_queue("q", {RESUMES: "false"})
        await reject_all(client)
        assert (await configs_of(client))[RESUMES] == "true"
        await reject_all(client, configs={RESUMES: "false"})
        assert (await configs_of(client))[RESUMES] == "false"


@run_by(simulated, ONE)
async def test_default_worker_never_discards(cluster):
    async with client_of(cluster) as client:
        for topic in "t", "u":
            await client.create_topic(topic)
        await reject_all(client, dead_letters=None)
        with pytest.raises(InvalidRequest, match="other settings"):
            await reject_all(client, "u")
        await client.produce("t", b"job")
        await reject_all(client)
        assert await stored(cluster, "t.dead") == [b"job"]


@run_by(simulated, ONE)
async def test_celery_changes_only_what_its_app_names(cluster):
    name = "app.queue.q"
    unset = msgspec.structs.replace(SETTINGS, attempts=None, lock_s=None)
    async with Program(cluster) as program:
        client = program.client
        await client.create_topic("private", configs=TAKES)
        await client.configure_queue(name, OF_OPERATOR | {RESUMES: "false"})
        worker = await program.worker("q", "new", prefetch_count=1, settings=unset)
        await worker.send("q", "urgent", priority=9)
        await worker.send("new", "urgent", priority=9)
        await asyncio.sleep(1)
        assert (OF_OPERATOR | {RESUMES: "true"}).items() <= (await configs_of(client, name)).items()
        new = await client.describe_queue("app.queue.new")
        assert (new.configs[ATTEMPTS], new.configs[LOCK]) == ("10", "30000")
        assert (len(new.topics), new.dead_letter_topics) == (2, ("app.dead.new",))

        named = msgspec.structs.replace(unset, attempts=4)
        await program.worker("q", prefetch_count=1, settings=named)
        assert (OF_OPERATOR | {ATTEMPTS: "4"}).items() <= (await configs_of(client, name)).items()


@run_by(simulated, ONE)
async def test_no_creator_gives_dead_letters_the_default_retention(cluster):
    log = await wait_for_leader(cluster)
    usual = Retention(1 << 30, 3_600_000)
    log.admin.topic_defaults = TopicDefaults(1, usual)
    async with client_of(cluster) as client:
        for topic in "t", "u":
            await client.create_topic(topic)
        await client.create_topic("own", configs=TAKES)
        await client.create_topic("brief", configs=TAKES, retention_age_ms=60_000)
        await reject_all(client, "u")
        await reject_all(client, "u", dead_letters="named")
    node = await node_of(cluster, "n1")
    await Worker(node).join()
    await node.listener.stop(0)
    expected = dict.fromkeys(["t.dead", "u.dead", "named", "own"], KEEP_ALL)
    expected |= {"t": usual, "brief": Retention(0, 60_000)}
    assert {name: log.reads.topic(name).retention for name in expected} == expected

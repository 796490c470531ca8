"""No record of an indexed topic leaves its key's partition, and a deleted key stays deleted."""

import asyncio
from dataclasses import replace

import pytest

from distlog.base.config_names import KEY_INDEX
from distlog.errors import InvalidRequest, UpgradeNeeded
from distlog.records.kafka.refusals import KeyMisplaced
from distlog.state.commands import AddPartitions, ProducerStamp
from distlog.state.configs import KEY_PARTITIONER, MIRROR_SOURCE, REMOTE_STORAGE, TAKES_DEAD_LETTERS
from distlog.state.settings import SettingsChange, TopicDefaults
from distlog.storage.retention import KEEP_ALL, Retention
from tests.simulation.keys.keyed import EAGER, INDEXED, kafka_write, key_in, values
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated, wait_for_leader

ONE = ("n1",)
FIRST = key_in(0, 2)
SECOND = key_in(1, 2)


@run_by(simulated, names=ONE)
async def test_indexed_topic_refuses_a_misplaced_key(cluster, *, caplog):
    async def in_transaction():
        async with client.transaction() as writes:
            writes.produce("t", b"v", key=FIRST, partition=0)
            writes.produce("t", b"v", key=SECOND, partition=0)

    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2, configs=INDEXED)
        for call in (
            client.produce("t", b"v", key=SECOND, partition=0),
            client.produce("t", bytes(100_000), key=SECOND, partition=0),
            client.produce("t", None, key=SECOND, partition=0, if_offset=5),
            in_transaction(),
        ):
            with pytest.raises(InvalidRequest, match="belongs to partition 1"):
                await call
        log = cluster.leader().log
        with pytest.raises(KeyMisplaced, match="partitioner=murmur2_random"):
            kafka_write(log, [FIRST] * 300 + [SECOND])
        assert "partitioner=murmur2_random" in caplog.text
        await kafka_write(log, [FIRST, None])
        await client.produce("t", b"no key", partition=1)
        await client.produce("t", b"v", key=SECOND, partition=1)
        assert [await values(client, key) for key in (FIRST, SECOND)] == [[b"kafka"], [b"v"]]


@run_by(simulated, names=ONE)
async def test_settings_that_could_misplace_keys_are_refused(cluster):
    async with client_of(cluster) as client:
        log = await wait_for_leader(cluster)
        await client.create_topic("t", cleanup_policy="compact", configs=INDEXED)
        await client.create_topic("one")
        await client.create_topic("two", partition_count=2)
        for call in (
            client.add_partitions("t", partition_count=2),
            client.add_partitions("t", partition_count=2, force=True),
            client.configure_topic("one", partition_count=2, configs=INDEXED),
            log.admin.by_leader(AddPartitions(log.reads.topic_id("t"), 2)),
        ):
            with pytest.raises(InvalidRequest, match="create a larger topic"):
                await call
        with pytest.raises(InvalidRequest, match="several partitions"):
            await client.configure_topic("two", configs=INDEXED)
        for name, value in (TAKES_DEAD_LETTERS, "true"), (MIRROR_SOURCE, "kafka/id"):
            with pytest.raises(InvalidRequest, match=KEY_INDEX):
                await client.create_topic("new", configs=INDEXED | {name: value})
        for name in TAKES_DEAD_LETTERS, REMOTE_STORAGE:
            with pytest.raises(InvalidRequest, match=f"does not go with {name}"):
                await log.admin.change_settings("t", SettingsChange(configs=((name, "true"),)))
        log.attached.state_machine.shards.tiered_ids.add(log.reads.topic_id("one"))
        with pytest.raises(InvalidRequest, match="object store"):
            await client.configure_topic("one", configs=INDEXED)
        log.attached.state_machine.shards.tiered_ids.clear()
        # Both pass the leader's check, so `apply` must refuse the second.
        outcomes = await asyncio.gather(
            log.admin.add_partitions("one", 2),
            log.admin.change_settings("one", SettingsChange(configs=tuple(INDEXED.items()))),
            return_exceptions=True,
        )
        assert [isinstance(each, InvalidRequest) for each in outcomes] == [False, True]


WITH_RETENTION = replace(EAGER, topic_defaults=TopicDefaults(retention=Retention(0, 60_000)))


@run_by(simulated, names=ONE, replicated_log=WITH_RETENTION)
async def test_indexed_topic_takes_no_default_retention(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("plain")
        await client.create_topic("t", configs=INDEXED)
        await client.create_topic("own", configs=INDEXED | {"retention.ms": 5000})
        configuration = cluster.leader().log.reads.configuration
        ages_ms = [configuration(each).retention.age_ms for each in ("plain", "t", "own")]
        assert ages_ms == [60_000, 0, 5000]
        await client.configure_topic("own", configs={"retention.ms": None})
        assert configuration("own").retention == KEEP_ALL


@run_by(simulated, released=("n1", "n2", "n3"))
async def test_rolling_upgrade(cluster):
    async def upgrade(machine):
        await machine.stop()
        machine.release = None
        await machine.start()
        await wait_for_leader(cluster)

    async with client_of(cluster) as client:
        await client.create_topic("old", partition_count=2, cleanup_policy="compact")
        for call in client.history("old", b"k"), client.produce("old", b"", key=b"k", if_offset=-1):
            with pytest.raises(UpgradeNeeded):
                await call
        for name in "n1", "n2":
            await upgrade(cluster[name])
        await client.transfer_leadership("n1")
        with pytest.raises(UpgradeNeeded):
            await client.create_topic("t", configs=INDEXED)
        await upgrade(cluster["n3"])
        await asyncio.sleep(3)
        await client.create_topic("t", configs=INDEXED)
        assert await client.produce("t", b"v", key=b"k", if_offset=-1) == 0
        # No running producer of an existing topic begins to fail.
        await client.produce("old", b"v", key=SECOND)
        await kafka_write(await wait_for_leader(cluster), [SECOND], topic="old")


@run_by(simulated, released=("n2", "n3"))
async def test_both_releases_apply_a_growth_alike(cluster):
    """Replicas that differ in a setting send different metadata, which stops all shards."""
    async with client_of(cluster) as client:
        await client.transfer_leadership("n1")
        await client.create_topic("t", partition_count=2, configs={KEY_PARTITIONER: "any"})
        await client.add_partitions("t", partition_count=4)
        await asyncio.sleep(1)
        new, old = (cluster[name].replica.state_machine.topic_by_name("t") for name in ("n1", "n2"))
        assert new.settings.configs.pairs == old.settings.configs.pairs


@pytest.mark.parametrize("end", ["operator", "growth", "no compaction"])
@run_by(simulated, names=ONE)
async def test_compacted_topic_refuses_only_the_mixture(cluster, *, end):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2, cleanup_policy="compact")
        log = cluster.leader().log
        stamp = ProducerStamp(7, 0, 0, is_kafka=True)
        await kafka_write(log, [FIRST])
        await client.produce("t", None, key=FIRST)
        await client.produce("t", b"its own partitioner", key=FIRST, partition=1)
        await kafka_write(log, [SECOND], stamp=stamp)
        await client.produce("t", b"v", key=SECOND)
        with pytest.raises(KeyMisplaced, match=f"{KEY_PARTITIONER}=any"):
            kafka_write(log, [SECOND], value=None)
        assert (await kafka_write(log, [SECOND], stamp=stamp)).duplicate
        await kafka_write(log, [SECOND], partition=1, value=None)
        await client.produce("t", None, key=SECOND, partition=0)
        assert KEY_PARTITIONER not in (await client.describe_topic("t")).configs
        if end == "operator":
            await client.configure_topic("t", configs={KEY_PARTITIONER: "any"})
        elif end == "growth":
            await client.add_partitions("t", partition_count=4, force=True)
        else:
            await client.configure_topic("t", cleanup_policy="delete")
        await client.produce("t", b"v", key=SECOND)
        await kafka_write(log, [SECOND])


@run_by(sharded, 3, node_count=1)
async def test_all_shards_learn_the_partitioner(shards):
    async with client_of(shards[0]) as client:
        await client.create_topic("t", partition_count=2, shards="1,2", cleanup_policy="compact")
        await client.produce("t", b"v", key=SECOND)
        await asyncio.sleep(0.5)
        owner = shards[0].leader().log.reads.placement("t")[0]
        with pytest.raises(KeyMisplaced):
            kafka_write(shards[owner].leader().log, [SECOND], value=None)


@run_by(simulated, names=ONE)
async def test_dead_letter_goes_back_to_its_keys_partition(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t")
        await client.produce("t", b"job", key=SECOND)
        async with client.queue("t", group="q") as worker:
            async for job in worker:
                await job.reject()
                break
        await client.delete_topic("t")
        await client.create_topic("t", partition_count=2, configs=INDEXED)
        async with client.queue("t", group="q"):
            await asyncio.sleep(1)
        await client.redrive_queue("q")
        assert await values(client, SECOND) == [b"job"]

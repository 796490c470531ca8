"""Back two shards up while clients work and leaders die, and restore them beside the old ones."""

import asyncio

import pytest

from distlog import Client
from tests.support.backup_load import BackupLoad, flaws_in
from tests.support.process_cluster import until
from tests.system.commands import run
from tests.system.shards.backups import back_up, restore, transact


@pytest.mark.full
def test_backup_under_load_restores(make_cluster, tmp_path):
    url = str(tmp_path / "backups")
    old = make_cluster()
    old.add_shard()
    new = make_cluster(["n1"])
    new.add_shard()
    kafka_addresses = old.serve_kafka()

    async def story():
        old.start()
        await old.all_ready()
        async with Client(old.addresses) as client:
            load = BackupLoad(client)
            await load.create_topics()
            async with load.running(transact(kafka_addresses, load.done["ledger"])):
                await load.advance(10)
                taken = [await back_up(old, url)]
                for shard in old.shards:
                    shard.kill(await shard.leader_of_any())
                    taken.append(await back_up(old, url))
                    await load.advance(10)
                acknowledged = load.acknowledged()
                taken.append(await back_up(old, url))
        print("pauses in ms:", [each["pause_ms"] for each in taken])
        assert (await run("backup", "prune", url, "--keep", "1")).status == 0
        await restore(new, url)
        async with Client(new.addresses) as client:
            assert await flaws_in(client, acknowledged) == set()
        assert (await back_up(new, url))["cluster_id"] != taken[0]["cluster_id"]

    asyncio.run(story())


def test_part_never_passes_for_the_whole(make_cluster, tmp_path):
    url = str(tmp_path / "backups")
    cluster = make_cluster(["n1"])
    cluster.add_shard()

    async def story():
        cluster.start()
        await cluster.all_ready()
        cluster.kill("n1")
        taken = await back_up(cluster, url, "--timeout", "1", status=1)
        assert (taken["absent_shards"], taken["is_complete"]) == ([0], False)

    asyncio.run(story())


def test_lost_history_of_each_shard_is_put_back(make_cluster, tmp_path):
    url = str(tmp_path / "backups")
    history = tmp_path / "history"
    history.mkdir()
    store = ("--object-store", str(history))
    quick = ("--retention-interval-s", "0.1", "--checkpoint-interval-s", "1")
    cluster = make_cluster(["n1"], *store, *quick)
    cluster.add_shard()

    async def story():
        cluster.start()
        await cluster.all_ready()
        async with Client(cluster.addresses) as client:
            configs = {"remote.storage.enable": "true", "segment.bytes": 65536}
            configs["local.retention.bytes"] = 0
            await client.create_topic("t", partition_count=2, shards="all", configs=configs)
            for partition in (0, 0, 1, 1):
                await client.produce(bytes(40_000), topic="t", partition=partition)

            async def is_archived():
                first_segments = tmp_path.glob(f"cluster-*/**/topics/*/{0:020d}.log")
                # Only the topic `default` keeps its first segment.
                return len(list(first_segments)) == 1

            await until(is_archived, "both shards archive")
        await back_up(cluster, url)
        objects = {path: path.read_bytes() for path in history.glob("*/0/*/*")}
        for path in objects:
            path.unlink()
        done = await run("backup", "restore-history", url, *store, "--server", cluster.addresses)
        assert b"put 2 segments back" in done.output, done
        assert {path: path.read_bytes() for path in objects} == objects

    asyncio.run(story())

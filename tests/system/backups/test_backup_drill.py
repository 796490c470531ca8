"""The drill: back up under load, destroy all nodes and their object store, and restore.

The restored cluster grows to three nodes, and everything is compared.
"""

import asyncio
import contextlib
import itertools
import json
import shutil
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

import distlog
from distlog.client import Client
from distlog.errors import NotAuthenticated
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.process_cluster import NODE_IDS, ProcessCluster, until
from tests.support.stores import new_store_url, store_at
from tests.system.commands import run
from tests.system.conftest import MakeCluster, MakeGrowing
from tests.system.member_changes import come_by, members

QUICK = (
    *("--retention-interval-s", "0.1", "--checkpoint-interval-s", "1"),
    *("--object-store-sweep-interval-s", "0.2", "--insecure-passwords"),
)
SMALL = {"segment.bytes": 65536}
TOPICS = {
    "load": SMALL,
    "trimmed": SMALL,
    "payments": {},
    "tiered": SMALL | {"remote.storage.enable": "true", "local.retention.bytes": 0},
    "compacted": SMALL | {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"},
}
PADDING = bytes(20_000)
Row = tuple[int, int, bytes | None, bytes | None, int]


async def rows_of(client: Client, topic: str, prefer: str = "") -> list[Row]:
    async with client.consume(topic, end="latest", prefer=prefer) as records:
        found = [(e.partition, e.offset, e.key, e.value, e.timestamp_ms) async for e in records]
    return sorted(found)


def transact(address: str) -> Producer:
    """Commit one transaction, abort one, and leave a third open."""
    identity = {"transactional.id": "billing", "transaction.timeout.ms": 600_000}
    producer = Producer({"bootstrap.servers": address, **identity})
    producer.init_transactions(TIMEOUT_S)
    for value, end in (
        (b"committed", producer.commit_transaction),
        (b"aborted", producer.abort_transaction),
        (b"open", producer.flush),
    ):
        producer.begin_transaction()
        producer.produce("payments", value)
        assert producer.flush(TIMEOUT_S) == 0
        end(TIMEOUT_S)
    return producer


async def fill(client: Client, cluster: ProcessCluster) -> None:
    for topic, configs in TOPICS.items():
        await client.create_topic(
            topic, configs=configs, partition_count=3 if topic == "load" else 1
        )
    for number in range(14):
        for topic in ("trimmed", "tiered", "compacted"):
            await client.produce(b"%d" % number + PADDING, topic=topic, key=b"%d" % (number % 2))
    await client.trim_topic("trimmed", start_offset=4)
    await client.trim_topic("tiered", start_offset=1)
    await client.reset_group("readers", 9, topic="trimmed")
    await client.set_user("alice", "a password")
    await client.set_quota(subject="alice", request_percentage=12.5)
    tiered = f"groups/0/topics/{(await client.describe_topic('tiered')).topic_id:020d}/*.log"

    async def is_settled() -> bool:
        is_moved = all(len(list(node.data_dir.glob(tiered))) == 1 for node in cluster)
        return is_moved and len(await rows_of(client, "compacted")) < 14

    await until(is_settled, "the nodes archive and compact")


async def write_for_ever(client: Client, acknowledged: list[bytes]) -> None:
    for number in itertools.count():
        value = b"%d " % number + bytes(2000)
        await client.produce(value, topic="load", partition=number % 3)
        acknowledged.append(value)


async def back_up_under_load(client: Client, server: str, url: str) -> list[bytes]:
    """Return the values that were acknowledged before the backup."""
    acknowledged: list[bytes] = []

    async def has_written() -> bool:
        return len(acknowledged) > 120

    writing = asyncio.create_task(write_for_ever(client, acknowledged))
    try:
        await until(has_written, "the load runs")
        before = list(acknowledged)
        done = await run("backup", url, "--server", server)
        assert not writing.done()
    finally:
        writing.cancel()
    assert (done.status, done.errors) == (0, ""), done
    return before


async def check_records(
    cluster: ProcessCluster, old: dict[str, list[Row]], before: list[bytes]
) -> None:
    async with Client(cluster.addresses) as client:
        load = await rows_of(client, "load")
        # The load wrote one record at a time, so one instant is one prefix of all partitions
        # together.
        in_order = sorted(old["load"], key=lambda row: int(row[3].split()[0]))
        assert load == sorted(in_order[: len(load)])
        assert len(load) >= len(before)
        for node in cluster:
            found = {topic: await rows_of(client, topic, node.address) for topic in TOPICS}
            # Either cluster may have run one more pass of compaction.
            # Records 12 and 13 are the last of their keys.
            compacted = found["compacted"]
            assert len(compacted) < 14
            assert compacted[-2:] == old["compacted"][-2:]
            assert all(row[3] == b"%d" % row[1] + PADDING for row in compacted)
            assert found == old | {"load": load, "compacted": compacted}, node.node_id


async def check_state(cluster: ProcessCluster) -> None:
    async with Client(
        cluster.addresses, user="alice", password="a password", insecure_passwords=True
    ) as client:
        async with client.consume("trimmed", group="readers") as records:
            assert (await anext(aiter(records))).offset == 9
        assert [each.request_percentage for each in await client.list_quotas()] == [12.5]
        assert (await client.describe_transaction("billing")).state == "aborted"
        await client.produce(b"later", topic="payments")
        assert [row[3] for row in await rows_of(client, "payments")] == [b"committed", b"later"]
    async with Client(
        cluster.addresses, user="alice", password="wrong", insecure_passwords=True
    ) as client:
        with pytest.raises(NotAuthenticated):
            await client.list_users()


def test_drill(
    make_cluster: MakeCluster, make_growing: MakeGrowing, store_url: str, tmp_path: Path
) -> None:
    # The backups share a URL with the old cluster's history.
    old = make_cluster(NODE_IDS, "--object-store", store_url, *QUICK)
    history_url = new_store_url(tmp_path / "history")
    new = make_growing(NODE_IDS, "--object-store", history_url, *QUICK)
    kafka_address = old.serve_kafka()
    store = store_at(store_url)

    async def has_only_backups() -> bool:
        return all(key.startswith("backups/") for key, _ in store.list("") if "/0/" in key)

    async def story() -> None:
        old.start()
        follower = old[(await old.followers())[0]]
        async with Client(old.addresses) as client:
            await fill(client, old)
            producer = await asyncio.to_thread(transact, kafka_address)
            before = await back_up_under_load(client, follower.address, store_url)
            rows = {topic: await rows_of(client, topic) for topic in TOPICS}
            del producer
            await client.delete_topic("tiered")
            await until(has_only_backups, "the cluster deletes the history")
        term = (await old.status("n1")).term
        old.kill()
        for node in old:
            shutil.rmtree(node.data_dir)

        directory = str(new["n1"].data_dir)
        flags = ("--node-id", "n1", "--data-dir", directory, "--object-store", history_url)
        restored = await run("restore", store_url, *flags, "--json")
        assert restored.status == 0, restored
        assert json.loads(restored.output)["aborted_count"] == 1
        assert (await run("verify", directory)).status == 0
        # The new cluster needs nothing of the backup.
        for key, _ in list(store.list("")):
            store.delete(key)
        assert len(list(store_at(history_url).list(""))) == 4
        new.start()

        async def has_grown() -> bool:
            return await members(new, voters=True) == list(NODE_IDS)

        await until(has_grown, "three voters", describe=new.describe)
        assert (await new.status("n3")).term > term + 1000
        await check_records(new, rows, before)
        await check_state(new)

    asyncio.run(story())


def test_salvaged_cluster_serves_clients_and_notices_old_nodes(
    make_cluster: MakeCluster, store_url: str, tmp_path: Path
) -> None:
    old = make_cluster(["n1"], "--object-store", store_url, *QUICK)
    history_url = new_store_url(tmp_path / "history")
    new = make_cluster(["n1"], "--object-store", history_url, *QUICK)
    come_by(new, "n1", "--join", old.addresses)
    kafka_address = new.serve_kafka()
    store = store_at(store_url)
    node = new["n1"]

    async def is_moved() -> bool:
        return len(list(old["n1"].data_dir.rglob("0*.log"))) == 2

    async def has_warned() -> bool:
        return "--join lists a node of another cluster" in node.says()

    async def story() -> None:
        old.start()
        async with Client(old.addresses) as client:
            await client.create_topic("tiered", configs=TOPICS["tiered"])
            for number in range(14):
                await client.produce(b"%d" % number + PADDING, topic="tiered")
            await until(is_moved, "the node archives")
            rows = await rows_of(client, "tiered")
        assert (await run("backup", store_url, "--server", old.addresses)).status == 0
        _, missing, damaged, _, active = sorted(
            each for each in store.list("backups/") if "/0/" in each.key
        )
        store.delete(missing.key)
        for key, size in (damaged, active):
            store.put(key, [store.get(key, 0, size - 1), b"!"])
        flags = "--node-id", "n1", "--data-dir", str(node.data_dir), "--object-store", history_url
        restored = await run("restore", store_url, *flags, "--skip-damaged", "--json")
        assert json.loads(restored.output)["losses"][0]["lost"] == [[3, 5], [8, 8], [13, 13]]
        saved = [row for row in rows if row[1] not in (3, 4, 5, 8, 13)]
        new.start()
        async with Client(node.address) as client:
            assert await rows_of(client, "tiered") == saved
        assert await asyncio.to_thread(kafka_offsets, kafka_address, "tiered") == [
            row[1] for row in saved
        ]
        await until(has_warned, "the node warns of the old cluster")

    asyncio.run(story())


def test_backup_of_a_damaged_node_saves_the_rest(make_cluster, store_url, tmp_path):
    cluster = make_cluster(["n1"])
    node = cluster["n1"]
    values = [b"%d" % number + b"x" * 20_000 for number in range(14)]

    async def story():
        cluster.start()
        async with Client(node.address) as client:
            await client.create_topic("events", configs=SMALL)
            for value in values:
                await client.produce(value, topic="events")
        await cluster.terminate()
        (short,) = node.data_dir.rglob(f"{3:020d}.log")
        short.write_bytes(short.read_bytes()[:30_000])
        cluster.start()
        await cluster.leader()
        taken = await run("backup", store_url, "--server", node.address)
        assert taken.status == 1
        assert b"MISSING: topic events, partition 0, offsets 4 to 5" in taken.output
        assert "is incomplete" in taken.errors
        flags = "--data-dir", str(tmp_path / "restored"), "--skip-damaged"
        assert (await run("restore", store_url, *flags)).status == 0
        async with Client(node.address) as client:
            await client.trim_topic("events", start_offset=6)
        assert (await run("backup", store_url, "--server", node.address)).status == 0

    asyncio.run(story())
    with distlog.open(tmp_path / "restored") as client:
        assert [each.value for each in client.consume("events", end="latest")] == (
            values[:4] + values[6:]
        )


def kafka_offsets(address: str, topic: str) -> list[int]:
    """Return the offsets that librdkafka reads before it reports the end of partition 0."""
    settings = {"bootstrap.servers": address, "group.id": "unused", "enable.partition.eof": True}
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        offsets = []
        while not (message := consumer.poll(TIMEOUT_S)).error():
            offsets.append(message.offset())
        assert message.error().code() == KafkaError._PARTITION_EOF
        return offsets

"""Real nodes move a topic to the object store, and both protocols read it from there."""

import asyncio
import shutil
import socket
import threading
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from distlog.client import Client
from tests.support.console import Api
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.process_cluster import NODE_IDS, free_ports, random_host, until
from tests.support.prometheus import get
from tests.support.s3_double import S3Double, refusal
from tests.support.stores import KEYS, new_store_url, s3_url, store_at
from tests.system.commands import run, running
from tests.system.conftest import MakeCluster
from tests.system.manual.runbooks import books, filled

CONFIGS = {"remote.storage.enable": "true", "local.retention.bytes": 0, "segment.bytes": 65536}
VALUES = [b"%d " % number + bytes(20_000) for number in range(30)]
QUICK = (
    "--retention-interval-s",
    "0.1",
    "--object-store-sweep-interval-s",
    "0.2",
    "--checkpoint-interval-s",
    "1",
)


def kafka_read(address: str) -> list[bytes]:
    consumer = Consumer({"bootstrap.servers": address, "group.id": "g", "check.crcs": True})
    (first,) = consumer.offsets_for_times([TopicPartition("events", 0, 1)], TIMEOUT_S)
    consumer.assign([first])
    messages = consumer.consume(len(VALUES), TIMEOUT_S)
    consumer.close()
    return [each.value() for each in messages]


async def read(client: Client) -> list[bytes]:
    async with client.consume("events", end="latest") as records:
        return [each.value async for each in records]


async def archived(client: Client, topic: str) -> None:
    await client.create_topic(topic, configs=CONFIGS)
    for value in VALUES:
        await client.produce(value, topic=topic)


async def test_history_outlives_the_local_files_and_the_cluster(
    make_cluster: MakeCluster, store_url: str
) -> None:
    cluster = make_cluster(NODE_IDS, "--object-store", store_url, *QUICK)
    store = store_at(store_url)
    cluster.serve_console()
    address = cluster.serve_kafka()
    survivor = cluster[NODE_IDS[0]]

    async def is_moved() -> bool:
        # Each node keeps the active segments of the two topics.
        return all(
            len(list(node.data_dir.glob("groups/0/topics/*/*.log"))) == 2 for node in cluster
        )

    def segments() -> set[str]:
        return {key for key, _ in store.list("") if "/0/" in key}

    async def has_objects(count: int) -> bool:
        return len(segments()) == count

    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses) as client:
        await archived(client, "events")
        await until(is_moved, "the nodes drop their copies")
        assert await read(client) == VALUES
    assert await asyncio.to_thread(kafka_read, address) == VALUES
    page = Api(survivor.console_url).get("topics/events/records", time_ms=1, limit=5)
    assert [each["value"]["size"] for each in page["records"]] == list(map(len, VALUES[:5]))
    assert (page["from_offset"], page["start_offset"]) == ("0", "0")
    cluster.kill()
    old = segments()
    assert len(old) == 9
    directory = str(survivor.data_dir)
    verified = await run("verify", directory)
    assert b"the object store (not read) has offsets 0 to 26" in verified.output
    forced = await run("recover", "--force-new-cluster", "--data-dir", directory, "--yes")
    assert (verified.status, forced.status) == (0, 0), forced
    peers_at = survivor.arguments.index("--peers")
    del survivor.arguments[peers_at : peers_at + 2]
    survivor.start()
    async with Client(survivor.address) as client:
        assert await read(client) == VALUES
        await archived(client, "later")
        await until(lambda: has_objects(18), "the new cluster archives")
        await client.delete_topic("events")
        await client.delete_topic("later")
        await until(lambda: has_objects(9), "it deletes its own objects")
    assert segments() == old


async def test_booted_copy_and_its_original_report_each_other(make_cluster, store_url):
    original, copy = (make_cluster(["n1"], "--object-store", store_url, *QUICK) for _ in range(2))
    original.start()
    async with Client(original.addresses) as client:
        await archived(client, "events")
    await original["n1"].terminate()
    shutil.copytree(original["n1"].data_dir, copy["n1"].data_dir)
    for cluster in (original, copy):
        cluster["n1"].arguments += ["--http-listen", cluster["n1"].http_address]
        cluster.start()
        await cluster.leader()
    async with Client(copy.addresses) as client:
        await client.delete_topic("events")
    for node, other in ((original["n1"], copy["n1"]), (copy["n1"], original["n1"])):

        async def is_reported(node=node):
            _, page = await get(node.http_address, "/metrics")
            return "\ndistlog_archive_cluster_copies 1" in page

        await until(is_reported, "the leader notices the other cluster")
        assert other.address in node.says()
        doctor = await run("doctor", "--server", node.address)
        assert doctor.status == 4
        # A node that first reads the other's report of the fork names both leaders.
        _, _, leaders = " ".join(doctor.output.decode().split()).partition("there name ")
        assert f"n1 at {other.address}" in leaders
    async with Client(original.addresses) as client:
        assert await read(client) == VALUES


async def test_reset_says_that_it_waits_for_the_store(make_cluster):
    hangs = threading.Event()
    answers = threading.Event()

    def hang(request):
        if hangs.is_set() and "/0/" in request.key:
            answers.wait(TIMEOUT_S)

    with S3Double(hang) as server:
        cluster = make_cluster(["n1"], "--object-store", server.url, *QUICK)
        node = cluster["n1"]
        node.variables = dict(KEYS)
        cluster.start()

        async def is_moved():
            return len(list(node.data_dir.glob("groups/0/topics/*/*.log"))) == 2

        async with Client(cluster.addresses) as client:
            await archived(client, "events")
        await until(is_moved, "the node drops its copies")
        hangs.set()
        flags = ("--topic", "events", "--to", "2020-01-01T00:00:00Z", "--server", node.address)
        async with running("group", "reset", "replay", *flags) as command:
            await command.wait_for_remark("waiting for the search by time")
            answers.set()
            done = await command.finish()
    assert done.status == 0


def test_runbook_saves_lost_history(make_cluster, store_url, tmp_path):
    host = random_host()
    (port,) = free_ports(host, 1)
    monitoring = f"{host}:{port}"
    cluster = make_cluster(["n1"], "--object-store", store_url, "--http-listen", monitoring, *QUICK)
    node = cluster["n1"]
    store = store_at(store_url)
    places = {"BACKUP_URL": new_store_url(tmp_path / "backups"), "STORE_URL": store_url}
    variables = {"DISTLOG_SERVER": node.address, **KEYS}

    async def follow(command, status):
        finished = await run(*filled(command, places), variables=variables)
        assert finished.status == status, finished
        return " ".join(finished.output.decode().split())

    async def is_moved():
        return len(list(node.data_dir.glob("groups/0/topics/*/*.log"))) == 2

    async def is_reported(count):
        _, page = await get(monitoring, "/metrics")
        return f"\ndistlog_archive_missing_segments {count}" in page

    async def story():
        cluster.start()
        async with Client(cluster.addresses) as client:
            await archived(client, "events")
            await until(is_moved, "the node drops its copies")
            await follow("distlog backup BACKUP_URL", 0)
            first, second, third, *_ = sorted(key for key, _ in store.list("") if "/0/" in key)
            # The backup has lost the first segment, too.
            store_at(places["BACKUP_URL"]).delete(f"backups/{first}")
            store.delete(first)
            store.delete(second)
            store.put(third, [b"short"])
            await until(lambda: is_reported(3), "the leader notices")
            assert "history is lost in the object store" in node.says()
            doctor, put_back = books()["History is lost", 0]
            assert "offsets 0 to 2 of topic events" in await follow(doctor, 4)
            said = await follow(put_back, 1)
            assert "restored: topic events, partition 0, offsets 6 to 8" in said
            assert (
                f"MISSING: topic events, partition 0, offsets 0 to 2, in the object {first}" in said
            )
            async with client.consume("events", start=3, end="latest") as records:
                assert [each.value async for each in records] == VALUES[3:]
            await until(lambda: is_reported(1), "the leader finds two of them")
            (trim,) = books()["History is lost", 1]
            places.update(TOPIC="events", NUMBER="0", OFFSET="3")
            await follow(trim, 0)
            await until(lambda: is_reported(0), "the finding ends")
            assert "put 0 segments back" in await follow(put_back, 0)

    asyncio.run(story())


@pytest.mark.parametrize(
    ("status", "code", "cause"),
    [
        (403, "InvalidAccessKeyId", "check AWS_ACCESS_KEY_ID (403 InvalidAccessKeyId)"),
        (404, "NoSuchBucket", "the bucket tests does not exist"),
    ],
)
def test_doctor_and_log_name_the_cause_and_no_credentials(
    make_cluster: MakeCluster, status: int, code: str, cause: str
) -> None:
    async def is_logged() -> bool:
        return cause in node.says()

    async def story() -> None:
        cluster.start()
        async with Client(node.address) as client:
            await archived(client, "events")
            await until(is_logged, "the node reports the failure")
            assert await read(client) == VALUES
            reported = str(await client.node_status(node.address))
        doctor = await run("doctor", "--server", node.address)
        assert doctor.status != 0
        assert cause in " ".join(doctor.output.decode().split())
        printed = node.says() + doctor.output.decode() + reported
        assert not any(value in printed for value in KEYS.values())

    with S3Double(lambda _: refusal(status, code)) as server:
        flags = "--object-store", server.url, "--log-level", "debug"
        cluster = make_cluster(["n1"], *flags, *QUICK)
        node = cluster["n1"]
        node.variables |= KEYS
        asyncio.run(story())


def test_node_writes_and_stops_while_its_store_hangs(make_cluster: MakeCluster) -> None:
    async def story() -> None:
        cluster.start()
        async with Client(cluster.addresses) as client:
            await archived(client, "events")
            upload, _ = await asyncio.to_thread(server.accept)
            with upload:
                assert await client.produce(b"meanwhile", topic="events") == len(VALUES)
                await cluster.terminate()

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        url = s3_url(f"http://127.0.0.1:{server.getsockname()[1]}")
        cluster = make_cluster(["n1"], "--object-store", url, *QUICK)
        cluster["n1"].variables |= KEYS
        asyncio.run(story())


def test_credentials_in_the_url_are_refused_and_not_printed(tmp_path: Path) -> None:
    key, secret = KEYS.values()
    url = s3_url("http://127.0.0.1:1").replace("//", f"//{key}:{secret}@", 1)
    flags = "--data-dir", str(tmp_path), "--log-level", "debug", "--object-store", url
    refused = asyncio.run(run("serve", *flags, variables=KEYS))
    assert refused.status != 0
    assert "credentials belong in AWS_ACCESS_KEY_ID" in refused.errors
    assert secret not in refused.errors + refused.output.decode()

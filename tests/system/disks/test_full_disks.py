"""Real full disks: small file systems that another file or the records themselves fill.

No acknowledged record is lost, reads continue, and `cluster status` names the full node.
When space returns, writes resume without a restart.
"""

import asyncio
import json
import shutil
import time
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from random import Random
from typing import Any
from urllib.request import urlopen

import pytest
from confluent_kafka import Consumer, TopicPartition

from distlog.client.client import Client
from distlog.cluster.replica.checkpoints import RELIEF_INTERVAL_S
from distlog.errors import NoLeader, OutcomeUnknown, StorageFull
from tests.support.process_cluster import NODE_IDS, ProcessCluster, until
from tests.system.commands import run
from tests.system.conftest import MakeCluster
from tests.system.file_systems import MIB, FileSystem, FileSystems
from tests.system.load import Load
from tests.system.member_changes import come_by
from tests.system.settled import check_files, check_over_grpc

# The smallest reserve that the default record size allows, a checkpoint twice a second, and a
# journal that is compacted.
SETTINGS = (
    *("--disk-reserve-size", "40MiB"),
    *("--checkpoint-interval-s", "0.5"),
    *("--checkpoint-journal-size", "1MiB", "--journal-size-max", "16MiB"),
)
DISK_SIZE = 128 * MIB
STEP = 300
# The largest size that suits one call, so that the disk fills sooner.
RECORD_SIZE = 200_000
CALL_TIMEOUT_S = 2.0
COMMIT_METADATA = "m" * 1000
COMMIT_STALL_S = 30.0


def cluster_on(
    disks: FileSystems, make_cluster: MakeCluster
) -> tuple[ProcessCluster, dict[str, FileSystem]]:
    """Create a cluster in which each node has its own small disk."""
    cluster = make_cluster(NODE_IDS, *SETTINGS)
    found = {}
    for node in cluster:
        disk = found[node.node_id] = disks.tmpfs(DISK_SIZE)
        node.place(disk.place / "data")
    return cluster, found


async def full_nodes(cluster: ProcessCluster) -> set[str]:
    """Return the nodes that `distlog cluster status` shows as full."""
    shown = await run("cluster", "status", "--json", "--server", cluster.addresses)
    return {node["node_id"] for node in json.loads(shown.output)["nodes"] if node["storage_full"]}


async def until_full(cluster: ProcessCluster, wanted: Collection[str]) -> None:
    """Wait until exactly these nodes report that they are full."""

    async def said() -> bool:
        statuses = await cluster.statuses(NODE_IDS)
        full = {name for name, status in statuses.items() if status and status.storage_full}
        return full == set(wanted)

    await until(said, f"full: {sorted(wanted)}", describe=cluster.describe)
    assert await full_nodes(cluster) == set(wanted)


async def keep_filling(cluster: ProcessCluster, found: dict[str, FileSystem]) -> None:
    """Fill these disks again until their nodes are full.

    A checkpoint may free some space after a fill.  Once the followers are full, the leader takes no
    more records, so only a command that frees space makes it write.
    """
    async with client_of(cluster) as client:

        async def are_full() -> bool:
            for disk in found.values():
                disk.fill()
            with suppress(StorageFull, NoLeader, OutcomeUnknown):
                await client.trim_topic(start_offset=0)
            statuses = await cluster.statuses(found)
            return all(status and status.storage_full for status in statuses.values())

        await until(are_full, f"full: {sorted(found)}", describe=cluster.describe)


def scrape(address: str) -> dict[str, float]:
    with urlopen(f"http://{address}/metrics", timeout=30) as response:
        lines = response.read().decode().splitlines()
    samples = (line.rpartition(" ") for line in lines if line.startswith("distlog_"))
    return {name: float(value) for name, _, value in samples}


def console_nodes(url: str) -> Any:
    with urlopen(f"{url}/v1/cluster", timeout=30) as response:
        return json.load(response)["nodes"]


async def check_equal(cluster: ProcessCluster) -> None:
    """Stop the nodes.  Fail unless `distlog verify` finds no faults and the same bytes on all."""
    first, *others = [str(node.data_dir) for node in cluster]
    for other in others:
        compared = await run("verify", "--compare", first, other)
        assert compared.status == 0, compared


@pytest.mark.sampled
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_full_node_skips_writes_until_space_returns(
    disks: FileSystems, make_cluster: MakeCluster, figure: Callable[[str], None], role: str
) -> None:
    cluster, found = cluster_on(disks, make_cluster)
    cluster.start()
    async with Load(cluster, producer_count=3, tail_count=3, seed=6) as load:
        await load.allow(STEP)
        await load.acknowledged(STEP // 2)
        leader = await cluster.leader()
        victim = leader if role == "leader" else (await cluster.followers())[0]
        found[victim].fill()
        begun = time.monotonic()
        # Acknowledged records may be on the other two nodes only.
        await load.allow(2 * STEP)
        await keep_filling(cluster, {victim: found[victim]})
        await until_full(cluster, [victim])
        noticed = time.monotonic() - begun
        # Now, because the node refuses reads once it has lagged for a while.
        before = await cluster.high_watermark(victim)
        assert before is not None
        assert len(await cluster.read_log(victim, before)) == before
        await load.acknowledged(3 * STEP)
        if role == "leader":
            assert await cluster.leader() != victim
        found[victim].empty()
        begun = time.monotonic()
        await until_full(cluster, [])
        await load.allow(STEP)
        await load.finish()
        history = load.history
    figure(
        f"full disk of the {role}: seen after {noticed:.1f} s, with space again all has caught "
        f"up after {time.monotonic() - begun:.1f} s"
    )
    assert history.acknowledged_count == history.sent_count == 4 * STEP
    await check_over_grpc(cluster, history, history.sent_count)
    await check_files(cluster, history)
    await check_equal(cluster)


@pytest.mark.parametrize("which", ["journal", "data"])
def test_either_full_disk_stops_writes_until_space_returns(
    disks: FileSystems, make_cluster: MakeCluster, which: str
) -> None:
    cluster = make_cluster(("n1",), *SETTINGS)
    node = cluster["n1"]
    found = {name: disks.tmpfs(DISK_SIZE) for name in ("data", "journal")}
    node.place(found["data"].place / "n1")
    node.arguments += ["--journal-dir", str(found["journal"].place / "n1")]
    node.arguments += ["--http-listen", node.http_address]
    cluster.serve_console()
    records: list[bytes] = []

    async def write(client: Client) -> bool:
        record = Random(len(records)).randbytes(RECORD_SIZE)
        try:
            assert await client.produce(record) == len(records)
        except StorageFull as error:
            # A write may succeed too, so pytest.raises does not fit.
            assert error.path.startswith(str(found[which].place))  # noqa: PT017
            return False
        records.append(record)
        return True

    async def scenario() -> None:
        cluster.start()
        await cluster.leader()
        async with Client(node.address, timeout_s=CALL_TIMEOUT_S) as client:
            assert await write(client)
            found[which].fill()
            while await write(client):
                assert len(records) < DISK_SIZE // RECORD_SIZE
                found[which].fill()
        doctor = await run("doctor", "--json", "--server", node.address)
        errors = [
            each["problem"]
            for each in json.loads(doctor.output)["findings"]
            if each["severity"] == "error"
        ]
        assert ["journal's disk" in each for each in errors] == [which == "journal"]
        metrics = await asyncio.to_thread(scrape, node.http_address)
        is_used = metrics["distlog_journal_reserve_bytes"] < metrics["distlog_reserve_max_bytes"]
        assert is_used == (which == "journal")
        assert (metrics["distlog_journal_disk_free_bytes"] < 40 * MIB) == (which == "journal")
        assert ("trim or delete topics" in node.says()) == (which == "data")
        (shown,) = await asyncio.to_thread(console_nodes, node.console_url)
        assert (shown["journal_disk_free"] < 40 * MIB) == (which == "journal")
        cluster.kill("n1")
        found[which].fill()
        cluster.start("n1")
        await cluster.reach(len(records))
        found[which].empty()
        async with Client(node.address) as client:
            await until(lambda: write(client), "a write succeeds", describe=cluster.describe)
        assert await cluster.read_log("n1", len(records)) == list(enumerate(records))
        await cluster.terminate("n1")
        assert (await run("verify", str(node.data_dir))).status == 0

    asyncio.run(scenario())


async def test_full_cluster_reads_and_later_resumes_writes(
    disks: FileSystems, make_cluster: MakeCluster, figure: Callable[[str], None]
) -> None:
    cluster, found = cluster_on(disks, make_cluster)
    cluster.start()
    async with Load(cluster, producer_count=3, tail_count=3, seed=7) as load:
        await load.allow(STEP)
        await load.acknowledged(STEP // 2)
        for disk in found.values():
            disk.fill()
        await load.allow(STEP)
        await keep_filling(cluster, found)
        await until_full(cluster, NODE_IDS)
        await refused(cluster)
        acknowledged = load.acknowledged_count
        victims = (await cluster.leader(), (await cluster.followers())[0])
        for victim in victims:
            cluster.kill(victim)
            cluster.start(victim)
            await cluster.all_answer()
        await until_full(cluster, NODE_IDS)
        for node_id in NODE_IDS:
            await cluster.reach(acknowledged, node_id)
            assert len(await cluster.read_log(node_id, acknowledged)) == acknowledged
        begun = time.monotonic()
        for disk in found.values():
            disk.empty()
        await until_full(cluster, [])
        await load.finish()
        history = load.history
    figure(f"all disks full: writes again {time.monotonic() - begun:.1f} s after there was space")
    assert history.acknowledged_count == history.sent_count == 2 * STEP
    await check_over_grpc(cluster, history, history.sent_count)
    await check_files(cluster, history)
    await check_equal(cluster)


@pytest.mark.full
def test_operator_frees_disks_of_different_sizes(
    disks: FileSystems, make_cluster: MakeCluster
) -> None:
    """The writer keeps many MiB in flight.  The smallest disk is full long before the others."""
    cluster = make_cluster(NODE_IDS, *SETTINGS)
    for node, size in zip(cluster, (100, 180, 260), strict=True):
        node.place(disks.ext4(size * MIB).place / "data")
    server = ("--server", cluster.addresses)

    async def fill_up(client: Client) -> None:
        value = Random(1).randbytes(RECORD_SIZE)
        for _ in range(50):
            writes = [client.produce(value, topic="large") for _ in range(100)]
            # The smallest node then lacks records that stay, so it needs space to catch up.
            writes.append(client.produce(b"more", topic="small"))
            for result in await asyncio.gather(*writes, return_exceptions=True):
                if isinstance(result, StorageFull):
                    raise result

    async def scenario() -> None:
        cluster.start()
        await cluster.leader()
        async with Client(cluster.addresses, timeout_s=5) as client:
            await client.produce(b"kept")
            await client.create_topic("large")
            await client.create_topic("small")
            with pytest.raises(StorageFull, match="distlog topic delete"):
                await fill_up(client)
        deleted = await run("topic", "delete", "large", "--yes", *server)
        assert deleted.status == 0, deleted
        async with Client(cluster.addresses) as client:
            assert await client.produce(b"again") == 1

        async def advises_rejoin() -> bool:
            return "distlog cluster rejoin" in cluster["n1"].says()

        # The node gives this advice only after REFUSAL_WARNING_DELAY_S.
        await until(advises_rejoin, "the advice to rejoin", describe=cluster.describe)
        await cluster.terminate("n1")
        node = cluster["n1"]
        rejoined = await run("cluster", "rejoin", "--data-dir", str(node.data_dir), "--yes")
        assert rejoined.status == 0, rejoined
        shutil.rmtree(next(node.data_dir.glob("backup-*")))
        assert (await run("cluster", "remove", "n1", *server)).status == 0
        come_by(cluster, "n1", "--join", cluster["n2"].address)
        cluster.start("n1")
        await cluster.reach(2, "n1")
        await until_full(cluster, [])
        assert await cluster.read_log("n1", 2) == [(0, b"kept"), (1, b"again")]

    asyncio.run(scenario())


def commit_all(address: str, count: int) -> list[object]:
    """Commit with up to 500 requests in flight, and return the error of each, or None."""
    errors: list[object] = []
    answered_at = time.monotonic()

    def committed(error: object, partitions: list[TopicPartition]) -> None:
        nonlocal answered_at
        answered_at = time.monotonic()
        errors.append(error or partitions[0].error)

    consumer = Consumer({"bootstrap.servers": address, "group.id": "g", "on_commit": committed})
    sent_count = 0
    while len(errors) < count and time.monotonic() - answered_at < COMMIT_STALL_S:
        while sent_count < min(count, len(errors) + 500):
            consumer.commit(offsets=[TopicPartition("large", 0, 1, COMMIT_METADATA)])
            sent_count += 1
        consumer.poll(0.01)
    consumer.close()
    return errors


@pytest.mark.full
@pytest.mark.timeout(300)
async def test_full_cluster_takes_100_000_commits(
    disks: FileSystems, make_cluster: MakeCluster, figure: Callable[[str], None]
) -> None:
    """The settings are the defaults, and the commits together are larger than the reserve."""
    cluster = make_cluster(NODE_IDS)
    for node in cluster:
        node.place(disks.tmpfs(DISK_SIZE).place / "data")
    cluster.serve_kafka()
    cluster.start()
    await cluster.leader()
    value = Random(1).randbytes(RECORD_SIZE)
    async with client_of(cluster) as client:
        await client.create_topic("large")
        # The first checkpoints of a full node free the records in its journal.
        written_at = time.monotonic()
        while time.monotonic() - written_at < 2 * RELIEF_INTERVAL_S:
            with suppress(StorageFull, NoLeader, OutcomeUnknown):
                await client.produce(value, topic="large")
                written_at = time.monotonic()
        begun = time.monotonic()
        errors = await asyncio.to_thread(commit_all, cluster["n1"].kafka_address, 100_000)
        figure(f"100,000 commits on full disks: {time.monotonic() - begun:.0f} s")
        assert Counter(errors) == {None: 100_000}
        with pytest.raises(StorageFull):
            await client.produce(value, topic="large")
    assert not any("refuses commits" in node.says() for node in cluster)


def test_operator_frees_a_disk_without_inodes(
    disks: FileSystems, make_cluster: MakeCluster
) -> None:
    cluster = make_cluster(("n1",), *SETTINGS)
    node = cluster["n1"]
    node.place(disks.tmpfs(DISK_SIZE, inode_count=600).place / "data")

    async def create_topics(client: Client) -> None:
        for number in range(600):
            await client.create_topic(f"t{number}")

    async def scenario() -> None:
        cluster.start()
        await cluster.leader()
        async with client_of(cluster) as client:
            with pytest.raises(StorageFull, match="no inodes left") as refusal:
                await create_topics(client)
            assert refusal.value.cause == "inodes"
        assert b"n1 has no inodes left" in (await run("doctor", "--server", node.address)).output
        async with Client(node.address) as client:
            for number in range(30):
                await client.delete_topic(f"t{number}")
            assert await client.produce(b"again") == 0

    asyncio.run(scenario())


async def refused(cluster: ProcessCluster) -> None:
    """Check that records and new topics are refused with a reason."""
    async with client_of(cluster) as client:
        with pytest.raises((StorageFull, NoLeader)):
            await client.produce(b"never")
        with pytest.raises((StorageFull, NoLeader)):
            await client.create_topic("never")


def client_of(cluster: ProcessCluster) -> Client:
    addresses = [node.address for node in cluster]
    return Client(addresses, timeout_s=CALL_TIMEOUT_S, random=Random(8))


def test_disk_filled_by_records_loses_none(
    disks: FileSystems, make_cluster: MakeCluster, figure: Callable[[str], None]
) -> None:
    """Segments roll, checkpoints fall due and the journal is compacted as the space runs out."""
    cluster = make_cluster(("n1",), *SETTINGS)
    node = cluster["n1"]
    disk = disks.ext4(DISK_SIZE)
    node.place(disk.place / "data")
    random = Random(9)
    acknowledged: dict[int, bytes] = {}

    async def fill_up(client: Client) -> int:
        for count in range(10_000):
            value = random.randbytes(RECORD_SIZE)
            try:
                acknowledged[await client.produce(value, topic="rolling")] = value
            except StorageFull:
                return count
        raise AssertionError("it never gets full")

    async def check_read(client: Client) -> None:
        offsets = sorted(acknowledged)
        assert offsets == list(range(len(offsets)))
        for offset in random.sample(offsets, 20):
            assert (await client.read(offset, topic="rolling")).value == acknowledged[offset]

    async def scenario() -> None:
        cluster.start()
        await cluster.all_answer()
        async with client_of(cluster) as client:
            await client.create_topic("rolling", segment_size_max=MIB)
            first = await fill_up(client)
            assert (await cluster.status("n1")).storage_full
            await check_read(client)
            node.kill()
            cluster.start()
            await cluster.all_answer()
            with pytest.raises(StorageFull):
                await client.produce(b"never")
            await check_read(client)
            # The records filled the disk themselves.  Now remove the ballast file.
            disk.empty()
            second = await fill_up(client)
            await check_read(client)
        figure(f"records until full: {first}, and {second} more with the space of another file")
        assert second > 0
        await cluster.terminate()
        verified = await run("verify", str(node.data_dir))
        assert verified.status == 0, verified

    # So that some space comes back.
    disk.fill(left=90 * MIB)
    asyncio.run(scenario())

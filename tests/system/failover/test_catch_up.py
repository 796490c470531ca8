"""Real nodes that fall behind the other nodes' journals, or whose disks corrupt or lose bytes."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from distlog.client.client import Client
from tests.support.process_cluster import NODE_IDS, TIMEOUT_S, ProcessCluster, until
from tests.system.commands import run
from tests.system.conftest import MakeCluster
from tests.system.file_systems import MIB, FileSystems
from tests.system.short_journals import (
    JOURNAL,
    check_equal,
    copies,
    copy_of,
    flip,
    load,
)

COPY = ("--copy-rate-max", "16MiB")
# The bytes that the absent node misses: far more than any journal keeps.
MISSED_SIZE = 60 * MIB


async def left_behind(cluster: ProcessCluster) -> str:
    """Stop a node and let it miss most of the data; return its id."""
    cluster.start()
    await load(cluster, 5 * MIB)
    await cluster.leader()
    away = (await cluster.followers())[-1]
    await cluster.terminate(away)
    await load(cluster, MISSED_SIZE)
    return away


@pytest.mark.full
async def test_transfer_survives_kills_and_lost_source(
    make_cluster: MakeCluster, figure: Callable[[str], None]
) -> None:
    cluster = make_cluster(NODE_IDS, *JOURNAL, *COPY)
    away = await left_behind(cluster)
    done = 0
    for number in range(5):
        cluster.start(away)
        copy = await copies(cluster, away, done + 8 * MIB)
        # Data that was already copied before the kill is not fetched again.
        assert copy.fetched_size <= copy.done_size - done + 4 * MIB
        if number == 2:
            cluster.kill(copy.source)
            await copies(cluster, away, done + 9 * MIB)
            cluster.start(copy.source)
        copy = await copies(cluster, away, done + 9 * MIB)
        done = copy.done_size - 8 * MIB
        cluster.kill(away)
    cluster.start(away)
    await load(cluster, 5 * MIB)
    await check_equal(cluster)
    said = cluster[away].says()
    assert "going over to a copied checkpoint" in said
    figure(f"a copy of {MISSED_SIZE >> 20} MiB with five kills: {copy.size >> 20} MiB listed")


@pytest.fixture
def missed_size(request: pytest.FixtureRequest) -> int:
    """How far a node with a small disk falls behind, in bytes: `--missed-mib`."""
    return int(request.config.getoption("--missed-mib")) * MIB


@pytest.mark.full
async def test_transfer_with_no_space_waits_and_resumes(
    disks: FileSystems, make_cluster: MakeCluster, missed_size: int, figure: Callable[[str], None]
) -> None:
    """With `make small-disk` the node misses 1.5 GiB, at the journal's default limit."""
    is_long = missed_size >= 1 << 30
    cluster = make_cluster(NODE_IDS, *(() if is_long else JOURNAL))
    disk = disks.tmpfs(2 * missed_size + (512 if is_long else 80) * MIB)
    timeout_s = TIMEOUT_S * missed_size / (120 * MIB)
    cluster["n3"].place(disk.place / "data")
    cluster.start()
    await load(cluster, 5 * MIB)
    await cluster.leader()
    if await cluster.leader() == "n3":
        async with Client(cluster.addresses, random=Random()) as client:
            await client.transfer_leadership("n1")
    await cluster.terminate("n3")
    await load(cluster, missed_size)
    disk.fill(left=missed_size * 3 // 4)
    begun = time.monotonic()
    cluster.start("n3")

    async def waits() -> bool:
        copy = await copy_of(cluster, "n3")
        return copy is not None and "no room" in copy.problem

    await until(waits, "it waits for space", timeout_s=timeout_s, describe=cluster.describe)
    waited = time.monotonic() - begun
    copy = await copy_of(cluster, "n3")
    assert copy is not None
    left = disk.free_size
    done = copy.done_size
    shown = await run("cluster", "status", "--server", cluster.addresses)
    assert "waits" in shown.output.decode()
    # The node stays up and votes, and the others take writes.
    await load(cluster, MIB)
    assert cluster["n3"].is_running
    assert "the snapshot transfer waits for disk space" in cluster["n3"].says()
    disk.empty()
    begun = time.monotonic()
    high_watermark = await cluster.high_watermark(await cluster.leader())
    assert high_watermark is not None
    await cluster.reach(high_watermark, "n3", timeout_s=timeout_s)
    figure(
        f"a small disk, {missed_size >> 20} MiB behind: waits after {waited:.1f} s with "
        f"{done >> 20} of {copy.size >> 20} MiB and {left >> 20} MiB free, has all "
        f"{time.monotonic() - begun:.1f} s after there is space"
    )
    await check_equal(cluster)


async def test_damaged_bytes_are_repaired_without_restart(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(NODE_IDS, "--scrub-interval-s", "1", "--checkpoint-interval-s", "0.5")
    cluster.start()
    await cluster.leader()
    server = ("--server", cluster.addresses)
    created = await run("topic", "create", "events", "--segment-size", "300KiB", *server)
    assert created.status == 0, created
    await load(cluster, 3 * MIB, "events")
    victim = (await cluster.followers())[0]

    async def stores() -> list[Path] | None:
        found = sorted((cluster[victim].data_dir / "groups/0/topics").glob("*/*.log"))
        return found if len(found) > 8 else None

    # First the default topic's stores, then the other topic's.
    # The last one is the active segment.
    store = (await until(stores, "it has them all"))[3]
    process_id = cluster[victim].process_id
    flip(store, 50_000)

    async def repaired() -> bool:
        status = await cluster.status(victim)
        return status is not None and status.scrub.repaired_count == 1

    await until(repaired, "it is replaced", describe=cluster.describe)
    status = await cluster.status(victim)
    assert status is not None
    assert (status.scrub.fault_count, list(status.scrub.damaged)) == (1, [])
    assert cluster[victim].process_id == process_id
    assert "a segment is damaged" in cluster[victim].says()
    await starts_without_segments(cluster, (await cluster.followers())[-1])
    await check_equal(cluster)


async def starts_without_segments(cluster: ProcessCluster, victim: str) -> None:
    """Delete segments of a stopped node.

    It must start, refuse to read them with a reason, and then restore them.
    """
    node = cluster[victim]
    await cluster.terminate(victim)
    stores = sorted((node.data_dir / "groups/0/topics").glob("*/*.log"))
    table = stores[5].with_suffix(".batch")
    stores[4].unlink()
    os.truncate(table, table.stat().st_size - 64)
    verified = await run("verify", str(node.data_dir))
    assert verified.status == 1
    assert "start the node" in verified.output.decode()
    cluster.start(victim)

    async def repaired() -> bool:
        status = await cluster.status(victim)
        return status is not None and status.scrub.repaired_count >= 2

    await until(repaired, "they are replaced", describe=cluster.describe)
    assert node.says().count("cannot be read") >= 2

"""Real disk failures under a node: a failed fsync, and a file system that turns read-only.

The node exits with status 1 and a message that names the file and the remedy.
The other nodes continue and lose no acknowledged record.
After the repair, the node catches up.
"""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.process_cluster import NODE_IDS, ProcessCluster, until
from tests.system.commands import run
from tests.system.conftest import MakeCluster
from tests.system.file_systems import MIB, Ext4, FileSystems
from tests.system.load import Load
from tests.system.settled import check_files, check_over_grpc

SETTINGS = ("--checkpoint-interval-s", "1")
DISK_SIZE = 256 * MIB
STEP = 300


def cluster_on(
    disks: FileSystems, make_cluster: MakeCluster
) -> tuple[ProcessCluster, dict[str, Ext4]]:
    """Create a cluster in which each node has its own disk."""
    cluster = make_cluster(NODE_IDS, *SETTINGS)
    found = {}
    for node in cluster:
        disk = found[node.node_id] = disks.ext4(DISK_SIZE, options="errors=remount-ro")
        node.place(disk.place / "data")
    return cluster, found


async def break_and_mend(
    cluster: ProcessCluster,
    load: Load,
    victim: str,
    *,
    breaks: Callable[[], object],
    mends: Callable[[], object],
) -> str:
    """Break a node's disk, write, repair the disk and restart; return the node's exit message.

    No journal fsync is in progress when the disk breaks.
    An fsync that waits for an ext4 commit may return success although the commit is aborted, and
    the node would then acknowledge data that it does not have.
    """
    node = cluster[victim]
    output_size = len(node.says())
    await load.all_acknowledged()
    before = load.history.sent_count
    await synced(cluster)
    breaks()
    await load.allow(3 * STEP)
    assert await node.wait_for_exit() == 1
    # Two of three are a majority.
    await load.acknowledged(before + 3 * STEP)
    mends()
    node.start()
    await cluster.reach(before + 3 * STEP)
    return node.says()[output_size:]


async def synced(cluster: ProcessCluster) -> None:
    """Wait until every node has told the leader that all entries are on its disk."""

    async def is_replicated() -> bool:
        status = await cluster.status(await cluster.leader())
        return status is not None and all(
            member.match_index == status.last_index for member in status.members
        )

    await until(is_replicated, "all have everything", describe=cluster.describe)


def fatal_line(output: str) -> str:
    """Return the line in which a node says why it stopped."""
    lines = [line for line in output.splitlines() if " CRITICAL " in line]
    assert len(lines) == 1, output
    return lines[0]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "breaks",
    [
        pytest.param(Ext4.fail_writes, id="failing fsync"),
        pytest.param(Ext4.fail, id="turned read-only"),
    ],
)
async def test_disk_failure_stops_node_until_repair(
    disks: FileSystems,
    make_cluster: MakeCluster,
    figure: Callable[[str], None],
    breaks: Callable[[Ext4], None],
) -> None:
    cluster, found = cluster_on(disks, make_cluster)
    cluster.start()
    async with Load(cluster, producer_count=4, tail_count=1, seed=1) as load:
        await load.allow(STEP)
        for role in ("leader", "follower"):
            leader = await cluster.leader()
            victim = leader if role == "leader" else (await cluster.followers())[0]
            disk = found[victim]
            output = await break_and_mend(
                cluster,
                load,
                victim,
                breaks=lambda disk=disk: breaks(disk),
                mends=disk.repair,
            )
            line = fatal_line(output)
            assert str(cluster[victim].data_dir) in line
            # The kernel chooses the error: operations in progress fail differently from later
            # ones.
            assert "dmesg" in line
            figure(f"disk of the {role}: {line.partition('problem=')[2]}")
        await load.finish()
        history = load.history
    assert history.acknowledged_count == history.sent_count
    await check_over_grpc(cluster, history, history.sent_count)
    await check_files(cluster, history)


async def test_read_only_directory_allows_only_inspection(
    disks: FileSystems, make_cluster: MakeCluster
) -> None:
    cluster = make_cluster(("n1",), *SETTINGS)
    node = cluster["n1"]
    disk = disks.ext4(DISK_SIZE)
    node.place(disk.place / "data")
    cluster.start()
    async with Load(cluster, producer_count=1, tail_count=1, seed=3) as load:
        await load.allow(STEP)
        await load.finish()
    await cluster.terminate()
    disk.remount("ro")
    before = contents(node.data_dir)
    refused = await run("serve", *node.arguments)
    assert refused.status == 1
    assert re.search(rf"{node.data_dir}.*Read-only file system", refused.complaint)
    assert "remount" in refused.complaint
    for command in ("inspect", "verify"):
        looked = await run(command, str(node.data_dir))
        assert looked.status == 0, (command, looked)
        assert f"{STEP}".encode() in looked.output.replace(b",", b""), (command, looked)
    record = await run("inspect", "--record", f"{STEP - 1}", str(node.data_dir))
    assert record.status == 0, record
    assert f"record {STEP - 1}: ".encode() in record.output
    assert contents(node.data_dir) == before
    disk.remount("rw")
    cluster.start()
    await cluster.reach(STEP)
    await cluster.terminate()


def contents(directory: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    }

"""The manual's commands for the journal's disk, on real nodes with two file systems each."""

import re
import shlex
import shutil
from pathlib import Path

from distlog.base.disk import RealDisk
from distlog.client.client import Client
from distlog.storage.journal.recovery import read_operations
from distlog.storage.journal_marks import MARK
from tests.support.paths import ROOT
from tests.support.process_cluster import NODE_IDS, NodeProcess, until
from tests.system.commands import run
from tests.system.conftest import MakeCluster
from tests.system.file_systems import MIB, FileSystems

PAGE = (ROOT / "docs/operate/deploy.md").read_text("utf-8")
# The commands after a prompt, and those in the text, which may span lines.
COMMANDS = {
    *re.findall(r"^\$ distlog (.+)", PAGE, re.M),
    *re.findall(r"`distlog ([^`]+)`", " ".join(PAGE.split())),
}
# A journal so short that an absent node needs a snapshot.
SETTINGS = ("--journal-size-max", "1MiB", "--checkpoint-journal-size", "256KiB")


async def as_written(ending: str, node: NodeProcess, journal: Path) -> None:
    """Run the manual's command that has this text, on the node's paths."""
    (line,) = {command for command in COMMANDS if ending in command}
    paths = {
        "/var/lib/distlog/n1": node.data_dir,
        "DIR": node.data_dir,
        "/var/lib/distlog-journal/n1": journal,
    }
    arguments = [str(paths.get(each, each)) for each in shlex.split(line)]
    done = await run(*arguments, *(["--yes"] if "DIR" in line else []))
    assert done.status == 0, done


async def refusal(node: NodeProcess) -> str:
    node.start()
    assert await node.wait_for_exit() == 1
    return node.says().splitlines()[-1]


async def test_journal_moves_out_and_back(disks: FileSystems, make_cluster: MakeCluster) -> None:
    cluster = make_cluster(NODE_IDS, *SETTINGS)
    node = cluster["n3"]
    journal = disks.tmpfs(256 * MIB).place / "n3"
    plain = node.arguments
    split = [*node.arguments, "--journal-dir", str(journal)]
    records: list[bytes] = []

    async def write(count: int) -> None:
        async with Client(cluster.addresses.split(",")) as client:
            for _ in range(count):
                records.append(b"%08d" % len(records) * 10_000)
                await client.produce(records[-1])
        await cluster.reach(len(records))

    cluster.start()
    await write(3)
    cluster.kill("n3")
    node.arguments = split
    assert "move-journal" in await refusal(node)
    await as_written("--to", node, journal)
    await write(60)
    cluster.start("n3")
    await write(3)
    assert "copied checkpoint" in node.says()
    await cluster.terminate("n3")
    assert (await run("verify", str(node.data_dir))).status == 0
    node.arguments = plain
    assert "--journal-dir" in await refusal(node)
    await as_written("--back", node, journal)
    cluster.start("n3")
    await write(3)
    assert await cluster.read_log("n3", len(records)) == list(enumerate(records))


async def test_single_node_survives_lost_journal(
    disks: FileSystems, make_cluster: MakeCluster
) -> None:
    cluster = make_cluster(("n1",))
    node = cluster["n1"]
    journal = disks.tmpfs(256 * MIB).place / "n1"
    plain = node.arguments
    node.arguments = [*node.arguments, "--journal-dir", str(journal)]
    cluster.start()
    async with Client(node.address) as client:
        await client.produce(b"before")
    await cluster.terminate("n1")
    journal.rename(journal.with_name("lost"))
    assert "--without-journal" in await refusal(node)
    await as_written("--without-journal", node, journal)
    node.arguments = plain
    cluster.start()
    async with Client(node.address) as client:
        await client.produce(b"after")
    assert await cluster.read_log("n1", 2) == [(0, b"before"), (1, b"after")]


async def test_journal_emptied_before_first_checkpoint_is_refused(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(("n1",))
    node = cluster["n1"]
    journal = tmp_path / "journal"
    node.arguments += ["--journal-dir", str(journal)]
    cluster.start()
    async with Client(node.address) as client:
        await client.produce(b"acknowledged")
    cluster.kill()
    for file in (journal / "journal").iterdir():
        file.unlink()
    before = {file: file.read_bytes() for file in node.log_directory.iterdir()}
    assert "copy the whole directory" in await refusal(node)
    assert {file: file.read_bytes() for file in node.log_directory.iterdir()} == before


async def test_journal_copied_during_the_last_run_is_refused(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(("n1",))
    node = cluster["n1"]
    journal = tmp_path / "journal"
    node.arguments += ["--journal-dir", str(journal)]
    mark = node.data_dir / "groups/0/journal.synced"

    async def is_marked() -> bool:
        *_, last = read_operations(RealDisk(), str(journal / "journal"))
        return mark.exists() and mark.read_bytes()[:8] == MARK.pack(last.sequence, 0)[:8]

    cluster.start()
    async with Client(node.address) as client:
        await client.produce(b"in the copy")
        await until(is_marked, "the mark covers the first record")
        shutil.copytree(journal / "journal", tmp_path / "copy")
        await client.produce(b"only in the latest")
        await until(is_marked, "the mark covers the second record")
    cluster.kill()
    (journal / "journal").rename(tmp_path / "latest")
    (tmp_path / "copy").rename(journal / "journal")
    assert "is an older copy, mount the latest" in await refusal(node)
    moved = await run("move-journal", "--data-dir", str(node.data_dir), "--back")
    assert moved.status == 1, moved
    shutil.rmtree(journal / "journal")
    (tmp_path / "latest").rename(journal / "journal")
    cluster.start()
    await cluster.reach(2)
    assert await cluster.read_log("n1", 2) == [(0, b"in the copy"), (1, b"only in the latest")]

"""Saves a stopped simulated cluster in a real directory, and gives its disks to a new cluster.

The directory has a folder for each machine, and `cluster.json`.  That file has the virtual time,
the sizes of the disks, and the history that `Watch` has seen.  So Raft's invariants also hold
between the two clusters.
"""

import json
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from distlog.base.object_store.interface import ObjectStore
from tests.support.release_data import unpack
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.simulated_disk import SimulatedDisk
from tests.support.stories import simulated

Story = Callable[[SimulatedCluster], Awaitable[None]]


def save_cluster(cluster: SimulatedCluster, directory: Path) -> None:
    """Write the disks as the next processes would find them."""
    machines = cluster.machines.values()
    assert all(machine.node is None for machine in machines)
    for machine in machines:
        _save_folder(machine.disk, "data", directory / machine.name)
    described = {
        "time_s": cluster.loop.time(),
        "capacities": {machine.name: machine.disk.capacity for machine in machines},
        "history": cluster.watch.history(),
    }
    (directory / "cluster.json").write_text(json.dumps(described))


def _save_folder(disk: SimulatedDisk, folder: str, directory: Path) -> None:
    directory.mkdir(parents=True)
    for name in disk.list_directory(folder):
        path = f"{folder}/{name}"
        if disk.is_directory(path):
            _save_folder(disk, path, directory / name)
        else:
            file = disk.open(path, writable=False)
            (directory / name).write_bytes(file.read_at(0, file.size()))
            file.close()


async def load_cluster(cluster: SimulatedCluster, directory: Path) -> None:
    """Give the saved disks to machines that have not started, and advance to the saved time."""
    described = json.loads((directory / "cluster.json").read_text())
    for name, capacity in described["capacities"].items():
        disk = SimulatedDisk(capacity=capacity)
        _load_folder(disk, "data", directory / name)
        cluster[name].disk = disk
    cluster.watch.resume(described["history"])
    await cluster.loop.pass_time(described["time_s"] - cluster.loop.time())


def _load_folder(disk: SimulatedDisk, folder: str, directory: Path) -> None:
    disk.make_directory(folder)
    for source in sorted(directory.iterdir()):
        path = f"{folder}/{source.name}"
        if source.is_dir():
            _load_folder(disk, path, source)
        else:
            file = disk.open(path, create=True)
            file.write_at(0, [source.read_bytes()])
            file.sync()
            file.close()
    disk.sync_directory(folder)


def load_objects(store: ObjectStore, directory: Path) -> None:
    """Put the files of a directory into a store."""
    for path in sorted(directory.rglob("*")):
        if path.is_file():
            store.put(path.relative_to(directory).as_posix(), [path.read_bytes()])


def resumed(story: Story, directory: Path, **options: Any) -> None:
    """Run a scenario on a saved cluster.  The scenario starts the nodes."""

    async def loaded(cluster: SimulatedCluster) -> None:
        await load_cluster(cluster, directory)
        await story(cluster)

    simulated(loaded, is_started=False, **options)


def resumed_from(story: Story, version: str, name: str, **options: Any) -> None:
    """Run a scenario on a cluster that a release has left.  The scenario starts the nodes."""
    with tempfile.TemporaryDirectory() as directory:
        resumed(story, unpack(version, name, Path(directory)), **options)

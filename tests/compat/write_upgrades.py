"""Let the last release write the data from which the tests of upgrades begin.

The tests call the writers.  Before the release's source is replaced, store their data:
`python -m tests.compat.write_upgrades`.
"""

import asyncio
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from distlog.records.block import Block
from tests.simulation.load import Load
from tests.simulation.member_changes import add_spare, upgrade
from tests.support.kafka_batches import kafka_batch
from tests.support.partitions import DEFAULT
from tests.support.process_cluster import ProcessCluster, environment
from tests.support.release_data import pack
from tests.support.released import LAST_RELEASE, RELEASES, variables
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stored_clusters import save_cluster
from tests.support.stories import THREE, followers, log_of, simulated, wait_for_leader
from tests.system.stores.stories import QUICK, TIERED, VALUES, until_dropped

JOURNALS_SEED_COUNT = 8
SCHEMA = '{"type": "string"}'
# Reads the values from stdin.  A group and a queue each finish the first four records.
PROGRAM = f"""
import sys
import distlog

with distlog.SyncClient(sys.argv[1]) as log:
    log.create_topic("events", configs={TIERED})
    for line in sys.stdin:
        log.produce(bytes.fromhex(line), topic="events")
    with log.consume("events", group="readers") as records:
        for _ in range(4):
            next(records)
        records.commit()
    with log.queue("events", group="workers") as jobs:
        for _ in range(4):
            next(jobs).accept()
"""


def write_journals(directory: Path, seed: int) -> None:
    """Stop three simulated nodes.  One follower lags, and only the leader has the last entries."""

    async def story(cluster: SimulatedCluster) -> None:
        await wait_for_leader(cluster)
        load = Load(cluster, pause_s=0.01)
        working = asyncio.ensure_future(load.run())
        await cluster.loop.pass_time(cluster.random.uniform(0.5, 3.0))
        leader = cluster.leader()
        lagging, other = followers(cluster)
        lagging.kill()
        await cluster.loop.pass_time(cluster.random.uniform(0.2, 3.0))
        await load.stop(working)
        other.kill()
        tail = Block.from_kafka(kafka_batch([b"tail"]))
        log_of(leader).writes.propose_append(DEFAULT, tail).cancel()
        await cluster.loop.pass_time(0.05)
        assert leader.replica.journal.last_index > leader.replica.raft.commit_index
        leader.crash()
        save_cluster(cluster, directory)
        records = {
            "acknowledged": [each.decode() for each in load.acknowledged],
            "unknown": [each.decode() for each in load.unknown],
        }
        (directory / "records.json").write_text(json.dumps(records))

    simulated(story, seed=seed, released=THREE)


def write_all_journals(directory: Path) -> None:
    for seed in range(JOURNALS_SEED_COUNT):
        write_journals(directory / str(seed), seed)


def write_spare(directory: Path) -> None:
    """Upgrade three simulated nodes to this while an absent spare holds their level."""

    async def story(cluster: SimulatedCluster) -> None:
        await add_spare(cluster)
        await cluster["n4"].stop()
        for name in THREE:
            await upgrade(cluster, name)
            await cluster.loop.pass_time(3.0)
        assert cluster.leader().replica.state_machine.level == RELEASES[LAST_RELEASE].level
        await cluster.stop_all()
        save_cluster(cluster, directory)

    simulated(story, spares=("n4",), expect=3, released=(*THREE, "n4"))


def write_killed(directory: Path) -> None:
    """Archive a topic in `store`, export it to `lake`, and kill the real node."""
    store = directory / "store"
    store.mkdir(parents=True)
    cluster = ProcessCluster(directory, ["n1"], [*QUICK, "--object-store", str(store)])
    try:
        start_released(cluster)
        values = "\n".join(value.hex() for value in VALUES)
        run_released("-c", PROGRAM, cluster.addresses, text=values)
        run_command(cluster, "export", "events", str(directory / "lake"))
        asyncio.run(until_dropped(cluster["n1"]))
    finally:
        cluster.close()
    cluster["n1"].output.unlink()


def write_backup(directory: Path) -> None:
    """Back up two real shards into `backups`.  They have a topic on shard 1, and a schema."""
    (directory / "backups").mkdir()
    cluster = ProcessCluster(directory / "old", ["n1"], shards=2)
    try:
        start_released(cluster)
        run_command(cluster, "topic", "create", "t", "--retention-age", "7d", "--shards", "1")
        run_command(cluster, "produce", "--topic", "t", text="a\nb\n")
        run_command(cluster, "schema", "register", "--type=AVRO", "t-value", "-", text=SCHEMA)
        run_command(cluster, "backup", str(directory / "backups"))
    finally:
        cluster.close()
    shutil.rmtree(directory / "old")


def start_released(cluster: ProcessCluster) -> None:
    for node in cluster:
        node.variables |= variables(RELEASES[LAST_RELEASE].source)
    cluster.start()
    asyncio.run(cluster.all_ready())
    assert all(f"version={LAST_RELEASE}" in node.says() for node in cluster)


def run_command(cluster: ProcessCluster, *arguments: str, text: str = "") -> None:
    run_released("-m", "distlog", *arguments, "--server", cluster["n1"].address, text=text)


def run_released(*arguments: str, text: str = "") -> None:
    released = environment() | variables(RELEASES[LAST_RELEASE].source)
    subprocess.run([sys.executable, *arguments], env=released, input=text, text=True, check=True)


WRITERS = {
    "journals": write_all_journals,
    "spare": write_spare,
    "killed": write_killed,
    "backup": write_backup,
}


def main() -> None:
    for name, write in WRITERS.items():
        with tempfile.TemporaryDirectory() as directory:
            write(Path(directory))
            pack(LAST_RELEASE, name, Path(directory))


if __name__ == "__main__":
    main()

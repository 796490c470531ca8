"""Let a release write the data from which the tests of upgrades begin.

The tests call these functions for the last release.  Before its source is replaced, run
`python -m tests.compat.write_upgrades`, which stores the data for good.
"""

import asyncio
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from distlog.records.block import Block
from distlog.state.commands import RaiseLevel
from tests.simulation.load import Load
from tests.simulation.member_changes import add_spare, commands_of
from tests.support.kafka_batches import kafka_batch
from tests.support.partitions import DEFAULT
from tests.support.process_cluster import NODE_IDS, ProcessCluster, environment
from tests.support.release_data import RELEASE_LEVELS, pack
from tests.support.released import LAST_RELEASE, RELEASES, variables
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stored_clusters import save_cluster
from tests.support.stories import THREE, block, followers, log_of, simulated, wait_for_leader
from tests.system.stores.stories import QUICK, TIERED, VALUES, until_dropped

JOURNALS_SEED_COUNT = 8
SCHEMA = '{"type": "string"}'
# Reads the values from stdin.  A group and a queue each finish the first four records.
PROGRAM = f"""
import json, sys
import distlog

with distlog.SyncClient(sys.argv[1]) as log:
    log.create_topic("events", configs={TIERED})
    for line in sys.stdin:
        log.produce(bytes.fromhex(line), topic="events")
    with log.consume("events", group="readers") as records:
        for _ in range(4):
            next(records)
        records.commit()
    if hasattr(log, "queue"):
        with log.queue("events", group="workers") as jobs:
            for _ in range(4):
                next(jobs).accept()
"""


def write_journals(directory: Path, seed: int, version: str = LAST_RELEASE) -> None:
    """Stop three simulated nodes.  One follower lags, and only the leader has the last entries."""

    async def story(cluster: SimulatedCluster) -> None:
        await wait_for_leader(cluster)
        load = Load(cluster, pause_s=0.01)
        working = asyncio.ensure_future(load.run())
        await asyncio.sleep(cluster.random.uniform(0.5, 3.0))
        leader = cluster.leader()
        lagging, other = followers(cluster)
        lagging.kill()
        await asyncio.sleep(cluster.random.uniform(0.2, 3.0))
        await load.stop(working)
        other.kill()
        # The early releases raise no level without all members.
        is_early = RELEASES[version].is_early
        tail = block(b"tail") if is_early else Block.from_kafka(kafka_batch([b"tail"]))
        log_of(leader).writes.propose_append(DEFAULT, tail).cancel()
        await asyncio.sleep(0.05)
        # From level 11 on, a release raises the level before its first command.
        has_raise = not is_early and RELEASES[version].level < 11
        assert not has_raise or RaiseLevel(2) in commands_of(leader)
        assert leader.replica.journal.last_index > leader.replica.raft.commit_index
        leader.crash()
        save_cluster(cluster, directory)
        records = {
            "acknowledged": [each.decode() for each in load.acknowledged],
            "unknown": [each.decode() for each in load.unknown],
        }
        (directory / "records.json").write_text(json.dumps(records))

    simulated(story, seed=seed, released=THREE, version=version)


def write_all_journals(directory: Path, version: str = LAST_RELEASE) -> None:
    for seed in range(JOURNALS_SEED_COUNT):
        write_journals(directory / str(seed), seed, version)


def write_spare(directory: Path, version: str = LAST_RELEASE) -> None:
    """Upgrade three simulated nodes to this version, while an absent spare holds their level."""

    async def story(cluster: SimulatedCluster) -> None:
        await add_spare(cluster)
        await cluster["n4"].stop()
        for name in THREE:
            await cluster[name].stop()
            cluster[name].release = RELEASES["0.11.0"]
            await cluster[name].start()
            await asyncio.sleep(3.0)
        assert cluster.leader().replica.state_machine.level == RELEASE_LEVELS[version]
        await cluster.stop_all()
        save_cluster(cluster, directory)

    simulated(story, spares=("n4",), expect=3, released=(*THREE, "n4"), version=version)


def write_killed(directory: Path, version: str = LAST_RELEASE) -> None:
    """Archive a topic in `store`, export it to `lake`, and kill the real nodes."""
    is_first = version == "0.3.0"
    store = directory / "store"
    store.mkdir()
    cluster = ProcessCluster(
        directory, NODE_IDS if is_first else ["n1"], [*QUICK, "--object-store", str(store)]
    )
    try:
        start_released(cluster, version)
        values = "\n".join(value.hex() for value in VALUES)
        run_released(version, "-c", PROGRAM, cluster.addresses, text=values)
        if not is_first:
            run_command(version, cluster, "export", "events", str(directory / "lake"))
        for node in cluster:
            asyncio.run(until_dropped(node))
    finally:
        cluster.close()
    for node in cluster:
        node.output.unlink()


def write_backup(directory: Path, version: str = LAST_RELEASE) -> None:
    """Back up two real shards into `backups`.  They have a topic on shard 1, and a schema."""
    shard_count = 2 if RELEASES[version].level >= 6 else 1
    (directory / "backups").mkdir()
    cluster = ProcessCluster(directory / "old", ["n1"], shards=shard_count)
    try:
        start_released(cluster, version)
        placement = ["--shards", "1"] if shard_count > 1 else []
        run_command(version, cluster, "topic", "create", "t", "--retention-age", "7d", *placement)
        run_command(version, cluster, "produce", "--topic", "t", text="a\nb\n")
        if RELEASES[version].level >= 5:
            register = "schema", "register", "--type=AVRO", "t-value", "-"
            run_command(version, cluster, *register, text=SCHEMA)
        run_command(version, cluster, "backup", str(directory / "backups"))
    finally:
        cluster.close()
    shutil.rmtree(directory / "old")


def start_released(cluster: ProcessCluster, version: str) -> None:
    for node in cluster:
        node.variables |= variables(RELEASES[version].source)
    cluster.start()
    asyncio.run(cluster.all_ready())
    assert all(f"version={version}" in node.says() for node in cluster)


def run_command(version: str, cluster: ProcessCluster, *arguments: str, text: str = "") -> None:
    run_released(version, "-m", "distlog", *arguments, "--server", cluster["n1"].address, text=text)


def run_released(version: str, *arguments: str, text: str = "") -> None:
    released = environment() | variables(RELEASES[version].source)
    subprocess.run([sys.executable, *arguments], env=released, input=text, text=True, check=True)


WRITERS = {
    "journals": write_all_journals,
    "spare": write_spare,
    "killed": write_killed,
    "backup": write_backup,
}


def main(name: str, *versions: str) -> None:
    for version in versions:
        with tempfile.TemporaryDirectory() as directory:
            WRITERS[name](Path(directory), version)
            pack(version, name, Path(directory))


if __name__ == "__main__":
    main(*sys.argv[1:])

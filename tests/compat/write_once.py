"""Let old releases write the data of single tests: `python -m tests.compat.write_once NAME...`."""

import asyncio
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from distlog.errors import DistlogError
from distlog.storage.segment_files import SegmentLimits
from tests.compat.write_upgrades import run_released, start_released
from tests.simulation.disks.filling import fill_with_records
from tests.simulation.groups.test_group_lifetime import OFFSETS
from tests.simulation.membership.test_old_copies import RARELY_S, refused_follower
from tests.simulation.object_store import tiered
from tests.support.faulty_store import FaultyStore
from tests.support.grpc_server import serve
from tests.support.partitions import DEFAULT, partition_named
from tests.support.process_cluster import ProcessCluster
from tests.support.release_data import pack
from tests.support.released import RELEASES
from tests.support.s3_double import S3Double
from tests.support.simulated_machine import PEER_PORT
from tests.support.simulated_shards import sharded
from tests.support.simulated_transport import SimulatedTransport
from tests.support.stored_clusters import save_cluster
from tests.support.stores import KEYS
from tests.support.stories import THREE, block, followers, settled, simulated, wait_for_leader
from tests.system.stores.stories import OLD_WRITER, QUICK, until_dropped
from tests.unit.cli.records import test_export_columns as exports
from tests.unit.state import test_window_order as windows


def save_objects(objects, directory):
    for key, data in objects.items():
        (directory / key).parent.mkdir(parents=True, exist_ok=True)
        (directory / key).write_bytes(data)


def refused(directory, version):
    received = {}
    receive = SimulatedTransport.receive

    def record(self, kind, data):
        host, port = self.get_extra_info("sockname")[:2]
        if host == "n1" and self.get_extra_info("peername")[0] == "n2":
            name = "greeting" if port == PEER_PORT else "answer"
            received.setdefault(name, {}).setdefault(self, bytearray()).extend(data)
        receive(self, kind, data)

    async def story(cluster):
        await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, block(b"first"))
        await settled(cluster, 1)
        await cluster.stop_all()
        save_cluster(cluster, directory)
        cluster["n1"].release = None
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SimulatedTransport, "receive", record)
            await cluster.start()
            await asyncio.sleep(10.0)
        for name, connections in received.items():
            (directory / name).write_bytes(max(connections.values(), key=len))
        assert len(received) == 2, received

    simulated(story, released=THREE, version=version)


def full(directory, version):
    async def story(cluster):
        with suppress(DistlogError):
            await fill_with_records(cluster)
        assert {each.replica.state_machine.level for each in cluster.machines.values()} == {1}
        cluster.kill_all()
        save_cluster(cluster, directory)

    simulated(story, released=THREE, version=version)


def offsets(directory, version):
    async def story(cluster):
        await (await wait_for_leader(cluster)).groups.offsets.commit("quarterly", OFFSETS)
        await cluster.stop_all()
        save_cluster(cluster, directory)

    simulated(story, released=THREE, version=version)


def marked(directory, version):
    async def story(cluster):
        await wait_for_leader(cluster)
        marking = followers(cluster)[0]
        await marking.stop()
        marking.release = RELEASES["0.11.0"]
        await marking.start()
        assert await refused_follower(cluster) is marking
        cluster.kill_all()
        marking.release = RELEASES[version]
        await cluster.restart_all()
        await settled(cluster, 6)
        cluster.kill_all()
        save_cluster(cluster, directory)

    simulated(story, released=THREE, version=version, checkpoint_interval_s=RARELY_S)


def tiered_topic(directory, version):
    store = FaultyStore()

    async def story(cluster):
        await tiered.created(cluster, 7)
        await asyncio.sleep(tiered.SETTLE_S)
        await cluster.stop_all()
        save_cluster(cluster, directory)
        objects = {key: store.get(key, 0, size) for key, size in store.list("")}
        save_objects(objects, directory / "store")

    stores = dict.fromkeys(THREE, store)
    simulated(story, replicated_log=tiered.SETTINGS, stores=stores, released=THREE, version=version)


def unfenced(directory, version):
    async def story(shards):
        for name in ("n1", "s1n1"):
            await shards.create(released=[name], version=version).start()
        await shards.ready()
        limits = RELEASES[version].translated(SegmentLimits())
        await shards[0].leader().log.admin.create_topic("t", limits, shards=(1,))
        await shards[1].leader().log.writes.propose_append(partition_named("t"), block(b"kept"))
        await shards[0].stop_all()
        shards[1].kill_all()
        for shard in shards:
            save_cluster(shard, directory / str(shard.shard))

    sharded(story, 0, node_count=1)


def doubled(directory, version):
    with S3Double() as server:
        cluster = ProcessCluster(directory, ["n1"], QUICK)
        node = cluster["n1"]
        url = f"s3://tests/old?endpoint={server.endpoint}/tests"
        node.variables = KEYS | {"DISTLOG_OBJECT_STORE": url}
        try:
            start_released(cluster, version)
            run_released(version, "-c", OLD_WRITER, node.address)
            asyncio.run(until_dropped(node))
            asyncio.run(node.terminate())
        finally:
            cluster.close()
        node.output.unlink()
        save_objects(server.objects, directory / "bucket")


def export_cases(directory, _version):
    def write(name, schema, value, *flags):
        async def body(server):
            await exports.append(server, schema, value)
            (directory / name).mkdir()
            format = "registry" if schema else "json"
            await exports.run_export_of_0_4_0(server, directory / name, "--format", format, *flags)

        serve(body)

    for name, (schema, value, *flags) in exports.OLD_EXPORTS.items():
        write(name, schema, value, *flags)


def window_order(directory, version):
    table_class = RELEASES[version].find("KafkaProducerTable")
    found = [
        windows.checksums(Random(seed), table_class(windows.LIMITS), is_released=True)
        for seed in range(windows.SEED_COUNT)
    ]
    lines = "".join(" ".join(each) + "\n" for each in found)
    windows.ANSWERS.write_text(lines)


WRITERS = {
    "refused": (refused, "0.1.0", "0.3.0", "0.10.0"),
    "full": (full, "0.10.0"),
    "offsets": (offsets, "0.10.0"),
    "marked": (marked, "0.10.0"),
    "tiered": (tiered_topic, "0.4.0"),
    "unfenced": (unfenced, "0.5.0"),
    "doubled": (doubled, "0.6.0"),
    "exports": (export_cases, "0.4.0"),
    "windows": (window_order, "0.7.0"),
}

if __name__ == "__main__":
    for name in sys.argv[1:]:
        writer, *versions = WRITERS[name]
        for version in versions:
            with tempfile.TemporaryDirectory() as directory:
                writer(Path(directory), version)
                if any(Path(directory).iterdir()):
                    pack(version, name, Path(directory))

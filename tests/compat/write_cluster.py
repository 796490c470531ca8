"""Store the data of two shards and of Celery, as a release's own nodes and clients write it.

Run `python -m tests.compat.write_cluster VERSION`, where VERSION is a key of `RELEASES`.
Nothing in the data expires, so its tests do not depend on the date.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tarfile
import tempfile
from pathlib import Path

from kombu import Exchange, Queue

import distlog
from distlog.base.levels import MOVES_LEVEL
from tests.support import released
from tests.support.paths import DATA, ROOT
from tests.support.process_cluster import ProcessCluster
from tests.system.celery.project import TIMEOUT_S, Project, wait

# The values of the topic `spread`, by partition.
VALUES = [[b"%d of %d" % (number, partition) for number in range(20)] for partition in range(2)]


def archive_of(version: str) -> Path:
    return DATA / "releases" / f"{version}-cluster.tar.xz"


def cluster_in(directory: Path) -> ProcessCluster:
    """Return two stopped shards of one node.  New topics, such as Celery's, go to shard 1."""
    cluster = ProcessCluster(directory, ["n1"], shards=2)
    cluster["n1"].arguments += ["--default-shards", "1"]
    return cluster


def project_of(cluster: ProcessCluster, directory: Path) -> Project:
    url = f"distlog://{cluster['n1'].address}/celery"
    return Project(directory, url, broker_transport_options={"attempts": 2})


def write_records(log: distlog.SyncClient, part: slice) -> None:
    for partition, values in enumerate(VALUES):
        for value in values[part]:
            log.produce("spread", value, partition=partition)


def write_tasks(log: distlog.SyncClient, project: Project) -> None:
    """Leave a finished task, a dead letter, a waiting task, a waiting chain, and a binding."""
    worker = project.worker()
    project.send("note", "finished")
    project.await_notes(1)
    project.send("crash", "dead")
    wait(lambda: log.describe_queue(project.queue).dead_count == 1, "a dead letter")
    worker.terminate()
    worker.wait(TIMEOUT_S)
    project.send("note", "waiting")
    task = project.app.signature
    (task("note", ["chained"]) | task("note")).delay()
    with project.app.connection() as connection:
        Queue("celery", Exchange("shop", "topic"), "orders.*")(connection).declare()


def write_priorities(project: Project) -> None:
    """Leave waiting tasks in the queue `ranked`.  Each notes its priority."""
    for priority in (0, 9, 3):
        project.send("note", priority, queue="ranked", priority=priority)


def write_moved(log: distlog.SyncClient, topic: str) -> None:
    """Write half of a topic's records on shard 0, and the others after a move to shard 1."""
    log.create_topic(topic, shards=[0])
    for value in VALUES[0][:10]:
        log.produce(topic, value)
    plan = log.move_topics(topic, to=1, allow_leaving_first_shard=True)
    assert log.wait_for_move(plan.move_id, timeout_s=TIMEOUT_S).phase == "done"
    for value in VALUES[0][10:]:
        log.produce(topic, value)


def write(cluster: ProcessCluster, directory: Path, level: int) -> None:
    """Write one half of the records before a checkpoint, and the other half before a kill."""
    cluster.start()
    asyncio.run(cluster.all_ready())
    with distlog.SyncClient(cluster.addresses) as log, project_of(cluster, directory) as project:
        log.create_topic("spread", partition_count=2, shards=[0, 1])
        write_records(log, slice(10))
        write_tasks(log, project)
        if level >= MOVES_LEVEL:
            write_priorities(project)
            write_moved(log, "moved-early")
        asyncio.run(cluster.terminate())
        cluster.start()
        asyncio.run(cluster.all_ready())
        write_records(log, slice(10, None))
        if level >= MOVES_LEVEL:
            write_moved(log, "moved-late")


def main(version: str) -> None:
    source = released.RELEASES[version].source
    variables = released.variables(source)
    if not Path(distlog.__file__).is_relative_to(source):
        # Begin again with the release's client.  Celery's processes inherit the path.
        variables["PYTHONPATH"] += f":{ROOT}"
        os.execve(sys.executable, [sys.executable, __file__, version], os.environ | variables)
    with tempfile.TemporaryDirectory() as directory:
        cluster = cluster_in(Path(directory))
        for node in cluster:
            node.variables = variables
        try:
            write(cluster, Path(directory), released.RELEASES[version].level)
        finally:
            cluster.close()
        with tarfile.open(archive_of(version), "x:xz") as archive:
            for node in cluster:
                assert f"version={version}" in node.says()
                archive.add(node.data_dir, node.node_id)


if __name__ == "__main__":
    main(sys.argv[1])

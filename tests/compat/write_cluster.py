"""Store the data of two shards and of Celery, as the last release's own nodes and clients write it.

Run `python -m tests.compat.write_cluster`.
Nothing in the data expires, so its tests do not depend on the date.
"""

import asyncio
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from kombu import Exchange, Queue

import distlog
from tests.support import released
from tests.support.paths import ROOT
from tests.support.process_cluster import DISTLOG, ProcessCluster
from tests.support.release_data import archive_of
from tests.system.celery.project import TIMEOUT_S, Project, wait

# The values of the topic `spread`, by partition.
VALUES = [[b"%d of %d" % (number, partition) for number in range(20)] for partition in range(2)]
# The source of the mirror topic `copied` has trimmed the records before this offset.
MIRROR_START = 4
# The jobs of the ordered queue `shop`.  The first letter is the key.
JOBS = [b"a0", b"b0", b"a1", b"b1", b"a2"]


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


def write_mirrored(
    cluster: ProcessCluster, source: ProcessCluster, part: slice, topic: str = "copied"
) -> None:
    """Write some values to the source's topic, and let `distlog mirror` copy them."""
    with distlog.SyncClient(source.addresses) as log:
        log.create_topic(topic, exist_ok=True)
        for value in VALUES[0][part]:
            end = log.produce(topic, value) + 1
        log.trim_topic(topic, start_offset=MIRROR_START)
    arguments = [source["n1"].kafka_address, "--topics", topic, "--server", cluster.addresses]
    with (
        distlog.SyncClient(cluster.addresses) as log,
        subprocess.Popen([*DISTLOG, "mirror", *arguments]) as command,
    ):

        def has_copy() -> bool:
            ends = {each.name: each.high_watermark for each in log.list_topics()}
            return ends.get(topic) == end

        try:
            wait(has_copy, "the copy")
        finally:
            command.terminate()


def write_promoted(cluster: ProcessCluster, source: ProcessCluster) -> None:
    """Copy the source's topic `promoted`, and make the copy writable."""
    write_mirrored(cluster, source, slice(None), "promoted")
    arguments = [source["n1"].kafka_address, "--topics", "promoted", "--server", cluster.addresses]
    arguments += ["--groups", "", "--promote"]
    subprocess.run([*DISTLOG, "mirror", *arguments], check=True, timeout=TIMEOUT_S)


def write_blocked(log: distlog.SyncClient) -> None:
    """Finish the jobs of key b, and let the first job of key a fail, which blocks the others."""
    log.create_topic("changes")
    with log.queue("changes", group="shop", ordered=True) as jobs:
        for value in JOBS:
            log.produce("changes", value, key=value[:1])
        failing = next(jobs)
        assert failing.value == b"a0"
        failing.retry(delay_s=10, reason="try later")
        for value in (b"b0", b"b1"):
            job = next(jobs)
            assert job.value == value
            job.accept()
    assert log.describe_queue("shop").blocked_count == 2


def write_paused(log: distlog.SyncClient) -> None:
    """Finish one job of the queue `mailer`, and leave another one waiting behind a pause."""
    log.create_topic("mails")
    with log.queue("mails", group="mailer") as jobs:
        log.produce("mails", b"sent")
        next(jobs).accept()
    log.pause_queue("mailer")
    log.produce("mails", b"held")


def write(cluster: ProcessCluster, source: ProcessCluster, directory: Path) -> None:
    """Write one half of the records before a checkpoint, and the other half before a kill."""
    for each in (cluster, source):
        each.start()
        asyncio.run(each.all_ready())
    with distlog.SyncClient(cluster.addresses) as log, project_of(cluster, directory) as project:
        log.create_topic("spread", partition_count=2, shards=[0, 1])
        write_records(log, slice(10))
        write_tasks(log, project)
        write_priorities(project)
        write_moved(log, "moved-early")
        write_mirrored(cluster, source, slice(10))
        write_promoted(cluster, source)
        asyncio.run(cluster.terminate())
        cluster.start()
        asyncio.run(cluster.all_ready())
        write_records(log, slice(10, None))
        write_moved(log, "moved-late")
        write_mirrored(cluster, source, slice(10, None))
        write_blocked(log)
        write_paused(log)


def main() -> None:
    version = released.LAST_RELEASE
    source = released.RELEASES[version].source
    variables = released.variables(source)
    if not Path(distlog.__file__).is_relative_to(source):
        # Begin again with the release's client.  Celery's processes inherit the path.
        variables["PYTHONPATH"] += f":{ROOT}"
        os.execve(sys.executable, [sys.executable, __file__], os.environ | variables)
    with tempfile.TemporaryDirectory() as directory:
        cluster = cluster_in(Path(directory))
        mirrored = ProcessCluster(Path(directory, "mirrored"), ["n1"])
        mirrored.serve_kafka()
        for node in (*cluster, *mirrored):
            node.variables = variables
        try:
            write(cluster, mirrored, Path(directory))
        finally:
            cluster.close()
            mirrored.close()
        with tarfile.open(archive_of(version, "cluster"), "x:xz") as archive:
            for node in cluster:
                assert f"version={version}" in node.says()
                archive.add(node.data_dir, node.node_id)


if __name__ == "__main__":
    main()

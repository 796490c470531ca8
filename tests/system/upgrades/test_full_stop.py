"""All nodes of a release are killed.  This version goes on with everything that they have left."""

import asyncio
import subprocess
import sys

import duckdb
import pytest

from distlog import SyncClient
from distlog.base.levels import HIGHEST_LEVEL
from distlog.cli.main import main
from tests.support.process_cluster import NODE_IDS, environment, until
from tests.support.released import RELEASES, variables
from tests.system.stores.stories import OLD_WRITER, QUICK, VALUES, until_dropped

# Archives came with 0.3.0, and queues and exports with 0.4.0.
VERSIONS = list(RELEASES)[2:]
# A group and a queue each finish the first four records.
PROGRAM = f"""{OLD_WRITER}
    with log.consume("events", group="readers") as records:
        for _ in range(4):
            next(records)
        records.commit()
    if hasattr(log, "queue"):
        with log.queue("events", group="workers") as jobs:
            for _ in range(4):
                next(jobs).accept()
"""


@pytest.mark.parametrize("version", VERSIONS)
def test_archives_groups_queues_and_exports_go_on(version, make_cluster, tmp_path):
    is_first = version == VERSIONS[0]
    released = variables(RELEASES[version].source)
    store = tmp_path / "store"
    store.mkdir()
    cluster = make_cluster(NODE_IDS if is_first else ["n1"], *QUICK, "--object-store", str(store))
    export = ["export", "events", str(tmp_path / "lake"), "--server", cluster.addresses]

    def run_released(*arguments):
        subprocess.run([sys.executable, *arguments], env=environment() | released, check=True)

    async def has_risen():
        statuses = await cluster.statuses(cluster.nodes)
        return {each and each.level for each in statuses.values()} == {HIGHEST_LEVEL}

    for node in cluster:
        node.variables = released
    cluster.start()
    asyncio.run(cluster.all_ready())
    run_released("-c", PROGRAM, cluster.addresses)
    if not is_first:
        run_released("-m", "distlog", *export)
    for node in cluster:
        asyncio.run(until_dropped(node))
        assert f"version={version}" in node.says()
        node.variables = {}
    cluster.kill()
    cluster.start()
    asyncio.run(cluster.all_ready())
    asyncio.run(until(has_risen, "all nodes have the highest level"))

    values = [*VALUES, b"new"]
    with SyncClient(cluster.addresses) as log:
        assert log.produce("events", b"new") == len(VALUES)
        assert [each.value for each in log.consume("events", end="latest")] == values
        with log.consume("events", group="readers", end="latest") as records:
            assert [each.value for each in records] == values[4:]
        with log.queue("events", group="workers", until_empty=True) as jobs:
            offsets = []
            jobs.run(lambda job: offsets.append(job.offset))
        assert sorted(offsets) == list(range(0 if is_first else 4, len(values)))
    assert main(export) == 0
    rows = duckdb.sql(f"select _value from '{tmp_path}/lake/*/*/*.parquet' order by _offset")
    assert [value for (value,) in rows.fetchall()] == values

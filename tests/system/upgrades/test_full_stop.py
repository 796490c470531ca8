"""All nodes of a release are killed.  This version goes on with everything that they have left."""

import asyncio

import duckdb
import pytest

from distlog import SyncClient
from distlog.base.levels import HIGHEST_LEVEL
from distlog.cli.main import main
from tests.compat.write_upgrades import write_killed
from tests.support.process_cluster import NODE_IDS, until
from tests.support.release_data import releases_since, unpack
from tests.support.released import LAST_RELEASE
from tests.system.stores.stories import QUICK, VALUES


@pytest.mark.parametrize("version", releases_since("0.3.0"))
def test_archives_groups_queues_and_exports_go_on(version, make_cluster, tmp_path):
    # Archives came with 0.3.0, and queues and exports with 0.4.0.
    is_first = version == "0.3.0"
    left = tmp_path / "left"
    if version == LAST_RELEASE:
        write_killed(left)
    else:
        unpack(version, "killed", left)
    flags = *QUICK, "--object-store", str(left / "store")
    cluster = make_cluster(NODE_IDS if is_first else ["n1"], *flags)

    async def has_risen():
        statuses = await cluster.statuses(cluster.nodes)
        return {each and each.level for each in statuses.values()} == {HIGHEST_LEVEL}

    for node in cluster:
        node.place(left / node.node_id)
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
    assert main(["export", "events", str(left / "lake"), "--server", cluster.addresses]) == 0
    rows = duckdb.sql(f"select _value from '{left}/lake/*/*/*.parquet' order by _offset")
    assert [value for (value,) in rows.fetchall()] == values

"""A backup has the schemas, and a restored cluster reuses no id that the old cluster may have."""

import pytest

import distlog
from distlog.cli.main import main
from tests.simulation.backups.instants import Instant, take
from tests.support.registry import add_schema, record
from tests.support.stores import store_at
from tests.support.stories import simulated, wait_for_leader


@pytest.mark.parametrize("count", [0, 2], ids=["before the first schema", "with schemas"])
def test_ids_skip_after_a_restore(tmp_path, count):
    texts = [record(f"R{each}") for each in range(count)]
    url = str(tmp_path / "store")
    (tmp_path / "store").mkdir()

    async def story(cluster):
        log = await wait_for_leader(cluster)
        for number, text in enumerate(texts):
            await add_schema(log, f"s{number}", text)
        take(store_at(url), await Instant.of_node(log))

    simulated(story, names=("n1",))
    assert main(["restore", url, "--data-dir", str(tmp_path / "data")]) == 0
    with distlog.open(tmp_path / "data") as client:
        new = [record("New"), record("Newer")]
        ids = [
            client.register_schema(f"t{n}", each).schema_id for n, each in enumerate(texts + new)
        ]
        assert ids == [*range(1, count + 1), ids[count], ids[count] + 1]
        assert 1_000_000 < ids[count] - count <= 2_000_000
        assert len(client.list_schemas("s")) == count

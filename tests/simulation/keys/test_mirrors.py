"""A mirror has a key index only as long as its source checks the keys."""

import pytest

from distlog.base.config_names import KEY_INDEX
from distlog.errors import InvalidRequest
from distlog.state.configs import REMOTE_STORAGE, TAKES_DEAD_LETTERS
from distlog.state.configuration import CLUSTER_ID_LENGTH
from tests.simulation.keys.keyed import INDEXED, key_in, values
from tests.simulation.mirror.fake_source import Stored, simulated
from tests.support.running import run_by
from tests.support.stories import THREE


@run_by(simulated)
async def test_mirror_drops_the_index_before_it_grows(sites):
    client = sites.client
    sites.source.cluster_id = "a" * CLUSTER_ID_LENGTH
    key = key_in(0, 2)
    sites.source.create("t", 2, INDEXED).append(Stored(b"v", key))
    await sites.run(2)
    assert await values(client, key) == [b"v"]
    with pytest.raises(InvalidRequest, match="read-only mirror"):
        await client.produce("t", b"v", key=key, if_offset=0)
    _, logs, configs = sites.source.by_name["t"]
    del configs[KEY_INDEX]
    logs.append(type(logs[0])())
    await sites.run(2)
    assert len((await client.describe_topic("t")).partitions) == 3
    with pytest.raises(InvalidRequest, match="no key index"):
        await client.history("t", key)


@run_by(simulated)
async def test_flag_gives_a_mirror_no_index(sites):
    sites.source.cluster_id = "a" * CLUSTER_ID_LENGTH
    sites.source.create("t", 2)
    await sites.run(2, configs=INDEXED)
    assert sites.count(f"--set {KEY_INDEX} is left out")
    assert KEY_INDEX not in (await sites.client.describe_topic("t")).configs


@pytest.mark.parametrize("name", [REMOTE_STORAGE, TAKES_DEAD_LETTERS])
@run_by(simulated)
async def test_flag_that_excludes_the_index_stops_no_topic(sites, *, name):
    sites.source.cluster_id = "a" * CLUSTER_ID_LENGTH
    sites.source.create("t", 1, INDEXED).append(Stored(b"v", b"k"))
    await sites.run(2, configs={name: "true"})
    assert sites.count(f"--set {name}=true is left out")
    assert await values(sites.client, b"k") == [b"v"]


@pytest.mark.parametrize("old_nodes", [THREE, ("n3",)], ids=["old leader", "new leader"])
def test_target_without_indexes_copies_the_records(old_nodes):
    async def story(sites):
        client = sites.client
        if old_nodes != THREE:
            await client.transfer_leadership("n1")
        sites.source.cluster_id = "a" * CLUSTER_ID_LENGTH
        sites.source.create("new", 1, INDEXED)
        sites.source.create("changed", 1, {})
        await sites.run(2)
        for name in "new", "changed":
            _, logs, configs = sites.source.by_name[name]
            configs.update(INDEXED)
            logs[0].append(Stored(b"v", b"k"))
        await sites.run(2)
        for name in "new", "changed":
            assert sites.count(f"topic {name} cannot have {KEY_INDEX}=true here")
            assert [each.value async for each in client.consume(name, end="latest")] == [b"v"]

    simulated(story, names=THREE, released=old_nodes)

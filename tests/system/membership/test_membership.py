"""Real nodes join and leave a cluster: by flags, by commands, under load, and after failures."""

import pytest

from distlog.client.client import Client
from tests.support.process_cluster import NodeProcess, until
from tests.system.file_systems import MIB
from tests.system.member_changes import (
    SIX,
    MakeGrowing,
    all_vote,
    come_by,
    members,
    removed,
    same_records,
)
from tests.system.short_journals import JOURNAL, check_equal, load
from tests.system.writers import Writers


async def test_three_nodes_form_and_restart_with_same_flags(make_growing: MakeGrowing) -> None:
    cluster = make_growing(("n1", "n2", "n3"))
    cluster.start("n3", "n2", "n1")
    await all_vote(cluster, "n1", "n2", "n3")
    async with Client(cluster.addresses) as client:
        await client.produce(b"kept")
    listed = await cluster.servers("n2")
    assert listed is not None
    assert [server.id for server in listed] == ["n1", "n2", "n3"]
    assert all(server.rpc_addr == cluster[server.id].address for server in listed)
    await cluster.terminate()
    identities = [(node.data_dir / "node.json").read_bytes() for node in cluster]
    cluster.start()
    await all_vote(cluster, "n1", "n2", "n3")
    await cluster.reach(1)
    assert identities == [(node.data_dir / "node.json").read_bytes() for node in cluster]
    # The flags no longer have an effect, and may be omitted.
    cluster.kill("n1", "n2")
    for node_id in ("n1", "n2"):
        come_by(cluster, node_id)
    cluster.start("n1", "n2")
    await cluster.leader()


@pytest.mark.full
async def test_grows_to_five_and_shrinks_to_one_under_load(make_growing: MakeGrowing) -> None:
    cluster = make_growing()
    cluster.start("n1")
    await cluster.leader("n1")
    async with Writers(cluster) as writers:
        await writers.more()
        for count, node_id in enumerate(("n2", "n3", "n4", "n5"), 2):
            cluster.start(node_id)
            await all_vote(cluster, *SIX[:count])
            await writers.more()
        for node_id in ("n1", "n3", "n5", "n2"):
            await removed(cluster, node_id)
            cluster.kill(node_id)
            await writers.more()
        await writers.finish()
        assert await members(cluster, voters=True) == ["n4"]
        await same_records(cluster, writers, "n4")


async def test_removed_or_wiped_node_rejoins_when_empty(make_growing: MakeGrowing) -> None:
    cluster = make_growing(("n1", "n2", "n3"))
    cluster.start()
    await all_vote(cluster, "n1", "n2", "n3")
    async with Client(cluster.addresses) as client:
        await client.produce(b"kept")
    name = (await cluster.followers())[0]
    node = cluster[name]
    before = (node.data_dir / "node.json").read_bytes()
    cluster.kill(name)
    node.wipe()
    cluster.start(name)
    await says(node, "remove that one first (distlog cluster remove)")
    await removed(cluster, name)
    await all_vote(cluster, "n1", "n2", "n3")
    assert (node.data_dir / "node.json").read_bytes() != before
    await cluster.reach(1)

    await removed(cluster, name)
    await says(node, "was removed from the cluster", "--join")
    cluster.kill(name)
    node.output.unlink()
    # Its directory stays refused.
    cluster.start(name)
    await says(node, "was removed from the cluster", "--join")
    assert name not in await members(cluster, voters=True)


async def says(node: NodeProcess, *words: str) -> None:
    async def has_said() -> bool:
        return all(each in node.says() for each in words)

    await until(has_said, f"{node.node_id} says {words}")


async def test_fixed_set_accepts_joiner_and_join_flags(make_growing: MakeGrowing) -> None:
    """With the join flags, a node lacks the peer addresses and asks at the client addresses."""
    cluster = make_growing(SIX[:4])
    ways = {node.node_id: node.arguments[-2:] for node in cluster}
    peers = ",".join(f"{each}={cluster[each].peer_address}" for each in SIX[:3])
    for node_id in SIX[:3]:
        come_by(cluster, node_id, "--peers", peers)
    cluster.start("n1", "n2", "n3")
    await cluster.leader("n1", "n2", "n3")
    cluster.start("n4")
    await all_vote(cluster, *SIX[:4])
    async with Client(cluster.addresses) as client:
        await client.produce(b"kept")
    cluster.kill()
    for node_id in SIX[:3]:
        come_by(cluster, node_id, *(("--bootstrap",) if node_id == "n1" else ways[node_id]))
    cluster.start()
    await all_vote(cluster, *SIX[:4])
    await cluster.leader()
    await cluster.reach(1)


@pytest.mark.full
async def test_late_joiner_gets_snapshot_and_replaces_voter(make_growing: MakeGrowing) -> None:
    cluster = make_growing(SIX[:4], *JOURNAL)
    cluster.start("n1", "n2", "n3")
    await all_vote(cluster, "n1", "n2", "n3")
    await load(cluster, 36 * MIB)
    cluster.start("n4")
    await all_vote(cluster, *SIX[:4])
    assert cluster["n4"].says().count("going over to a copied checkpoint") == 1
    await removed(cluster, await cluster.leader())
    left = await members(cluster, voters=True)
    assert len(left) == 3
    assert "n4" in left
    await cluster.terminate(*set(SIX[:4]).difference(left))
    await load(cluster, MIB)
    await check_equal(cluster, *left)

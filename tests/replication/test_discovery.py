"""Discovery adds a node: an empty node finds a member, becomes a voter, and gets the records."""

from distlog.client import Client
from tests.support.process_cluster import until
from tests.system.member_changes import MakeGrowing, all_vote, come_by


async def test_node_finds_member_by_dns_and_joins(make_growing: MakeGrowing) -> None:
    cluster = make_growing(("n1", "n2", "n3"))
    # An IP address is a name that resolves to itself.
    name = f"dns://{cluster['n1'].address}"
    come_by(cluster, "n1", "--bootstrap", "--discovery", name)
    for node_id in ("n2", "n3"):
        come_by(cluster, node_id, "--discovery", name)
    cluster.start("n2", "n3")

    async def say_that_they_wait() -> bool:
        said = "DNS discovery has a problem"
        return all(said in cluster[node_id].says() for node_id in ("n2", "n3"))

    await until(say_that_they_wait, "they wait for the first")
    cluster.start("n1")
    await all_vote(cluster, "n1", "n2", "n3")
    await cluster.terminate()
    cluster.start()
    await cluster.leader("n1", "n2", "n3")


async def test_gossip_is_default_and_mixes_with_others(make_growing: MakeGrowing) -> None:
    cluster = make_growing(("n1", "n2", "n3"))
    cluster.start("n1", "n2")
    await all_vote(cluster, "n1", "n2")
    come_by(cluster, "n3", "--join", cluster["n1"].address)
    cluster["n3"].arguments += ["--discovery", f"dns://{cluster['n1'].address}"]
    cluster.start("n3")
    await all_vote(cluster, "n1", "n2", "n3")
    async with Client(cluster.addresses) as client:
        for number in range(200):
            await client.produce(b"%d" % number)
    await cluster.reach(200)
    for node in cluster:
        assert "peer refused" not in node.says()
        assert "broke the protocol" not in node.says()

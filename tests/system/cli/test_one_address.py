"""The commands and the client at one node, while no advertised address is reachable."""

import asyncio
import json

from distlog import Client, SyncClient
from tests.support.commands import distlog
from tests.support.fake_cluster import FakeCluster, FakeNode
from tests.support.hidden_nodes import hide
from tests.support.process_cluster import until
from tests.unit.client.transport.forwarder import Forwarder


async def run(address, command, stdin="", *, code=0):
    done = await distlog(*command.split(), "--server", address, stdin=stdin.encode())
    assert done.code == code, (command, done.output, done.error)
    return done.output.decode() or done.error


def use_client(address):
    with SyncClient(address) as client:
        with client.transaction() as transaction:
            transaction.produce("t", b"1", key=b"k")
        with client.table("t") as table:
            table.put(b"other", b"2")
            assert dict(table) == {b"k": b"1", b"other": b"2"}
        with client.producer("t") as producer:
            producer.produce(b"job")
        jobs = []
        client.queue("t", group="q", until_empty=True).run(lambda job: jobs.append(job.value))
        assert sorted(jobs) == [b"1", b"2", b"a", b"b", b"job"]


async def use_topic(address, tmp_path, flags=""):
    await run(address, f"topic create t {flags}")
    await run(address, "produce --topic t", "a\nb\n")
    assert await run(address, "consume --topic t --group g") == "a\nb\n"
    await asyncio.to_thread(use_client, address)
    await run(address, f"backup {tmp_path / 'backups'}")


async def test_commands_work_through_a_follower(cluster, tmp_path):
    advertised = hide(cluster)
    cluster.start()
    await cluster.all_ready()
    entry, other = await cluster.followers()
    address = cluster[entry].address
    assert "leads 3 nodes" in await run(address, "cluster wait")
    await use_topic(address, tmp_path)
    nodes = json.loads(await run(address, "cluster status --json"))["nodes"]
    assert sorted(each["role"] for each in nodes) == ["follower", "follower", "leader"]
    findings = json.loads(await run(address, "doctor --json", code=4))["findings"]
    assert [each["check"] for each in findings if each["severity"] == "error"] == ["address"] * 3
    async with Forwarder(address) as tunnel:
        done = await distlog("doctor", "--json", "--server", tunnel.address)
        assert "skipping the advertised addresses of n1, n2, n3" in done.error
        assert "error" not in [each["severity"] for each in json.loads(done.output)["findings"]]
        # One address that works shows that the others should work too.
        async with Forwarder(address, advertised[entry]):
            await run(tunnel.address, "doctor", code=4)
    assert "n9" in await run(address, "leave --node n9", code=1)
    leader = await cluster.leader()
    # The node that leaves calls the leader at its advertised address.
    async with Forwarder(cluster[leader].address, advertised[leader]):
        assert f"{other} is no longer a member" in await run(address, f"leave --node {other}")
        await cluster[other].wait_for_exit()
        # The leader is the first to close its connection to a removed node.
        assert "no longer a member" in await run(cluster[leader].address, f"leave --node {entry}")
        await cluster[entry].wait_for_exit()


async def test_members_that_advertise_a_balancer_stay_apart(make_cluster):
    cluster = make_cluster(("n1", "n2"))
    async with Forwarder(cluster["n1"].address) as balancer:
        for node in cluster:
            node.arguments += ["--advertise", balancer.address]
        cluster.start()
        await cluster.all_ready()
        (follower,) = await cluster.followers()
        balancer.redirect(cluster[follower].address)
        await run(balancer.address, "produce", "a\n")
        nodes = json.loads(await run(balancer.address, "cluster status --json"))["nodes"]
        assert sorted(each["role"] for each in nodes) == ["follower", "leader"]
        assert "as another member does" in await run(balancer.address, "doctor", code=3)


async def test_commands_work_through_another_shard(make_cluster, tmp_path):
    cluster = make_cluster(("n1",), shards=2)
    advertised = hide(cluster)
    cluster.start()
    await cluster.all_ready()
    address = cluster["n1"].address
    assert "s1n1 leads" in await run(address, "cluster wait --shard 1")
    await use_topic(address, tmp_path, "--shards 1")
    assert "leader" in await run(address, "cluster members --shard 1")
    assert "leader" in await run(cluster["s1n1"].address, "cluster status")

    async with Client(cluster["s1n1"].address) as client:
        old_id = (await client.node_status(cluster["s1n1"].address)).cluster_id
    await cluster.terminate("s1n1")
    new = make_cluster(("s1n2",), "--shard", "1", "--first-shard", cluster["n1"].peer_address)
    new.start()

    async def plan():
        done = await distlog("shard", "replace", "1", "--dry-run", "--server", address)
        return b"This replaces" in done.output and done

    assert f"no answer from {advertised['s1n1']}" in (await until(plan, "a plan")).error
    # Now the old group answers clients again, while no node can relay a call to it.
    async with FakeCluster(node_count=0, host=cluster["s1n1"].host) as old:
        old.cluster_id = old_id
        old.nodes.append(FakeNode(old, "s1n1"))
        old.nodes[0].address = advertised["s1n1"]
        await old.nodes[0].start()
        done = await distlog("shard", "replace", "1", "--yes", "--server", address)
        assert "may still acknowledge records" in done.error

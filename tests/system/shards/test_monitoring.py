"""A real Prometheus judges the dashboard and the alerts of a cluster with two leaders."""

import asyncio
from contextlib import ExitStack

from distlog.client import Client
from tests.support.console import Api
from tests.support.dashboard import queries
from tests.support.process_cluster import free_ports, until
from tests.support.prometheus import RULES, Prometheus, needs_prometheus

pytestmark = needs_prometheus

# These judge the machine that runs the test.
NOISY = {"DistlogLoopStalls", "DistlogSlowSync", "DistlogDiskFillsUp", "DistlogJournalDiskFillsUp"}


async def test_dashboard_and_alerts_cover_both_shards(make_cluster, tmp_path):
    cluster = make_cluster(["n1", "n2"])
    second = cluster.add_shard()
    cluster.serve_console()
    for node in cluster:
        node.arguments += ["--http-listen", node.http_address]
    (tmp_path / "journal").mkdir()
    cluster["s1n1"].arguments += ["--journal-dir", str(tmp_path / "journal")]
    cluster.start()
    await cluster.all_ready()
    host = cluster["n1"].host
    (tmp_path / "prometheus").mkdir()
    targets = [node.http_address for node in cluster]
    prometheus = Prometheus(tmp_path / "prometheus", host, free_ports(host, 1)[0], targets)
    api = Api(cluster["n1"].console_url)

    def fill():
        api.call("POST", "topics", {"name": "t", "partition_count": 2, "shards": "all"})
        for _ in range(10):
            api.call("POST", "topics/t/records", "x")
        api.call("POST", "groups/g/reset", {"to": "earliest", "topic": "t"})

    async def panel(name):
        return await prometheus.query(queries()[name])

    async def alerts():
        found = await prometheus.query("ALERTS")
        named = {(labels["alertname"], labels.get("shard")) for labels, _ in found}
        return {(name.removeprefix("Distlog"), shard) for name, shard in named if name not in NOISY}

    async def is_complete():
        await producer.produce(b"x")
        await client.read(await client.produce(b"x"))
        missing[:] = [each for each in missing if not await panel(each)]
        return not missing and await panel("Lag of consumer groups A") == [({"group": "g"}, 10)]

    async def has_noticed():
        expected = {("NoLeader", "1"), ("NotReady", "1"), ("ShardSilent", "1"), ("NodeDown", None)}
        return await alerts() == expected | {("TwoVoters", None)}

    # monitoring/test_monitoring.py covers the panels for Kafka and for queues.
    missing = [name for name in queries() if not name.startswith(("Kafka:", "Queues:"))]
    with ExitStack() as stack:
        prometheus.start(RULES.read_text("utf-8"))
        stack.callback(prometheus.stop)
        await asyncio.to_thread(fill)
        async with Client(cluster.addresses) as client, client.producer() as producer:
            await until(is_complete, "each panel has data", timeout_s=60)
        assert ({"topic": "t"}, 10) in await panel("High watermarks A")
        assert ({"kind": "voter"}, 4) in await panel("Members A")
        assert len(await panel("Leader A")) == len(await panel("Term and elections A")) == 2
        # ALERTS also has the alerts that still wait for their delay.
        assert await alerts() == {("TwoVoters", None), ("TwoVoters", "1")}
        second.kill("s1n2")
        await until(has_noticed, "the alerts name shard 1, and only that", timeout_s=60)

"""The console and the doctor notice followers that cannot reach each other."""

import asyncio

from distlog.cli.admin import doctor
from distlog.client.admin import routing_of
from tests.simulation.shards.http_site import on_site
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import followers, simulated, wait_for_leader


async def part_followers(cluster):
    """Cut the link between the two followers, and return the first one's name."""
    one, other = sorted(machine.name for machine in followers(cluster))
    cluster.network.block(one, other)
    cluster.network.block(other, one)
    await asyncio.sleep(8)
    return one


@run_by(on_site, 2, 3)
async def test_console_checks_each_shard(site):
    names = await asyncio.gather(part_followers(site.shards[0]), part_followers(site.shards[1]))
    findings = (await site.get("cluster/findings"))["findings"]
    found = [finding for finding in findings if finding["check"] == "failover"]
    assert [finding["subject"] for finding in found] == names
    assert all("can elect no leader" in finding["problem"] for finding in found)


@run_by(simulated)
async def test_doctor_reports_only_a_lasting_cut(cluster, *, monkeypatch):
    monkeypatch.setattr("distlog.base.runtime.TcpNetwork", lambda: cluster.network.host("doctor"))
    await wait_for_leader(cluster)
    name = await part_followers(cluster)
    async with client_of(cluster) as client:
        routing = routing_of(client)

        async def failover_findings():
            findings = await doctor.examine_nodes(routing, [await routing.leader()])
            return [(each.severity, each.subject) for each in findings if each.check == "failover"]

        assert await failover_findings() == [("error", name)]
        cluster.loop.call_later(0.1, cluster.network.heal)
        assert await failover_findings() == []

"""Callers of the HTTP API that wait for a quota, as the console does."""

import asyncio

import pytest

from distlog.security.policy import Permission
from distlog.server.common.quotas import BURST_S
from distlog.state.kinds.quotas import ChangeQuota
from distlog.state.quotas import QuotaEntity
from tests.simulation.consoles import Console, basic, consoles_of
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.stories import block, simulated, wait_for_leader

RATE = 10_000
TOPIC = "/v1/topics/default"


def now():
    return asyncio.get_running_loop().time()


def wait(seconds):
    return {"prefer": f"respond-async, wait={seconds}"}


async def limit(log, write=None, read=None, percentage=None):
    await log.admin.by_leader(ChangeQuota(QuotaEntity("*", ""), (write, read, percentage)))


def under_read_quota(body):
    """Run `body(console)` while a record of ten seconds has used up the quota."""

    async def story(cluster):
        log = await wait_for_leader(cluster)
        console = Console(cluster, cluster.machines["n1"], local_names=())
        await log.writes.propose_append(DEFAULT, block(b"x" * 10 * RATE))
        await limit(log, read=RATE)
        assert await console.ask("GET", f"{TOPIC}/records", {}) == 200
        await body(console)

    simulated(story, ("n1",))


@pytest.mark.parametrize("path", ["export", "tail?offset=0&follow=false"])
@run_by(under_read_quota)
async def test_stream_waits_for_an_earlier_debt(console, *, path):
    assert await console.ask("GET", f"{TOPIC}/{path}", wait(5)) == 429
    began_s = now()
    status, parts = await console.fetch("GET", f"{TOPIC}/{path}", {})
    assert status == 200
    assert b"x" * 10 * RATE in b"".join(parts)
    assert now() - began_s == pytest.approx(20 - BURST_S, abs=0.5)
    assert path != "export" or max(map(len, parts)) == RATE


@run_by(under_read_quota)
async def test_polled_tail_pays_afterwards(console):
    began_s = now()
    _, parts = await console.fetch("GET", f"{TOPIC}/tail?offset=0&follow=false", wait(10))
    assert b"x" * 10 * RATE in b"".join(parts)
    assert now() - began_s == pytest.approx(10 - BURST_S, abs=0.5)
    assert await console.ask("GET", f"{TOPIC}/tail?follow=false", wait(0)) == 429


@run_by(under_read_quota)
async def test_page_gets_its_turn_beside_an_export(console):
    export = asyncio.create_task(console.fetch("GET", f"{TOPIC}/export", {}))
    await asyncio.sleep(10.3)
    assert await console.ask("GET", f"{TOPIC}/records?size_max=1", {}) == 429
    assert await console.ask("GET", f"{TOPIC}/records?size_max=1", wait(5)) == 200
    assert not export.done()
    await export


@run_by(simulated)
async def test_write_waits_at_the_leader_and_obeys_new_rules(cluster):
    consoles, follower = await consoles_of(cluster)
    console = consoles[follower.name]
    log = await wait_for_leader(cluster)
    await limit(log, write=RATE)
    path = f"{TOPIC}/records"
    assert await console.ask("POST", path, basic("bob"), "x" * 6 * RATE) == 201
    assert await console.ask("POST", path, basic("bob") | wait(2), "x") == 429
    assert await console.ask("POST", path, basic("bob") | wait(5), "x" * 4 * RATE) == 201
    waiting = asyncio.create_task(console.ask("POST", path, basic("bob") | wait(5), "x"))
    await asyncio.sleep(1)
    await log.policy.change([], [Permission("bob", "*", "*")])
    began_s = now()
    assert await waiting == 403
    assert now() - began_s < 1


@run_by(simulated)
async def test_waiting_reads_end_with_their_rule(cluster):
    consoles, follower = await consoles_of(cluster)
    console = consoles[follower.name]
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"x" * 10 * RATE))
    await limit(log, read=RATE)
    assert await console.ask("GET", f"{TOPIC}/records", basic("bob")) == 200
    waiting = asyncio.gather(
        console.fetch("GET", f"{TOPIC}/export", basic("bob")),
        console.fetch("GET", f"{TOPIC}/tail?offset=0", basic("bob")),
        console.fetch("GET", f"{TOPIC}/records", basic("bob") | wait(10)),
    )
    await asyncio.sleep(1)
    await log.policy.change([], [Permission("bob", "*", "*")])
    async with asyncio.timeout(1):
        assert not any(b"xxx" in b"".join(parts) for _, parts in await waiting)


@run_by(simulated)
async def test_login_and_findings_get_through_without_time(cluster):
    consoles, _ = await consoles_of(cluster)
    log = await wait_for_leader(cluster)
    console = consoles[log.nodes().leader_id]
    await limit(log, percentage=1)
    for subject in ("", "alice"):
        console.services.meters.find(subject, "").worked(5)
    began_s = now()
    assert await console.log_in("alice") == 200
    assert await console.ask("GET", "/v1/rights", console.cookie) == 200
    assert await console.ask("GET", "/subjects", console.cookie | wait(0)) == 429
    assert now() - began_s < 1
    _, shown = await console.call("GET", "/v1/cluster/findings", console.cookie)
    assert shown["findings"][-1]["check"] == "quota"


@run_by(simulated, ("n1",))
async def test_quota_does_not_stop_emptying_halfway(cluster):
    log = await wait_for_leader(cluster)
    console = Console(cluster, cluster.machines["n1"], local_names=())
    await console.ask("POST", "/v1/topics", {}, {"name": "t", "partition_count": 40})
    for partition in range(40):
        await console.ask("POST", f"/v1/topics/t/records?partition={partition}", {}, "x")
    await limit(log, percentage=0.3)
    assert await console.ask("DELETE", "/v1/topics/t/records", {}) == 204

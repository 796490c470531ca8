"""A follower that cannot apply entries: its console passes on no outdated login.

Soon the follower refuses all logins and reads.
"""

import asyncio

import pytest

from distlog.cluster.replica.staleness import LAG_MAX_S, LEADERLESS_S
from distlog.errors import NoLeader, NotLeader
from distlog.server.http.gateway import Caller
from tests.simulation.consoles import Console, basic, consoles_of, fill
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import followers, log_of, records_of, simulated, wait_for_leader
from tests.support.users import user_with

RECORDS = "/v1/topics/default/records"


@pytest.mark.parametrize("change", ["removed", "new password"])
@run_by(simulated)
async def test_leader_refuses_an_outdated_login(cluster: SimulatedCluster, *, change: str) -> None:
    consoles, follower = await consoles_of(cluster)
    console = consoles[follower.name]
    log = await wait_for_leader(cluster)
    await fill(cluster, follower)
    if change == "removed":
        await log.users.remove("alice")
    else:
        await log.users.set(user_with("alice", "another password"))
    for login in (basic("alice"), console.cookie):
        assert await console.ask("POST", RECORDS, login, "alice") == 401
        assert await console.ask("POST", "/v1/topics", login, {"name": "hers"}) == 401
        assert await console.ask("GET", "/v1/groups", login) == 401
    assert log.reads.partition_counts() == {"default": 1}
    notes = consoles[log.nodes().leader_id].audit.notes
    assert {(each["subject"], each["outcome"]) for each in notes} == {("alice", "DENIED")}
    for name in ("bob", "rescue"):
        assert await console.ask("POST", RECORDS, basic(name), name) == 201
    written = [each for each in await records_of(log) if any(each)]
    assert written == [b'"bob"', b'"rescue"']


@run_by(simulated)
async def test_stale_follower_refuses_logins_and_reads_until_it_catches_up(
    cluster: SimulatedCluster,
) -> None:
    consoles, follower = await consoles_of(cluster)
    console = consoles[follower.name]
    log = log_of(follower)
    await fill(cluster, follower)
    await asyncio.sleep(LAG_MAX_S - 3)
    assert await console.ask("GET", "/v1/topics", console.cookie) == 200
    assert log.readiness().is_ready
    await asyncio.sleep(3)
    assert "refuses authentication and reads" in log.readiness().text
    assert not log.readiness().is_ready
    assert await console.log_in("bob") == 503
    for login in (basic("alice"), basic("rescue"), console.cookie, {}):
        for path in (RECORDS, "/v1/topics", "/v1/cluster"):
            assert await console.ask("GET", path, login) == 503
    calls = console.services.calls.unary
    caller = Caller("alice", "")
    for method in ("Log.Consume", "Cluster.ListUsers"):
        with pytest.raises(NoLeader, match="behind its leader"):
            await calls[f"log.v1.{method}"](b"", caller)
    with pytest.raises(NotLeader):
        await calls["log.v1.Log.Produce"](b"", caller)
    follower.disk.capacity = None
    assert await cluster.wait_until(lambda: log.readiness().is_ready, "caught up")
    assert await console.ask("GET", "/v1/topics", console.cookie) == 200


@run_by(simulated)
async def test_stale_follower_serves_without_a_leader_but_not_in_an_election(
    cluster: SimulatedCluster,
) -> None:
    consoles, follower = await consoles_of(cluster)
    console = consoles[follower.name]
    policy = log_of(follower).policy
    await fill(cluster, follower)
    await asyncio.sleep(LAG_MAX_S + 1)
    seen = [policy.is_stale]
    policy.changed.append(lambda: seen.append(policy.is_stale))
    others = set(cluster.machines) - {follower.name}
    cluster.network.partition([follower.name], others)
    assert await cluster.wait_until(lambda: not log_of(follower).has_leader, "no leader")
    await asyncio.sleep(LEADERLESS_S - 1)
    assert seen == [True]
    await asyncio.sleep(1.5)
    for path in ("/v1/topics", "/v1/cluster"):
        assert await console.ask("GET", path, basic("bob")) == 200
    cluster.network.heal()
    assert await cluster.wait_until(lambda: log_of(follower).has_leader, "a leader")
    await asyncio.sleep(0.5)
    assert seen == [True, False, True]


@run_by(simulated)
async def test_full_follower_of_an_idle_cluster_is_not_stale(cluster: SimulatedCluster) -> None:
    consoles, follower = await consoles_of(cluster)
    follower.disk.capacity = follower.disk.used
    await asyncio.sleep(2 * LAG_MAX_S)
    assert await consoles[follower.name].ask("GET", "/v1/topics", basic("bob")) == 200


@run_by(simulated)
async def test_first_user_logs_in_at_a_follower_at_once(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    follower = followers(cluster)[0]
    console = Console(cluster, follower, local_names=())
    await asyncio.sleep(1)
    assert await console.log_in("alice") == 401
    await log.users.set(user_with("alice", "a password"))
    assert not log_of(follower).users.all()
    assert await console.log_in("alice") == 200

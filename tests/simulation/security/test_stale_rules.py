"""Whether restarted and joining nodes decide about permissions before they have caught up."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from distlog.errors import NoLeader
from distlog.security.authorizer import Authorizer
from distlog.security.policy import Action, Permission
from distlog.server.common.authorization import follow_policy
from tests.support.authorizers import knows_policy
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import cut_off, followers, log_of, simulated, wait_for_leader
from tests.support.users import user_with

ROOT = Permission("root", "*", "*")
MALLORY = Permission("mallory", "*", "*")
QUESTION = ("mallory", Action.CONSUME, "orders")


@asynccontextmanager
async def authorizer_of(machine: Machine, *, is_strict: bool = False) -> AsyncIterator[Authorizer]:
    log = log_of(machine)
    authorizer = Authorizer()
    following = asyncio.create_task(
        follow_policy(log.policy, authorizer, is_strict=is_strict, users=log.users)
    )
    await asyncio.sleep(0)
    try:
        yield authorizer
    finally:
        following.cancel()


@pytest.mark.parametrize("protection", ["rules", "users", "certificates", "none"])
@run_by(simulated, checkpoint_interval_s=3600)
async def test_restarted_node_decides_alone_only_if_open(
    cluster: SimulatedCluster, *, protection: str
) -> None:
    log = await wait_for_leader(cluster)
    await asyncio.sleep(1)
    if protection == "rules":
        await log.policy.change((ROOT, MALLORY), ())
    elif protection == "users":
        await log.users.set(user_with("alice", "a password"))
    # No regular checkpoint is due, and the node crashes: the first rule or user must have
    # caused one.
    await asyncio.sleep(1)
    machine = followers(cluster)[0]
    machine.crash()
    await log.policy.change((ROOT,), (MALLORY,))
    cut_off(cluster, machine)
    await machine.start()
    async with authorizer_of(machine, is_strict=protection == "certificates") as authorizer:
        await asyncio.sleep(3)
        if protection == "none":
            assert authorizer.is_allowed(*QUESTION)
        else:
            assert not authorizer.is_joining
            with pytest.raises(NoLeader):
                authorizer.is_allowed(*QUESTION)
        cluster.network.heal()
        assert await cluster.wait_until(lambda: log_of(machine).policy.has_caught_up, "caught up")
        assert not authorizer.is_allowed(*QUESTION)
        assert authorizer.is_allowed("root", Action.CONSUME, "orders")


@run_by(simulated, names=("n1",), spares=("n2",), is_fixed=False)
async def test_joining_node_is_never_open(cluster: SimulatedCluster) -> None:
    await (await wait_for_leader(cluster)).policy.change((ROOT,), ())
    machine = cluster.machines["n2"]
    machine.way = "join"
    cluster.unused.discard("n2")
    cut_off(cluster, machine)
    await machine.start()
    async with authorizer_of(machine) as authorizer:
        seen = [authorizer.is_open]
        authorizer.changed.append(lambda: seen.append(authorizer.is_open))
        assert authorizer.is_joining
        cluster.network.heal()
        assert await cluster.wait_until(lambda: knows_policy(authorizer), "caught up")
        assert not any(seen)
        assert not authorizer.is_allowed(*QUESTION)

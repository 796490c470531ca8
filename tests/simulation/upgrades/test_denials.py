"""Denials and whole subjects begin with level 11, and reach every node."""

import asyncio

import pytest

from distlog.errors import UpgradeNeeded
from distlog.security.authorizer import Authorizer
from distlog.security.policy import Action, Denial, Permission
from distlog.server.common.authorization import follow_policy
from tests.simulation.member_changes import lead, upgrade
from tests.support.running import run_by
from tests.support.simulated_shards import sharded
from tests.support.stories import THREE, log_of, simulated, wait_for_leader

ROOT = Permission("root", "*", "*")
WHOLE = Permission("CN=alice", "topic:*", "consume")
DENIAL = Denial("alice", "pay", "consume")


async def readable_at(machine):
    """Return a function that lists the topics which alice may read at this node."""
    authorizer = Authorizer()
    await follow_policy(log_of(machine).policy, authorizer, is_strict=True)
    return lambda: [
        topic
        for topic in ("bills", "pay")
        if authorizer.is_allowed("alice", Action.CONSUME, topic, frozenset({"CN=alice"}))
    ]


@run_by(simulated, released=THREE)
async def test_both_wait_for_the_last_node(cluster):
    await wait_for_leader(cluster)
    await upgrade(cluster, "n1")
    await upgrade(cluster, "n2")
    policy = log_of(cluster["n1"]).policy
    for leader_id in ("n3", "n1"):
        await lead(cluster, leader_id)
        await policy.catch_up()
        for added, removed in (([ROOT, DENIAL], []), ([ROOT], [DENIAL])):
            with pytest.raises(UpgradeNeeded):
                await policy.change_by_leader(added, removed)
    with pytest.raises(UpgradeNeeded):
        await policy.change([ROOT, DENIAL], [])
    assert not policy.current.rules
    await policy.change([ROOT, WHOLE], [])
    readable = await readable_at(cluster["n2"])
    assert readable() == []

    await upgrade(cluster, "n3")
    await cluster.wait_until(lambda: readable() == ["bills", "pay"], "the stored rule matches")
    await policy.change_by_leader([DENIAL], [])
    await cluster.wait_until(lambda: readable() == ["bills"], "the denial wins")


@run_by(sharded)
async def test_denial_holds_on_all_shards_after_a_power_cut(shards):
    log = await wait_for_leader(shards[0])
    await log.policy.change([ROOT, WHOLE, DENIAL], [])
    machines = shards.machines.values()
    for machine in machines:
        machine.crash()
    await asyncio.gather(*(machine.start() for machine in machines))
    await shards.ready()
    for machine in machines:
        assert (await readable_at(machine))() == ["bills"]

"""The replicated policy is the same on all nodes of a cluster, across restarts and absences."""

import asyncio

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import DistlogError
from distlog.security.authorizer import Authorizer
from distlog.security.policy import Action, Permission, Policy, RoleMembership
from distlog.server.common.authorization import follow_policy
from tests.simulation.short_journals import left_behind, simulated
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import wait_for_leader

ROOT = Permission("root", "*", "*")
ALICE = Permission("alice", "orders-*", "produce")
ROLE = RoleMembership("bob", "writers")


def policy_of(machine: Machine) -> Policy:
    assert machine.log is not None
    return machine.log.policy.current


async def agreed(cluster: SimulatedCluster, policy: Policy) -> None:
    """Wait until all nodes have this policy."""
    await cluster.wait_until(
        lambda: all(policy_of(each) == policy for each in cluster.machines.values()),
        "one policy everywhere",
    )


async def changed(cluster: SimulatedCluster, *added: Permission | RoleMembership) -> ReplicatedLog:
    log = await wait_for_leader(cluster)
    await log.policy.change(added, ())
    return log


@run_by(simulated)
async def test_policy_is_shared_and_survives_restart(cluster: SimulatedCluster) -> None:
    log = await changed(cluster, ROOT, ALICE)
    await log.policy.change((ROLE,), (ALICE,))
    await agreed(cluster, Policy((ROOT, ROLE)))
    await cluster.restart_all()
    await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
    await agreed(cluster, Policy((ROOT, ROLE)))


@run_by(simulated)
async def test_snapshot_carries_policy_and_changes_follow(cluster: SimulatedCluster) -> None:
    await changed(cluster, ROOT)
    log, away = await left_behind(cluster)
    await log.policy.change((ALICE,), ())
    await away.start()
    await agreed(cluster, Policy((ROOT, ALICE)))
    await log.policy.change((ROLE,), ())
    await agreed(cluster, Policy((ROOT, ALICE, ROLE)))


@run_by(simulated)
async def test_revocation_takes_effect_when_applied(cluster: SimulatedCluster) -> None:
    log = await changed(cluster, ROOT, ALICE)
    authorizers = []
    for machine in cluster.machines.values():
        assert machine.log is not None
        authorizer = Authorizer()
        await follow_policy(machine.log.policy, authorizer, is_strict=True)
        authorizers.append(authorizer)
    question = ("alice", Action.PRODUCE, "orders-1")
    assert all(each.is_allowed(*question) for each in authorizers)
    await log.policy.change((), (ALICE,))
    await cluster.wait_until(
        lambda: not any(each.is_allowed(*question) for each in authorizers), "denied by all"
    )


@run_by(simulated)
async def test_change_retried_after_failover_is_idempotent(cluster: SimulatedCluster) -> None:
    await changed(cluster, ROOT)
    leader = cluster.leader()
    assert leader is not None
    assert leader.log is not None
    pending = [asyncio.ensure_future(leader.log.policy.change((ALICE,), ())) for _ in range(3)]
    # The change is only proposed.
    await asyncio.sleep(0)
    await leader.stop()
    for each in pending:
        try:
            await each
        except DistlogError:
            # The change was refused, or its outcome is unknown.
            continue
    await changed(cluster, ALICE)
    await leader.start()
    await agreed(cluster, Policy((ROOT, ALICE)))

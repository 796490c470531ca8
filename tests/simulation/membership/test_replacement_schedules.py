"""Random schedules with spares, outages of discovery alone, and power cuts of all nodes.

Safety: a leader replaces a voter only after DEAD_AFTER_S of its own leadership without a frame
from that voter.  Liveness: a voter that does not return from a power cut is replaced.
"""

import asyncio
import math
from typing import Any

import pytest

from distlog.cluster.replica import members
from distlog.cluster.transport.limits import Channel
from tests.simulation.load import Trickle
from tests.simulation.member_changes import voters
from tests.simulation.membership.formation import BY_NAME, FIVE, start, unstarted, use_serf
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import records_of, wait_for_leader

DEAD_AFTER_S = 4.0
FAULT_COUNT = 8


class Schedule:
    """The faults of one seed, and the checks."""

    def __init__(self, cluster: SimulatedCluster, seed: int) -> None:
        self._cluster = cluster
        self._random = cluster.random
        self._now = cluster.loop.time
        self._target = 0 if seed % 2 else 3
        # The machine that discovery does not see, although it may run.
        self._hidden = ""
        # (receiver, sender) -> when the last frame arrived.
        self._heard_at: dict[tuple[str, str], float] = {}
        # Term -> when its leader made its first plan.
        self._elected_at: dict[int, float] = {}
        cluster.join_names = FIVE[:3]
        cluster.starting.append(self._watch)
        if seed % 3 == 1:
            use_serf(cluster, "own", FIVE[:3])
        elif seed % 3 == 2:
            self._use_dns()

    def _use_dns(self) -> None:
        async def resolve(_name: str) -> list[str]:
            return [each.name for each in self._cluster.used() if each.name != self._hidden]

        self._cluster.discovery = BY_NAME
        for machine in self._cluster.machines.values():
            machine._resolve = resolve

    async def run(self) -> None:
        cluster = self._cluster
        for name in FIVE[:3]:
            await start(cluster, cluster[name])
        await asyncio.sleep(5)
        await (await wait_for_leader(cluster)).admin.set_target(self._target)
        if self._target:
            await start(cluster, cluster["n4"])
        trickle = Trickle(cluster)
        writing = asyncio.ensure_future(trickle.run())
        faults = (self._hide, self._hide, self._take_down, self._cut_off, self._cut_the_power)
        for _ in range(FAULT_COUNT):
            await self._random.choice(faults)(self._random.choice(cluster.used()))
            await cluster.restart_all()
            await asyncio.sleep(self._random.uniform(0, 3))
        await self._lose_a_voter()
        await trickle.stop(writing)
        log = await wait_for_leader(cluster)
        await log.reads.confirm()
        acknowledged = set(trickle.acknowledged)
        assert acknowledged
        kept = [record for record in await records_of(log) if record in acknowledged]
        assert kept == trickle.acknowledged

    # --- Faults -----------------------------------------------------------------------------------

    async def _hide(self, machine: Machine) -> None:
        """Let discovery lose a node, which later restarts.  A spare may join meanwhile."""
        self._set_hidden(machine.name)
        await asyncio.sleep(self._random.uniform(6, 16))
        await start(self._cluster, self._cluster["n4"])
        await self._take_down(machine)
        self._set_hidden("")

    def _set_hidden(self, name: str) -> None:
        self._hidden = name
        if self._cluster.serf is not None:
            self._cluster.serf.apart = [name]

    async def _take_down(self, machine: Machine) -> None:
        """Stop a node for a while, during which the leader may change."""
        self._random.choice((machine.kill, machine.crash))()
        await asyncio.sleep(self._random.uniform(0, DEAD_AFTER_S))
        if (leader := self._cluster.leader()) and self._random.random() < 0.5:
            leader.kill()
            await leader.start()
        await asyncio.sleep(self._random.uniform(0, DEAD_AFTER_S))

    async def _cut_off(self, machine: Machine) -> None:
        self._cluster.network.partition([machine.name], set(FIVE) - {machine.name})
        await asyncio.sleep(self._random.uniform(0, 14))
        self._cluster.network.heal()

    async def _cut_the_power(self, late: Machine) -> None:
        """Restart all nodes but one."""
        for machine in self._cluster.used():
            machine.crash()
        for machine in self._cluster.used():
            if machine is not late:
                await machine.start()
        await asyncio.sleep(self._random.uniform(0, 2 * DEAD_AFTER_S))

    async def _lose_a_voter(self) -> None:
        cluster = self._cluster
        if self._target:
            await start(cluster, cluster["n5"])
        await asyncio.sleep(5)
        await wait_for_leader(cluster)
        lost = self._random.choice(voters(cluster))
        await self._cut_the_power(cluster[lost])
        # Without a target, only a node that joins after the failure is a replacement.
        await start(cluster, cluster["n5"])
        await cluster.wait_until(
            lambda: len(voters(cluster)) >= 3 and lost not in voters(cluster),
            "a spare replaces the lost voter",
            timeout_s=40,
        )

    # --- The check --------------------------------------------------------------------------------

    def _watch(self, machine: Machine) -> None:
        node: Any = machine.node
        receive = node.frame_received
        attach = node.replicated_log.attach

        def watched_receive(sender: str, channel: Channel, group: int, payload: bytes) -> None:
            self._heard_at[machine.name, sender] = self._now()
            if channel != Channel.GOSSIP or self._hidden not in (sender, machine.name):
                receive(sender, channel, group, payload)

        def watched_attach(replica: Any) -> None:
            attach(replica)
            step = replica.membership.step

            def watched_step() -> None:
                step()
                if replica.raft.is_leader:
                    self._check(machine.name, replica)

            replica.membership.step = watched_step

        node.frame_received = watched_receive
        node.replicated_log.attach = watched_attach

    def _check(self, leader: str, replica: Any) -> None:
        elected_at = self._elected_at.setdefault(replica.raft.term, self._now())
        action = replica.membership.plan.action
        present = replica.configuration.voters
        if action and action.change == "remove":
            suspects = {action.node_id}
        elif action and action.change == "promote" and 0 < self._target <= len(present):
            suspects = present.keys() - {leader}
        else:
            return
        heard_at = min(self._heard_at.get((leader, name), 0) for name in suspects)
        silent_s = self._now() - max(heard_at, elected_at)
        if silent_s < DEAD_AFTER_S - 1e-6:
            self._cluster.watch.fail(f"replaced too early: {leader} after {silent_s:.1f} s")


def run_schedule(seed: int) -> None:
    unstarted(
        lambda cluster: Schedule(cluster, seed).run(),
        seed,
        FIVE,
        dead_after_s=DEAD_AFTER_S,
        heartbeat_interval_s=0.2,
    )


@pytest.mark.sampled
@pytest.mark.seeds(60, sample=3)
def test_only_silent_voters_are_replaced(seed: int) -> None:
    run_schedule(seed)


@pytest.mark.full
@pytest.mark.parametrize("number", [0, 1], ids=["target 3", "no target"])
def test_both_checks_find_planted_faults(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader goes by discovery's clock, and overlooks a voter that discovery never saw."""
    failed_s = members._failed_s

    def failed_if_seen(view: members.ClusterView, node_id: str) -> float | None:
        is_seen = members.seen_as(view.view.members, view.configuration, node_id) is not None
        return failed_s(view, node_id) if is_seen else None

    member_view = members.MemberView
    monkeypatch.setattr(members, "_failed_s", failed_if_seen)
    monkeypatch.setattr(
        members, "MemberView", lambda **fields: member_view(**fields | {"silent_s": math.inf})
    )
    with pytest.raises(AssertionError, match=r"replaced too early.*never happened: a spare"):
        run_schedule(number)

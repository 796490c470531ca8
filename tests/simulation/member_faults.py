"""Membership changes under faults.  The simulated operator retries each change until it works.

Join: an unused machine starts with --join and an empty disk.

Remove: a command removes a member.
Later its machine is stopped and wiped, and it may rejoin with a new disk.

Replace: a voter loses its disk, its identity is removed, and the node rejoins under its name with a
new disk.

A cluster of fewer than three voters loses no disk, because one of two voters may hold the only copy
of an acknowledged record.
"""

import asyncio
from collections.abc import Mapping

from distlog.errors import DistlogError
from tests.simulation.clients import ATTEMPT_S
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_machine import PowerCut

PAUSE_S = 0.2
GIVE_UP_S = 60.0
# Errors and lost responses after which the operator retries.
REFUSED = (DistlogError, ConnectionError, PowerCut, TimeoutError)
WIPE_VOTER_COUNT = 3
# A young cluster has too few voters, so a replacement waits this long for its chance.
WIPE_WAIT_S = 3.0


class MemberFaults:
    """The operator of a cluster whose members change."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = cluster.random
        self._work: list[asyncio.Future[None]] = []
        # A disk was lost, and its identity is not removed yet.
        self._is_replacing = False
        # Removals that may not be committed yet.
        # They can reduce three voters to two, and then no disk may be lost.
        self._removal_count = 0

    def change(self, _machine: Machine) -> None:
        """Begin one of the changes."""
        kinds = (self._join, self._join, self._remove, self._replace)
        self._work.append(asyncio.ensure_future(self._random.choice(kinds)()))

    async def finished(self) -> None:
        """Wait until all started changes have ended."""
        _, pending = await asyncio.wait(self._work, timeout=GIVE_UP_S) if self._work else ((), ())
        for work in self._work:
            if work.done() and work.exception() is not None:
                self._cluster.watch.fail(f"a change of members failed: {work.exception()!r}")
        if pending:
            self._cluster.watch.fail("liveness: a change of members never ended")

    async def _join(self) -> None:
        cluster = self._cluster
        unused = sorted(cluster.unused)
        if not unused or cluster.configuration() is None:
            return
        machine = cluster.machines[self._random.choice(unused)]
        cluster.unused.discard(machine.name)
        machine.way = "join"
        cluster.counts["joins begun"] += 1
        await machine.start()

    async def _remove(self) -> None:
        cluster = self._cluster
        configuration = cluster.configuration()
        if configuration is None or len(configuration.members) < 2 or self._is_replacing:
            return
        name = self._random.choice(sorted(configuration.members))
        identity = (name, configuration.members[name])
        self._removal_count += 1
        is_removed = await self._removed(identity, tries=20)
        if is_removed:
            self._removal_count -= 1
            cluster.counts["removals"] += 1
            await asyncio.sleep(2.0 * self._random.random())
            await self._retire(name)

    async def _replace(self) -> None:
        """Wipe a voter's disk, remove the voter, and let it rejoin with a new identity.

        The node keeps its name.
        """
        cluster = self._cluster
        give_up_at = cluster.loop.time() + WIPE_WAIT_S
        while not (voters := self._voters_to_wipe()):
            if cluster.loop.time() >= give_up_at:
                return
            await asyncio.sleep(PAUSE_S)
        name = self._random.choice(sorted(voters))
        identity = (name, voters[name])
        self._is_replacing = True
        machine = cluster.machines[name]
        machine.crash()
        machine.disk.hook = None
        machine.wipe()
        machine.way = "join"
        await machine.start()
        # No other node may lose its disk until this one no longer counts for a majority.
        await self._removed(identity, tries=None)
        cluster.counts["replacements"] += 1
        self._is_replacing = False

    def _voters_to_wipe(self) -> Mapping[str, str]:
        """Return the voters with their directories' ids, if one of them may lose its disk now."""
        configuration = self._cluster.configuration()
        if configuration is None or self._is_replacing or self._removal_count:
            return {}
        return configuration.voters if len(configuration.voters) >= WIPE_VOTER_COUNT else {}

    async def _retire(self, name: str) -> None:
        """Stop a removed node and wipe its disk."""
        machine = self._cluster.machines[name]
        configuration = self._cluster.configuration()
        if configuration is not None and name in configuration.members:
            # The node has already rejoined with a new identity.
            return
        machine.crash()
        machine.disk.hook = None
        machine.wipe()
        machine.way = "join"
        self._cluster.unused.add(name)

    async def _removed(self, identity: tuple[str, str], tries: int | None) -> bool:
        """Ask the leader to remove a member until it is gone; return whether that succeeded."""
        name, directory_id = identity
        while tries is None or tries > 0:
            tries = None if tries is None else tries - 1
            configuration = self._cluster.configuration()
            leader = self._cluster.leader()
            if configuration is not None and configuration.members.get(name) != directory_id:
                return True
            if leader is not None:
                try:
                    async with asyncio.timeout(ATTEMPT_S):
                        await leader.ask(lambda log: log.admin.remove_member(name))
                except REFUSED:
                    self._cluster.counts["changes refused"] += 1
            await asyncio.sleep(PAUSE_S * (0.5 + self._random.random()))
        return False

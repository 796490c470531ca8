"""Finds the nodes behind a DNS name, such as the name of a headless service in Kubernetes.

    NAME -> addresses -> ask the node at each address, at its client PORT, who it is -> the view

DNS cannot tell that a node has left.  A node whose address is gone, or that does not answer, counts
as failed.  If the name cannot be resolved, or no address answers, the view stays as it is, and only
the view's age grows.  The certificates of the nodes must contain NAME, because the addresses
change.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from distlog.base.addresses import address_text
from distlog.base.display import os_problem
from distlog.base.runtime import Clock
from distlog.base.tasks import Tasks
from distlog.cluster.discovery.gossip_table import check_readable
from distlog.cluster.discovery.view import (
    DiscoveryBase,
    Liveness,
    NodeDescription,
    Sighting,
    two_nodes,
)
from distlog.errors import DistlogError

logger = logging.getLogger("distlog.discovery")


@dataclass(frozen=True, slots=True)
class DnsSettings:
    """Settings of the DNS backend.  Times are in seconds."""

    # Time between two searches, plus or minus a tenth.
    interval_s: float = 10.0
    # Time until the next search after a failed search.
    retry_s: float = 1.0
    # A resolver waits 5 s for a name server that is down, once for each search domain.
    resolve_timeout_s: float = 30.0
    # Each question needs a new connection, which takes four round trips with TLS.
    ask_timeout_s: float = 5.0
    # How many addresses to ask.  The node logs that it ignores the other addresses.
    address_count_max: int = 64
    asked_at_once_max: int = 16
    # Forget a node that has not answered for this long.
    forget_after_s: float = 86_400.0


DEFAULT_SETTINGS = DnsSettings()
Address = tuple[str, int]
# Returns the addresses of a name.  Raises OSError.
Resolve = Callable[[str], Awaitable[Sequence[str]]]


class AskNode(Protocol):
    """Asks a node who it is."""

    async def __call__(self, address: Address, known_as: str = "") -> tuple[NodeDescription, int]:
        """Return the description and the run number of the node at a client address.

        Args:
            known_as: The host name that the node's certificate must contain, if nodes have
                certificates; "" for the host of the address.

        Raises OSError, DistlogError.
        """


class DnsDiscovery(DiscoveryBase):
    """Shows the nodes at the addresses of a DNS name."""

    def __init__(
        self,
        own: NodeDescription,
        name: str,
        port: int,
        *,
        resolve: Resolve,
        ask: AskNode,
        clock: Clock,
        random: Random,
        run: int,
        settings: DnsSettings = DEFAULT_SETTINGS,
    ) -> None:
        """Prepare the search; `start` begins it.

        Args:
            port: The client port of every node.
            run: The run number of this node.
        """
        super().__init__(clock)
        self._own = own
        self._run = run
        self._name = name
        self._port = port
        self._resolve = resolve
        self._ask = ask
        self._random = random
        self._settings = settings
        # All other nodes that were ever found, and when each answered last.
        self._found: dict[str, Sighting] = {}
        self._answered_at: dict[str, float] = {}
        self._unanswered = [name]
        self._tasks = Tasks()
        # The last logged problem, so that it is not logged again.
        self._problem = ""

    # --- Life ------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Show this node, and start searching for the others."""
        self._show()
        self._tasks.keep_running(self._run_for_ever)

    async def leave(self) -> None:
        """Close.  A DNS name cannot tell the others that this node leaves."""
        await self.close()

    async def close(self) -> None:
        """Stop searching."""
        await self._tasks.close()

    async def _run_for_ever(self) -> None:
        while True:
            is_found = await self.refresh()
            # A node that is about to form a cluster waits for the silent addresses.
            is_urgent = not is_found or (self._own.expect and self._unanswered)
            delay_s = self._settings.retry_s if is_urgent else self._settings.interval_s
            await asyncio.sleep(delay_s * self._random.uniform(0.9, 1.1))

    # --- The view --------------------------------------------------------------------------------

    def announce(self, description: NodeDescription) -> None:
        """Show the new description here.  Other nodes see it when they ask this node."""
        self._own = description
        self._show()

    def forget(self, node_id: str) -> None:
        """Show a failed node as left until it answers again.

        The other nodes do not hear of this.
        """
        known = self._found.get(node_id)
        if known is not None and known.status is Liveness.FAILED:
            self._found[node_id] = Sighting(known.description, Liveness.LEFT, known.run)
            self._show()

    def _show(self) -> None:
        own = Sighting(self._own, Liveness.ALIVE, self._run)
        self._view.show({self._own.node_id: own, **self._found})

    # --- Search ----------------------------------------------------------------------------------

    async def refresh(self) -> bool:
        """Resolve the name, ask all addresses, and show the result.

        Return False if the search has found no node.
        """
        try:
            async with asyncio.timeout(self._settings.resolve_timeout_s):
                hosts = await self._resolve(self._name)
        except TimeoutError:
            return self._log_throttled("the name was not resolved in time")
        except OSError as error:
            return self._log_throttled(f"the name cannot be resolved: {os_problem(error)}")
        hosts = sorted(set(hosts))
        if not hosts:
            return self._log_throttled("the name has no address")
        count_max = self._settings.address_count_max
        problem = ""
        if len(hosts) > count_max:
            problem = f"the name has {len(hosts)} addresses: only the first {count_max} are asked"
        self._log_throttled(problem)
        responses = await self._ask_all(hosts[:count_max])
        # If only IPv4 or only IPv6 answers, the other addresses belong to the same nodes, which do
        # not listen there.
        families = {":" in host for host in responses or hosts}
        silent = (host for host in hosts[:count_max] if host not in responses)
        self._unanswered = [
            address_text(host, self._port) for host in silent if (":" in host) in families
        ]
        if not responses:
            return self._log_throttled(
                f"none of its {len(hosts)} addresses answers at port {self._port}"
            )
        # One name may list the nodes of all shards.
        shard = self._own.shard
        self._show_responses(
            [each for each in responses.values() if each.description.shard == shard]
        )
        self._view.confirm()
        return True

    async def _ask_all(self, hosts: Sequence[str]) -> dict[str, Sighting]:
        slots = asyncio.Semaphore(self._settings.asked_at_once_max)
        responses = await asyncio.gather(
            *(self._ask_one((host, self._port), slots) for host in hosts)
        )
        return {host: each for host, each in zip(hosts, responses, strict=True) if each is not None}

    async def _ask_one(self, address: Address, slots: asyncio.Semaphore) -> Sighting | None:
        async with slots:
            try:
                async with asyncio.timeout(self._settings.ask_timeout_s):
                    description, run = await self._ask(address, self._name)
                check_readable(description, run)
            except DistlogError, OSError, TimeoutError:
                return None
        return Sighting(description, Liveness.ALIVE, run)

    def _show_responses(self, responses: Sequence[Sighting]) -> None:
        """Show the nodes that answered as alive, and all other nodes as failed."""
        now = self._clock.monotonic()
        alive = {self._own.node_id: Sighting(self._own, Liveness.ALIVE, self._run)}
        conflicts = {}
        for each in responses:
            node_id = each.description.node_id
            other = alive.setdefault(node_id, each)
            # A node with two addresses answers twice, with the same directory and run.
            is_same_directory = other.description.directory_id == each.description.directory_id
            if not is_same_directory or other.run != each.run:
                conflicts[node_id] = two_nodes(node_id, other.description, each.description)
                if node_id != self._own.node_id and each.run > other.run:
                    alive[node_id] = each
        del alive[self._own.node_id]
        for node_id, known in list(self._found.items()):
            if node_id not in alive and known.status is Liveness.ALIVE:
                self._found[node_id] = Sighting(known.description, Liveness.FAILED, known.run)
            elif now - self._answered_at[node_id] > self._settings.forget_after_s:
                del self._found[node_id], self._answered_at[node_id]
        self._found.update(alive)
        self._cluster_ids = {each.description.cluster_id for each in responses} - {""}
        self._answered_at.update(dict.fromkeys(alive, now))
        self._show()
        self._view.show_conflicts(conflicts)

    def _log_throttled(self, problem: str) -> bool:
        """Log a problem unless it repeats the last problem, and return False.  "" clears it."""
        if problem and problem != self._problem:
            logger.warning(
                "DNS discovery has a problem: check that the name in --discovery is correct and "
                "resolves on this machine name=%s problem=%s",
                self._name,
                problem,
            )
        self._problem = problem
        return False

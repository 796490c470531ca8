"""How a node finds its cluster: it joins one, forms one, or finds the members after a restart.

    no cluster yet, --join     JoinRequester asks members, and connects to all of them
    no cluster yet, --expect   NodeFinder finds the other new nodes, and members;
                               JoinRequester asks these members
    a member                   NodeFinder finds the others' current addresses, until this node has
                               a leader
    a member, --join           warns if an address belongs to another cluster

    JoinRequester   a client address -> the members and their peer addresses
                    -> a hello with "joins" to each -> the leader adds this node
    NodeFinder      client addresses, again and again -> ask each node who it is
                    -> connect to the peer addresses of the nodes that belong

The handshake decides which nodes belong together (node/membership/formation.py).
This module only decides whom to contact, and for how long.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random

from distlog.base.addresses import address_text, host_and_port
from distlog.base.backoff import Backoff
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tasks import Tasks
from distlog.cluster.discovery.dns import AskNode
from distlog.cluster.discovery.view import Liveness, NodeDescription
from distlog.cluster.transport.network import PeerNetwork
from distlog.errors import ConfigurationInvalid, DistlogError
from distlog.node.membership.formation import Agreement, Formation, FormationProposal
from distlog.node.membership.known_peers import KnownPeers, Verdict
from distlog.node.membership.node_discovery import NodeDiscovery
from distlog.node.settings import AskMembers, NodeInterfaces, NodeSettings
from distlog.storage.data_directory import DataDirectory

logger = logging.getLogger("distlog.membership.joining")

# A question includes the look-up of a name, which may be slow.  A dead address fails sooner.
RESPONSE_TIMEOUT_S = 15.0
DELAY_MIN_S = 0.25
DELAY_MAX_S = 5.0
# After this many failed rounds, the log reports a warning.
WARN_AFTER_ROUND_COUNT = 3
# Time between two hellos to the members, because the leader may have changed.
GREETING_DELAY_S = 1.0
# Time between two searches while discovery has found no member.
FINDING_DELAY_S = 0.5
SEARCH_DELAY_MIN_S = 0.1
SEARCH_DELAY_MAX_S = 3.0
# If the list has more addresses than --expect, the expected nodes wait this long for the others.
SPARES_WAIT_S = 20.0
# The log reports a node after this many unanswered questions, which takes about three seconds.
WARN_AFTER_ATTEMPT_COUNT = 6
# A member asks the addresses in --join for their cluster: soon after its start, and then less and
# less often.
CHECK_DELAY_MIN_S = 1.0
CHECK_DELAY_MAX_S = 60.0


def make_agreement(settings: NodeSettings, directory: DataDirectory) -> Agreement | None:
    """Return the agreement with other new nodes; None if this node forms no cluster with others.

    Raises StorageFull, DiskFailed.
    """
    if not settings.joins or not settings.expect or directory.cluster_id is not None:
        return None
    voters, is_agreed = directory.proposal
    agreement = Agreement(
        settings.node_id,
        directory.directory_id,
        settings.expect,
        FormationProposal(voters, is_agreed),
        lambda proposal: directory.propose(proposal.voters, is_agreed=proposal.is_agreed),
    )
    agreement.takes_unlisted = len(settings.join) < settings.expect
    return agreement


class JoinProcess:
    """Runs the search for the cluster of one node."""

    def __init__(
        self,
        settings: NodeSettings,
        interfaces: NodeInterfaces,
        formation: Formation,
        known_peers: KnownPeers,
        discovery: NodeDiscovery,
    ) -> None:
        self._settings = settings
        self._interfaces = interfaces
        self._formation = formation
        self._known_peers = known_peers
        self._discovery = discovery
        self._tasks = Tasks()
        # The missing nodes in the last log entry.
        self._missing = ""
        # The answers in the last complete search.
        self._answers: Mapping[tuple[str, int], NodeDescription] = {}
        # Monotonic time from which spare addresses need not answer; None until the expected number
        # of empty nodes has answered.
        self._ignore_spares_at: float | None = None
        # Whether more empty nodes than expected have ever answered.  Then all addresses must.
        self._has_seen_extra_nodes = False
        self._has_warned_of_spares = False

    def start(self) -> None:
        """Start to search for other nodes if any are missing."""
        if self._formation.configuration is not None:
            self._start_as_member()
        elif self._formation.agreement is not None:
            finder = self._make_finder()
            self._log_missing()
            if self._settings.discovery.backend.works_before_joining:
                # React to each change of the view.  Otherwise new nodes in the view could agree
                # before the next search ends, and miss a member that appeared together with them.
                self._discovery.changed.append(lambda: self._discovery_finished(self._answers))
            self._tasks.keep_running(finder.run)
            self._join(lambda: finder.members)
        elif self._settings.joins:
            logger.info("waiting to join the cluster of %s", self.waiting_for()[0])
            self._join(self._discovery.client_addresses)
        else:
            missing = ",".join(self._formation.missing())
            logger.info("waiting for all nodes, to form the cluster missing=%s", missing)

    def waiting_for(self) -> list[str]:
        """Return what this node waits for before it has a cluster."""
        clusters = self._discovery.ambiguous_clusters()
        if clusters and self._formation.joins and not self._settings.join:
            return [f"a member in --join, because discovery finds the clusters {clusters}"]
        if self._formation.joins and self._formation.agreement is None:
            addresses = [address_text(host, port) for host, port in self._settings.join]
            return [", ".join(addresses) or "a member that discovery finds"]
        return self._formation.missing()

    def arrived(self) -> None:
        """Continue after this node has joined a cluster: search only for the missing members."""
        self.stop()
        self._start_as_member()

    def _start_as_member(self) -> None:
        if self._settings.joins:
            self._tasks.keep_running(self._make_finder().run)
        for address in self._settings.join:
            self._tasks.keep_running(partial(self._watch_cluster_at, address))

    async def _watch_cluster_at(self, address: tuple[str, int]) -> None:
        """Warn when another cluster appears at an address.

        Clients that have the same addresses could then write to either cluster.
        """
        assert self._formation.configuration is not None
        own_id = self._formation.configuration.cluster_id
        last_id = own_id
        backoff = Backoff(CHECK_DELAY_MIN_S, CHECK_DELAY_MAX_S)
        while True:
            await asyncio.sleep(backoff.next_s())
            try:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    found, _ = await self._interfaces.ask_node(address)
            except DistlogError, OSError:
                continue
            is_same_shard = found.shard == self._settings.shard
            if is_same_shard and found.cluster_id not in ("", own_id, last_id):
                logger.warning(
                    "--join lists a node of another cluster: stop the nodes of the wrong one, "
                    "and move their data directories away address=%s:%d its_cluster=%s "
                    "own_cluster=%s",
                    *address,
                    found.cluster_id,
                    own_id,
                )
            last_id = found.cluster_id

    def stop(self) -> None:
        self._tasks.cancel()

    def _make_finder(self) -> NodeFinder:
        return NodeFinder(
            self._settings.node_id,
            self._discovery.candidate_addresses,
            self._interfaces.ask_node,
            self._known_peers.peers,
            self._interfaces.random,
            judge=self._known_peers.judge_found,
            is_finished=self._known_peers.may_stop_searching,
            discovery_finished=self._discovery_finished,
        )

    def _discovery_finished(self, answers: Mapping[tuple[str, int], NodeDescription]) -> None:
        agreement = self._formation.agreement
        if agreement is None or self._formation.configuration is not None:
            return
        self._answers = answers
        neighbours = self._of_own_shard(answers)
        for each in neighbours:
            if each.cluster_id:
                agreement.found(each.cluster_id)
        empty = {
            each.node_id: each.directory_id
            for each in neighbours
            if each.expect == agreement.expect
        }
        empty_count = len({*empty, self._settings.node_id})
        silent = self._silent(answers, empty_count)
        if not silent and empty_count < agreement.expect:
            agreement.takes_unlisted = True
        if agreement.searched(empty, silent):
            # This node may now agree to a proposal that it received earlier.
            self._known_peers.peers.restart_connections()
        self._log_missing()

    def _of_own_shard(
        self, answers: Mapping[tuple[str, int], NodeDescription]
    ) -> list[NodeDescription]:
        return [each for each in answers.values() if each.shard == self._settings.shard]

    def _silent(
        self, answers: Mapping[tuple[str, int], NodeDescription], empty_count: int
    ) -> list[str]:
        """Return the silent addresses that must answer before this node agrees to form a cluster.

        A list with more addresses than --expect may name spares that start much later.
        Their silence cannot be told from that of nodes with data, so it is ignored only if exactly
        the expected nodes have been alone for a while.
        """
        settings = self._settings
        required = self._unanswered_in_view(answers)
        spare: list[str] = []
        unanswered = self._discovery.unanswered()
        seeds = settings.discovery.serf.join
        required += [address for address in unanswered if address not in seeds]
        silent_seeds = [address for address in unanswered if address in seeds]
        for listed, silent in ((settings.join, self._unreached(answers)), (seeds, silent_seeds)):
            if len(listed) > settings.expect:
                spare += silent
            else:
                required += silent
        may_ignore_spares = self._may_ignore_spares(empty_count)
        if required or not may_ignore_spares:
            return list(dict.fromkeys((*required, *spare)))
        if spare and not self._has_warned_of_spares:
            self._has_warned_of_spares = True
            logger.warning(
                "taking silent addresses for spares: if a node there has data, stop the new "
                "nodes before clients write to a second cluster addresses=%s",
                ",".join(spare),
            )
        return []

    def _unreached(self, answers: Mapping[tuple[str, int], NodeDescription]) -> list[str]:
        """Return the addresses of --join that gave no answer."""
        # A node need not reach its own advertised address, which may be behind a NAT.
        own = host_and_port(self._known_peers.client_address)
        return [
            address_text(*address)
            for address in self._settings.join
            if address not in answers and address != own
        ]

    def _unanswered_in_view(self, answers: Mapping[tuple[str, int], NodeDescription]) -> list[str]:
        """Return the addresses of the discovered nodes that forbid a new cluster."""
        seen = self._discovery.members()
        # A failed member may return.  But its entry may also have outlived its data, so the member
        # counts only until discovery replaces the entry.
        addresses = [
            node.description.client_address
            for node in seen.values()
            if node.description.cluster_id and node.status is not Liveness.LEFT
        ]
        if self._settings.discovery.backend.works_before_joining:
            # Discovery notices a partition late.  Meanwhile, the empty nodes behind the partition
            # may form a cluster.
            answered = {node.node_id for node in self._of_own_shard(answers)}
            answered.add(self._settings.node_id)
            addresses += [
                node.description.client_address
                for node_id, node in seen.items()
                if node.status is Liveness.ALIVE and node_id not in answered
            ]
        return addresses

    def _may_ignore_spares(self, empty_count: int) -> bool:
        """Tell whether exactly the expected nodes have been alone for `SPARES_WAIT_S`."""
        now = self._interfaces.clock.monotonic()
        if empty_count > self._settings.expect:
            self._has_seen_extra_nodes = True
        if self._has_seen_extra_nodes:
            return False
        if empty_count == self._settings.expect and self._ignore_spares_at is None:
            self._ignore_spares_at = now + SPARES_WAIT_S
        return self._ignore_spares_at is not None and now >= self._ignore_spares_at

    def _log_missing(self) -> None:
        missing = ", ".join(self.waiting_for())
        if missing != self._missing:
            self._missing = missing
            logger.info("looking for the other nodes missing=%s", missing)

    def _join(self, addresses: Callable[[], Sequence[tuple[str, int]]]) -> None:
        ask = (
            self._ask_own_shard
            if self._settings.shard != CONTROLLER
            else self._interfaces.ask_members
        )
        random = self._interfaces.random
        peers = self._known_peers.peers
        knows_all = self._known_peers.knows_all
        self._tasks.keep_running(JoinRequester(addresses, ask, peers, random, knows_all).run)

    async def _ask_own_shard(self, address: tuple[str, int]) -> Mapping[str, str]:
        """Ask a node for its members, unless the node belongs to another shard.

        The handshake would refuse such a node too, but this node would go on asking.
        """
        found, _ = await self._interfaces.ask_node(address)
        if found.shard != self._settings.shard:
            raise ConfigurationInvalid("--join", self._known_peers.judge_found(found).problem)
        return await self._interfaces.ask_members(address)


# --- Asking members -------------------------------------------------------------------------------


class JoinRequester:
    """Asks members to accept this node."""

    def __init__(
        self,
        addresses: Callable[[], Sequence[tuple[str, int]]],
        ask_members: AskMembers,
        peers: PeerNetwork,
        random: Random,
        is_finished: Callable[[], bool] = lambda: False,
    ) -> None:
        """Prepare the requests.

        Args:
            addresses: Returns the known client addresses of members.
            is_finished: Tells whether this node knows all members.  That matters for a node that
                belongs to the cluster already, and only searches for the others.
        """
        self._is_finished = is_finished
        self._addresses = addresses
        self._ask_members = ask_members
        self._peers = peers
        self._random = random
        self._found = ""

    async def run(self) -> None:
        """Ask until all members are known, or until the node has joined and cancels this task."""
        failure_count = 0
        while not self._is_finished():
            addresses = self._addresses()
            if not addresses:
                # `addresses` has logged the reason.
                await asyncio.sleep(FINDING_DELAY_S * self._random.uniform(0.75, 1.0))
                continue
            for host, port in addresses:
                problem = await self._try((host, port))
                if not problem:
                    failure_count = 0
                    # Send a new hello to members that did not know this node before.
                    self._peers.greet_unconnected()
                    await asyncio.sleep(GREETING_DELAY_S)
                    break
                delay_s = Backoff(DELAY_MIN_S, DELAY_MAX_S).after_s(failure_count)
                delay_s *= self._random.uniform(0.75, 1.0)
                # Nodes that start together do not answer each other at once.
                logger.log(
                    logging.WARNING if failure_count >= WARN_AFTER_ROUND_COUNT else logging.INFO,
                    "cannot join yet, trying again: start that node, or correct --join "
                    "address=%s:%d problem=%s delay_s=%.1f",
                    host,
                    port,
                    problem,
                    delay_s,
                )
                await asyncio.sleep(delay_s)
            else:
                failure_count += 1

    async def _try(self, address: tuple[str, int]) -> str:
        """Ask one node for the members.  Return what went wrong, or "" on success."""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                members = await self._ask_members(address)
        except (DistlogError, OSError) as error:
            return _problem_of(error)
        parsed = {each: host_and_port(text) for each, text in members.items()}
        reachable = {each: host_port for each, host_port in parsed.items() if host_port is not None}
        if not reachable:
            return (
                "that node knows no member with a peer address: start the first node with "
                "--bootstrap, or this one with the same --expect as the others, and wait until "
                "they are ready"
            )
        found = ",".join(f"{each}={members[each]}" for each in sorted(reachable))
        if found != self._found:
            self._found = found
            logger.info("asking the members to join members=%s", found)
        for node_id, host_port in reachable.items():
            self._peers.locate(node_id, host_port)
        return ""


# --- Finding nodes --------------------------------------------------------------------------------


class NodeFinder:
    """Searches for the nodes that belong together with this one."""

    def __init__(
        self,
        own_id: str,
        addresses: Callable[[], Sequence[tuple[str, int]]],
        ask_node: AskNode,
        peers: PeerNetwork,
        random: Random,
        *,
        judge: Callable[[NodeDescription], Verdict],
        is_finished: Callable[[], bool],
        discovery_finished: Callable[[Mapping[tuple[str, int], NodeDescription]], None],
    ) -> None:
        """Prepare the search.

        Args:
            addresses: Returns client addresses of nodes, perhaps including this node.
            judge(node): Decides whether that node belongs together with this one.
            is_finished: Tells whether no node is missing.
            discovery_finished(answers): Called after each round that asked all addresses.
        """
        self._own_id = own_id
        self._addresses = addresses
        self._ask_node = ask_node
        self._peers = peers
        self._random = random
        self._judge = judge
        self._is_finished = is_finished
        self._discovery_finished = discovery_finished
        # Client addresses of the nodes that belong to a cluster already.
        self.members: tuple[tuple[str, int], ...] = ()
        # All answers of the present round, including those of nodes that do not belong.
        self._answers: dict[tuple[str, int], NodeDescription] = {}
        # The last logged problem of each address.
        self._problems: dict[tuple[str, int], str] = {}
        # How often each address was asked, and the addresses that have ever answered.
        self._attempt_counts: Counter[tuple[str, int]] = Counter()
        self._ever_answered: set[tuple[str, int]] = set()

    async def run(self) -> None:
        """Ask and dial until no node is missing, or the task is cancelled."""
        backoff = Backoff(SEARCH_DELAY_MIN_S, SEARCH_DELAY_MAX_S)
        while not self._is_finished():
            addresses = self._addresses()
            self._answers = {}
            responses = await asyncio.gather(*(self._ask_and_dial(each) for each in addresses))
            self.members = tuple(
                address
                for address, each in zip(addresses, responses, strict=True)
                if each is not None and each.cluster_id
            )
            if addresses and set(addresses) >= set(self._addresses()):
                self._discovery_finished(self._answers)
            await asyncio.sleep(backoff.next_s() * self._random.uniform(0.75, 1.0))

    async def _ask_and_dial(self, address: tuple[str, int]) -> NodeDescription | None:
        """Ask who is at an address, and dial the node if it belongs and is not connected.

        Return the node's description if it belongs.
        """
        found = await self._ask(address)
        if found is None or found.node_id in self._peers.connected_ids:
            return found
        host_port = host_and_port(found.peer_address)
        if host_port is not None:
            self._peers.locate(found.node_id, host_port)
            # The other node may know this node by now.
            self._peers.greet_again(found.node_id)
        return found

    async def _ask(self, address: tuple[str, int]) -> NodeDescription | None:
        """Return the node at an address if it belongs together with this one."""
        self._attempt_counts[address] += 1
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                found, _ = await self._ask_node(address)
        except (DistlogError, OSError) as error:
            # Nodes that start together do not answer each other at once.
            is_overdue = self._attempt_counts[address] >= WARN_AFTER_ATTEMPT_COUNT
            if is_overdue or address in self._ever_answered:
                self._warn(address, _problem_of(error))
            return None
        self._ever_answered.add(address)
        self._answers[address] = found
        if found.node_id == self._own_id:
            return None
        verdict = self._judge(found)
        if verdict.belongs:
            self._problems.pop(address, None)
            return found
        if verdict.problem:
            self._warn(address, verdict.problem)
        return None

    def _warn(self, address: tuple[str, int], problem: str) -> None:
        """Log the problem of an address, unless it is the same as the last time."""
        if self._problems.get(address) != problem:
            self._problems[address] = problem
            logger.warning(
                "cannot use a node in --join: see the problem, or correct the address "
                "address=%s:%d problem=%s",
                *address,
                problem,
            )


def _problem_of(error: Exception) -> str:
    """Return, for the log, why a node gave no answer."""
    if isinstance(error, TimeoutError):
        return "no answer in time"
    return str(error) or type(error).__name__

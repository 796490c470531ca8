"""The Serf backend: shows the members that this node's agent knows, and announces this node.

    agent --members, each second--> sightings --> view --> changed
    own tags, seeds that are not alive, names to forget --> requests --> agent

The *seeds* are the agents that the settings name to join.  The backend polls all members, and
compares them with the wanted state: its own tags, the seeds, and the names to forget.  It then
requests whatever is missing.  So nothing is lost if the agent restarts.  The agent's events only
start the next poll earlier, because events may be late, repeated or lost.  Requests have a
connection of their own, because the agent handles the requests of one connection in turn, and a
join of an absent member takes ten seconds.

While there is no agent, the view stays as it is, and the view's age grows.
"""

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace

from distlog.base.addresses import address_text, host_and_port
from distlog.base.runtime import Clock, Network
from distlog.base.tasks import Tasks
from distlog.base.throttle import Throttle
from distlog.cluster.discovery.serf.agent import Agent
from distlog.cluster.discovery.serf.client import SerfClient, SerfStream
from distlog.cluster.discovery.serf.errors import AgentRefused, AgentSilent
from distlog.cluster.discovery.serf.sightings import Sightings, clusters_of, sightings_of
from distlog.cluster.discovery.serf.tags import (
    ALL_TAGS,
    NodeState,
    TaggedNode,
    check_room,
    node_of,
    tags_of,
)
from distlog.cluster.discovery.serf.values import AgentMember, AgentStatus
from distlog.cluster.discovery.view import (
    REPEAT_S,
    DiscoveryBase,
    Liveness,
    NodeDescription,
    Sighting,
)
from distlog.errors import DistlogError

logger = logging.getLogger("distlog.discovery.serf")

# How many names to clean up in one round.
CLEAN_UP_COUNT_MAX = 16
EVENTS = "member-join,member-leave,member-failed,member-update,member-reap"


@dataclass(frozen=True, slots=True)
class SerfSettings:
    """Settings of the Serf backend.  Times are in seconds."""

    # Time between two polls.
    interval_s: float = 1.0
    # The shortest time between two polls.
    pause_s: float = 0.05
    # Time between two attempts to reach the agent.
    retry_s: float = 0.5
    # Time between two joins of seeds that are not alive.
    # The agent itself only searches for members that it has seen alive.
    rejoin_interval_s: float = 30.0
    # The time that a node may take to give its restarted agent its tags, including their gossip.
    tags_wait_s: float = 3.0
    # Time limits for the agent when the node stops, and when it leaves.
    stop_timeout_s: float = 1.0
    leave_timeout_s: float = 8.0


DEFAULT_SETTINGS = SerfSettings()


class SerfDiscovery(DiscoveryBase):
    """Discovery with the Serf agent of one node."""

    def __init__(
        self,
        own: NodeDescription,
        agent: Agent,
        *,
        join: Sequence[str] = (),
        network: Network,
        clock: Clock,
        run: int,
        settings: SerfSettings = DEFAULT_SETTINGS,
    ) -> None:
        """Prepare the backend; `start` begins it.

        Args:
            join: HOST:PORT of the seeds.
            run: A number above the run numbers of earlier processes, if the clock allows it.

        Raises InvalidRequest if the description is too long for the tags of an agent.
        """
        super().__init__(clock)
        self._own = TaggedNode(own, run)
        check_room(self._own)
        self._agent = agent
        self._join = tuple(join)
        # The seeds that the present agent has joined since it last lost a member.
        # The member list cannot tell that for a seed that is given by host name.
        self._reached: set[str] = set()
        self._unanswered = self._join
        # The gossip addresses of other live agents without a node's tags, each with the monotonic
        # time since which the agent has lacked the tags.
        self._untagged_since: dict[tuple[str, int], float] = {}
        self._network = network
        self._settings = settings
        # The result of the last poll, and the nodes in it.
        self._members: Sequence[AgentMember] = ()
        self._found = Sightings()
        # The gossip name of the present agent.
        self._agent_name = ""
        # Whether the present agent has taken this node's tags.
        self._has_set_tags = False
        # The agent as it last described another node, if it ever has.  This node overwrites those
        # tags, but must not overlook that node's cluster.
        self._overwritten: tuple[AgentMember, ...] = ()
        self._sharing_throttle = Throttle(REPEAT_S)
        # Node ids to mark as left as soon as the agent is available.
        self._to_forget: set[str] = set()
        # Monotonic time of the last joins of seeds; None: the present agent has not joined them.
        self._joined_at: float | None = None
        # Set to start the next poll early.
        self._check_soon = asyncio.Event()
        # Set to send the next requests.
        self._requests_due = asyncio.Event()
        self._tasks = Tasks()
        self._is_closing = False
        # The last logged problem, so that it is not logged again.
        self._problem = ""

    # --- Life ------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start, or connect to, the agent.

        Raises DistlogError if the agent does not start, or does not fit the settings.
        """
        self._show()
        await self._agent.start(tags_of(self._own))
        self._agent.changed.append(self._check_soon.set)
        self._tasks.keep_running(self._run_for_ever)

    async def leave(self) -> None:
        """Make the node's own agent leave the gossip and exit.

        An external agent reports that this node has left.
        """
        await self._end(NodeState.LEFT, self._settings.leave_timeout_s)

    async def close(self) -> None:
        """Stop the node's own agent without leaving.

        An external agent reports that this node has stopped.
        """
        await self._end(NodeState.STOPPED, self._settings.stop_timeout_s)

    async def _end(self, state: NodeState, timeout_s: float) -> None:
        if not self._tasks:
            return
        self._is_closing = True
        await self._tasks.close()
        self._own = replace(self._own, state=state)
        try:
            async with asyncio.timeout(timeout_s):
                await self._announce_end(state)
        except (DistlogError, TimeoutError) as error:
            logger.warning(
                "cannot send this node's final state to the Serf agent, so other nodes will show "
                "it as failed state=%s problem=%s",
                state.value,
                error,
            )
        await self._agent.close()

    async def _announce_end(self, state: NodeState) -> None:
        address = self._agent.address
        # The end of the node's own agent already means that the node has stopped.
        if address is None or (self._agent.is_own and state is NodeState.STOPPED):
            return
        with contextlib.closing(await SerfClient.open(self._network, address)) as client:
            if self._agent.is_own:
                await client.leave()
            else:
                # `leave` would end an agent that somebody else runs.
                await client.set_tags(tags_of(self._own))

    # --- The view --------------------------------------------------------------------------------

    @property
    def non_node_count(self) -> int:
        """Return the number of gossip members that are not nodes."""
        return self._found.non_node_count

    @property
    def other_cluster_count(self) -> int:
        """Return the number of gossip members that are nodes of another cluster."""
        return self._found.other_cluster_count

    def announce(self, description: NodeDescription) -> None:
        """Tell the other nodes the new description as soon as the agent is available.

        Raises InvalidRequest if the description is too long for the agent's tags.
        """
        own = replace(self._own, description=description)
        tags = tags_of(own)
        self._own = own
        self._agent.keep_tags(tags)
        self._use_members(self._members)
        self._requests_due.set()

    def forget(self, node_id: str) -> None:
        member = self._view.members.get(node_id)
        if member is not None and member.status is Liveness.FAILED:
            self._to_forget.add(node_id)
            self._requests_due.set()

    def _show(self) -> None:
        own = self._own
        alive = Sighting(own.description, Liveness.ALIVE, own.run)
        self._view.show({own.description.node_id: alive, **self._found.nodes})
        self._view.show_conflicts(self._found.conflicts)

    def _use_members(self, members: Sequence[AgentMember]) -> None:
        before = self._found
        self._members = members
        self._found = sightings_of(members, self._own)
        self._cluster_ids = clusters_of((*members, *self._overwritten), self._own)
        self._agent.keep_peers(self._found.addresses)
        for what, count, count_before in (
            ("not a node", self._found.non_node_count, before.non_node_count),
            ("of another cluster", self._found.other_cluster_count, before.other_cluster_count),
        ):
            if count != count_before:
                logger.info(
                    "discovery ignores members of the gossip count=%d since=%s", count, what
                )
        self._show()

    # --- The agent -------------------------------------------------------------------------------

    async def _run_for_ever(self) -> None:
        # A cancellation can get lost: if a task of a group fails at the same moment, the group
        # raises only that error.
        while not self._is_closing:
            address = self._agent.address
            if address is not None:
                try:
                    async with contextlib.AsyncExitStack() as stack:
                        clients = []
                        for _ in range(2):
                            client = await SerfClient.open(self._network, address)
                            stack.callback(client.close)
                            clients.append(client)
                        await self._follow(*clients)
                except* DistlogError as group:
                    self._log_throttled(group.exceptions[0])
            if not self._is_closing:
                self._check_soon.clear()
                await _set_within(self._check_soon, self._settings.retry_s)

    async def _follow(self, polling: SerfClient, running: SerfClient) -> None:
        """Poll the members and send requests until a connection fails."""
        self._agent_name = (await polling.stats()).get("agent", {}).get("name", "")
        self._has_set_tags = False
        self._joined_at = None
        self._reached.clear()
        events = await polling.stream(EVENTS)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._listen(events))
            group.create_task(self._poll(polling))
            group.create_task(self._send_requests(running))

    async def _listen(self, events: SerfStream) -> None:
        async for _ in events:
            self._check_soon.set()

    async def _poll(self, client: SerfClient) -> None:
        while True:
            # Clear the event before the poll: a change during the poll needs another poll.
            self._check_soon.clear()
            # Only a poll that begins after a join shows the members of that seed.
            unreached = set(self._join) - self._reached
            had_set_tags = self._has_set_tags
            members = await client.members()
            alive = _alive(members)
            if _alive(self._members) - alive:
                # The lost member may be a seed, and may return with data.
                self._reached.clear()
                unreached = set(self._join)
            silent = sorted(each for each in unreached if host_and_port(each) not in alive)
            self._unanswered = silent + self._awaited_agents(members)
            self._view.confirm()
            self._use_members(members)
            self._check_sharing(had_set_tags=had_set_tags)
            self._requests_due.set()
            if self._problem:
                logger.info("the Serf agent answers again")
                self._problem = ""
            await asyncio.sleep(self._settings.pause_s)
            await _set_within(self._check_soon, self._settings.interval_s)

    def _check_sharing(self, *, had_set_tags: bool) -> None:
        """Report another node that uses this node's agent.

        Args:
            had_set_tags: Whether this node had set its tags before the last poll.  If not, the
                other tags may be those of a predecessor.
        """
        member = self._own_member()
        if member is None or (node := node_of(member.tags)) is None:
            return
        other = node.description
        if other.directory_id == self._own.description.directory_id:
            return
        self._overwritten = (member,)
        if had_set_tags and self._sharing_throttle.allows(self._clock.monotonic()):
            logger.error(
                "two nodes share one Serf agent, and overwrite each other's tags: give each node "
                "its own agent in --discovery other_node=%s other_address=%s",
                other.node_id,
                other.peer_address,
            )

    def _awaited_agents(self, members: Sequence[AgentMember]) -> list[str]:
        """Return the agents that have only just appeared without tags.

        Each such agent may have restarted, and its node may have data.
        """
        now = self._clock.monotonic()
        before = self._untagged_since
        untagged = [
            each for each in members if each.name != self._agent_name and not node_of(each.tags)
        ]
        self._untagged_since = {each: before.get(each, now) for each in _alive(untagged)}
        return sorted(
            f"the node of agent {address_text(*each)}"
            for each, since in self._untagged_since.items()
            if now < since + self._settings.tags_wait_s
        )

    def _log_throttled(self, problem: BaseException) -> None:
        """Log a problem, once."""
        if str(problem) != self._problem:
            logger.warning(
                "Serf discovery cannot update the list of nodes: check the Serf agent problem=%s",
                problem,
            )
        self._problem = str(problem)

    # --- Requests --------------------------------------------------------------------------------

    async def _send_requests(self, client: SerfClient) -> None:
        throttle = Throttle(REPEAT_S)
        while True:
            await self._requests_due.wait()
            self._requests_due.clear()
            try:
                await self._keep_tags(client)
                await self._clean_up(client)
                await self._rejoin(client)
            except (AgentRefused, AgentSilent) as problem:
                # The connection is still usable, and the next poll finds again what is missing.
                if throttle.allows(self._clock.monotonic()):
                    logger.warning(
                        "the Serf agent refused a request: read its log problem=%s",
                        problem,
                    )

    async def _keep_tags(self, client: SerfClient) -> None:
        wanted = tags_of(self._own)
        member = self._own_member()
        if member is None:
            return
        present = {name: value for name, value in member.tags.items() if name in ALL_TAGS}
        if present != wanted:
            await client.set_tags(wanted, sorted(present.keys() - wanted.keys()))
            self._has_set_tags = True
            self._check_soon.set()

    def _own_member(self) -> AgentMember | None:
        return next((each for each in self._members if each.name == self._agent_name), None)

    async def _clean_up(self, client: SerfClient) -> None:
        """Mark the nodes to forget, and the old names of restarted nodes, as left.

        Never use Serf's Prune: if the agent sees the member as alive, the agent waits for six
        seconds, and answers nobody in that time.
        """
        for node_id in sorted(self._to_forget):
            for name in self._found.failed_names.get(node_id, []):
                await client.force_leave(name)
                self._check_soon.set()
            self._to_forget.discard(node_id)
        for name in self._found.superseded_names[:CLEAN_UP_COUNT_MAX]:
            await client.force_leave(name)
            self._check_soon.set()

    async def _rejoin(self, client: SerfClient) -> None:
        """Join the seeds that are not alive, one after the other.

        The joins are more frequent while this node is alone, or waits for the seeds.
        """
        alive = _alive(self._members)
        missing = [each for each in self._join if host_and_port(each) not in alive]
        settings = self._settings
        now = self._clock.monotonic()
        is_urgent = len(alive) <= 1 or (self._own.description.expect and self._unanswered)
        interval_s = settings.interval_s if is_urgent else settings.rejoin_interval_s
        is_due = self._joined_at is None or now - self._joined_at >= interval_s
        if not missing or not is_due:
            return
        problem: DistlogError | None = None
        for each in missing:
            try:
                await client.join([each])
                self._reached.add(each)
                self._check_soon.set()
            except (AgentRefused, AgentSilent) as refused:
                problem = refused
        self._joined_at = self._clock.monotonic()
        # Missing seeds are no problem while other members are alive.
        if problem is not None and len(alive) <= 1:
            raise problem


def _alive(members: Sequence[AgentMember]) -> set[tuple[str, int]]:
    """Return the gossip addresses of the live members."""
    return {(each.host, each.port) for each in members if each.status is AgentStatus.ALIVE}


async def _set_within(event: asyncio.Event, timeout_s: float) -> None:
    """Return when `event` is set, or after the timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()

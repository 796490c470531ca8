"""Removes a node from its cluster permanently.

    transfer leadership, if this node leads -> ask the leader to remove this node -> committed
    -> discovery tells the others that it has left -> `left` is done, and the node stops

A node never removes itself, and stays a member until the removal is committed.  If a request fails,
the leader may still commit the entry later.  So the node repeats a request with an unknown outcome.
If the node hears no leader, it asks any member, because nobody connects to a removed node.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence

from distlog.base.addresses import host_and_port
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.status import MemberStatus
from distlog.cluster.replica.replica import Replica
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import (
    DistlogError,
    MemberNotFound,
    MembershipChangeRefused,
    MembershipChangeUnderWay,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ShuttingDown,
    Unreachable,
)
from distlog.node.membership.node_discovery import NodeDiscovery
from distlog.node.settings import MemberIdentity, NodeInterfaces, NodeSettings

logger = logging.getLogger("distlog.membership.leaving")

TIMEOUT_S = 20.0
PAUSE_S = 0.2
# Refusals that may end soon.  After any of them, the leader has not begun the removal.
REFUSED = (MembershipChangeUnderWay, NoLeader, NotLeader, ShuttingDown, Unreachable)


class LeaveProcess:
    """Removes this node from its cluster on request."""

    def __init__(
        self,
        settings: NodeSettings,
        interfaces: NodeInterfaces,
        log: ReplicatedLog,
        discovery: NodeDiscovery,
        replica: Callable[[], Replica | None],
    ) -> None:
        """Prepare to leave.  `replica()` returns None while this node belongs to no cluster."""
        self._settings = settings
        self._interfaces = interfaces
        self._log = log
        self._discovery = discovery
        self._replica = replica
        # Done when this node is no longer a member and should stop.
        self.left: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Whether some request has ended with an unknown outcome.
        self._is_unknown = False
        # How many requests are under way.
        self._asking_count = 0
        # How often no leader was known.  Selects the next member to ask.
        self._turn = 0

    async def leave(self, timeout_s: float = TIMEOUT_S) -> None:
        """Remove this node from the cluster permanently.

        After any error the node keeps running, and the caller can try again.  OutcomeUnknown means
        that the node may have been removed.  With the other errors it is still a member:
        MembershipChangeRefused, LeadershipNotTransferred, or at the deadline NoLeader or the last
        refusal.
        """
        replica = self._replica()
        if replica is None:
            raise no_leader("this node belongs to no cluster: stop it instead")
        node_id = self._settings.node_id
        last: DistlogError = no_leader("an election is under way")
        if replica.configuration.voters.keys() == {node_id}:
            problem = "it is the only voter: stop it instead"
            raise MembershipChangeRefused(node_id=node_id, problem=problem)
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    try:
                        await self._ask_the_leader(replica)
                        break
                    except MemberNotFound:
                        # This node was removed already, perhaps by its own earlier request.
                        break
                    except Unreachable as error:
                        last = no_leader(
                            f"{node_id} gets no answer at the advertised address "
                            f"{error.addresses}: {error.problem}"
                        )
                    except (*REFUSED, OutcomeUnknown) as error:
                        last = error
                    except OSError as error:
                        last = no_leader(f"the leader does not answer: {error}")
                    await asyncio.sleep(PAUSE_S)
        except TimeoutError:
            if self._is_unknown or self._asking_count:
                problem = (
                    "this node may have been removed: ask it to leave again, or ask another node"
                )
                raise OutcomeUnknown(cause=problem) from None
            raise last from None
        logger.info(
            "this node is no longer a member, and stops; its data directory cannot be used again"
        )
        try:
            await self._discovery.leave()
        finally:
            # Stop even if the caller has gone, because the node is no longer a member.
            if not self.left.done():
                self.left.set_result(None)

    async def _ask_the_leader(self, replica: Replica) -> None:
        log = self._log
        if log.is_leader:
            await log.admin.transfer_leadership()
        status = log.status(with_topics=False)
        address = host_and_port(status.leader_address) or self._another(status.members)
        if address is None or log.is_leader:
            raise no_leader("an election is under way")
        member = MemberIdentity(
            replica.configuration.cluster_id,
            self._settings.node_id,
            replica.raft.replicas.directory_id,
        )
        self._asking_count += 1
        try:
            await self._interfaces.remove_member(address, member)
        except (*REFUSED, MembershipChangeRefused):
            raise
        except BaseException:
            # The outcome is also unknown if the caller was cancelled.
            self._is_unknown = True
            raise
        finally:
            self._asking_count -= 1

    def _another(self, members: Sequence[MemberStatus]) -> tuple[str, int] | None:
        """Return the client address of another member, a different one each time.

        That member accepts the request if it is the leader.
        """
        others = (each for each in members if each.node_id != self._settings.node_id)
        addresses = [address for each in others if (address := host_and_port(each.client_address))]
        self._turn += 1
        return addresses[self._turn % len(addresses)] if addresses else None

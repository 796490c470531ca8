"""Facts that only the controller has, because they are not part of the cluster metadata.

Kafka's tools ask any node for these facts, so a node of a data shard asks the controller.
"""

from collections.abc import Callable
from typing import NamedTuple

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.groups.group_coordinator import GroupCoordinator
from distlog.cluster.reads.status import NodeReport
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.gate import RETRY_DELAY_S
from distlog.cluster.shards.links import Method, Origin
from distlog.cluster.shards.shards import CATCH_UP_S, Shards
from distlog.errors import OutcomeUnknown, ShardUnavailable
from distlog.state.groups.timing import GroupTiming


class GroupSettings(NamedTuple):
    """The settings of all consumer groups."""

    # How long a group without members keeps its offsets.
    lifetime_ms: int
    timings: dict[str, GroupTiming]


class QuorumMember(NamedTuple):
    node_id: str
    peer_address: str
    is_voter: bool
    connected: bool
    # The last raft index that the member has acknowledged to the leader, if that is known.
    match_index: int | None


class Quorum(NamedTuple):
    """The Raft group of shard 0."""

    leader_id: str
    term: int
    commit_index: int
    members: list[QuorumMember]


GROUP_SETTINGS = Method("GroupSettings", type(None), GroupSettings)
QUORUM = Method("Quorum", type(None), Quorum)


class ControllerFacts:
    """Answers from this node's state on shard 0, and asks the leader of shard 0 elsewhere.

    The methods raise NoLeader.
    """

    def __init__(
        self,
        attachment: Attachment,
        shards: Shards,
        groups: GroupCoordinator,
        status: Callable[[], NodeReport],
    ) -> None:
        self._attachment = attachment
        self._shards = shards
        self._groups = groups
        self._status = status
        shards.links.serve(GROUP_SETTINGS, self._answer_group_settings)
        shards.links.serve(QUORUM, lambda _origin, _request: self.quorum())

    async def group_settings(self) -> GroupSettings:
        if self._shards.is_data_shard:
            return await self._ask(GROUP_SETTINGS)
        return GroupSettings(self._groups.lifetime.get(), self._groups.timings.by_name)

    async def _answer_group_settings(self, _origin: Origin, _request: None) -> GroupSettings:
        await self._attachment.replica.reads.wait()
        return await self.group_settings()

    async def quorum(self) -> Quorum:
        if self._shards.is_data_shard:
            return await self._ask(QUORUM)
        # Read the commit index first.  Otherwise a member could seem to lag only because its match
        # index was read earlier.
        status = self._status()
        matched = await self._attachment.replica.delegation.match_indexes()
        members = [
            QuorumMember(
                node_id=each.node_id,
                peer_address=each.peer_address,
                is_voter=each.is_voter,
                connected=each.connected,
                match_index=matched.get(each.node_id),
            )
            for each in status.members
        ]
        return Quorum(status.leader_id, status.term, status.commit_index, members)

    async def _ask[Answer](self, method: Method[None, Answer]) -> Answer:
        try:
            return await self._shards.links.call(CONTROLLER, method, None, CATCH_UP_S)
        except OutcomeUnknown as error:
            raise ShardUnavailable(error.cause, RETRY_DELAY_S, shard=CONTROLLER) from None

"""The replica that a node has at the moment.

A node starts without a replica, and replaces its replica when it installs a snapshot.
"""

from collections.abc import Callable

from distlog.base.tasks import Tasks, log_failure
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.replica.replica import Replica
from distlog.errors import (
    DistlogError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    PartitionNotFound,
    ShuttingDown,
    TopicNotFound,
)
from distlog.records.partitions import TopicPartition
from distlog.state.configuration import Addresses
from distlog.state.machine import DEFAULT_TOPIC, StateMachine
from distlog.state.topics import ForeignPartition, Partition, Topic

# A stopping node has exited or restarted after about this long.  Other nodes can answer at once.
STOP_RETRY_DELAY_S = 1.0


class Attachment:
    """Gives access to the node's replica, or raises the error that says why there is none."""

    def __init__(
        self, node_id: str, addresses_of: Callable[[str], Addresses], not_ready: Callable[[], str]
    ) -> None:
        """Begin without a replica.  `not_ready` says why the node has had no replica yet."""
        self.node_id = node_id
        self._addresses_of = addresses_of
        self._not_ready = not_ready
        # None until the cluster is formed, and while the node installs a snapshot.
        self.attached: Replica | None = None
        # The reason why `attached` is None although the cluster has formed.
        self.detached_because = ""
        # Set when the node begins to stop.
        self.is_closing = False
        # The background work of the present term.  `CoreLog` cancels it when the term ends.
        self.term_tasks = Tasks(self._task_failed)

    def _task_failed(self, error: BaseException) -> None:
        """Stop the node, unless the task has only noticed the end of its term."""
        is_refusal = isinstance(error, NoLeader | NotLeader | OutcomeUnknown | ShuttingDown)
        if is_refusal and not self.is_leader:
            return
        if self.attached is None:
            log_failure(error)
        else:
            self.attached.fail(error)

    @property
    def replica(self) -> Replica:
        """The replica.  Raises NoLeader while there is none."""
        if self.attached is None:
            raise no_leader(self.detached_because or self._not_ready())
        return self.attached

    @property
    def state(self) -> StateMachine:
        return self.replica.state_machine

    @property
    def is_leader(self) -> bool:
        """Tell whether this node takes writes."""
        replica = self.attached
        return replica is not None and replica.raft.is_ready_leader and not self.is_closing

    def require_leadership(self) -> Replica:
        """Return the replica if this node takes writes.

        Raises NotLeader, NoLeader or ShuttingDown otherwise.
        """
        replica = self.attached
        if replica is None or self.is_closing or not replica.raft.is_ready_leader:
            raise self.refusal()
        return replica

    def leading_term(self) -> int:
        """Return the term in which this node leads.

        Raises NotLeader, NoLeader or ShuttingDown if it accepts no writes.
        """
        return self.require_leadership().raft.term

    def refusal(self) -> DistlogError:
        """Return the error for a write while this node is stopping or is not a ready leader.

        Nothing was written.
        """
        if self.is_closing:
            return ShuttingDown(retry_delay_s=STOP_RETRY_DELAY_S)
        if self.detached_because:
            return no_leader(self.detached_because)
        raft = self.replica.raft
        if raft.is_leader:
            return no_leader("the new leader is not ready yet")
        leader = raft.leader_id
        address = self._addresses_of(leader).client if leader is not None else ""
        if leader is None or not address:
            return no_leader("an election is under way, or too few nodes are up")
        return NotLeader(leader_id=leader, leader_address=address)

    def topic(self, name: str) -> Topic:
        """Return a topic; "" means the default topic.  Raises TopicNotFound."""
        found = self.state.topic_by_name(name or DEFAULT_TOPIC)
        if found is None:
            raise TopicNotFound(topic=name or DEFAULT_TOPIC)
        return found

    def partition(self, name: TopicPartition) -> Partition:
        """Return a partition that this shard stores.  Raises TopicNotFound and WrongShard."""
        found = self.replica.state_machine.partition_by_name(name)
        if found is None:
            raise not_found(name)
        if isinstance(found, ForeignPartition):
            raise found.refusal(self.state.shards.number)
        return found


def not_found(name: TopicPartition) -> TopicNotFound:
    """Return the error for a partition that does not exist.

    Every topic has a partition 0.  So if partition 0 is missing, the topic is missing.
    """
    return PartitionNotFound(*name) if name.partition else TopicNotFound(name.topic)

"""The share sessions of a node.

A session holds the partitions from which one member of a share group fetches, and the epoch of the
member's next request.  The session belongs to its subject, and ends with the connection that opened
it.  Ending a session releases the member's locks.  Followers keep sessions too, so that they can
send the client to the leader.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from distlog.cluster.queues.dispatch import Member
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.server.common.deadlines import expire_now
from distlog.server.kafka.handling.caller import Caller
from distlog.server.kafka.handling.fetch_sessions import INT32_MAX
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.wire.error_codes import Code, TopicRefused

# The session epoch of a request that opens a session.
OPENING_EPOCH = 0
# The session epoch of a request that closes its session.
FINAL_EPOCH = -1
# The epoch of a member that leaves its group.
LEAVING = -1
# The UUID of a topic, and the number of a partition.
PartitionKey = tuple[bytes, int]


class SessionKey(NamedTuple):
    subject: str
    group: str
    member_id: str


@dataclass(slots=True, eq=False)
class ShareSession:
    key: SessionKey
    caller: Caller
    # The epoch of the next request.
    epoch: int = 1
    # The partitions of the session, as an ordered set.
    partitions: dict[PartitionKey, None] = field(default_factory=dict)
    # The member that has fetched last.
    member: Member | None = None
    # The timeout of the request that waits for records.  Expiring it ends the wait.
    wait: asyncio.Timeout | None = None
    is_closed: bool = False


class ShareSessions:
    """The open sessions.  Methods raise TopicRefused with the error of the whole request."""

    def __init__(self, log: ReplicatedLog, limits: KafkaLimits) -> None:
        self._log = log
        self._limits = limits
        self._sessions: dict[SessionKey, ShareSession] = {}
        self._by_caller: dict[Caller, set[ShareSession]] = {}
        self._partition_count = 0

    def open(self, key: SessionKey, caller: Caller) -> ShareSession:
        """Begin a session.

        The new session replaces the member's old session.  The member keeps its locks if both
        sessions use the same connection.
        """
        member = None
        limits = self._limits
        if (old := self._sessions.get(key)) is not None:
            if old.caller is caller:
                member = old.member
                old.member = None
            self.close(old, is_lost=True)
        if len(self._sessions) >= limits.share_session_count_max:
            raise _full(f"a node has at most {limits.share_session_count_max} share sessions")
        if len(self._by_caller.get(caller, ())) >= limits.connection_share_session_count_max:
            count_max = limits.connection_share_session_count_max
            raise _full(f"a connection has at most {count_max} sessions")
        session = ShareSession(key, caller, member=member)
        self._sessions[key] = session
        self._by_caller.setdefault(caller, set()).add(session)
        return session

    def resume(self, key: SessionKey, epoch: int) -> ShareSession:
        """Return the existing session of a request, and advance the session's epoch."""
        if (session := self._sessions.get(key)) is None:
            raise TopicRefused(Code.SHARE_SESSION_NOT_FOUND, "open a new share session")
        if epoch not in (session.epoch, FINAL_EPOCH):
            problem = f"the next epoch of the share session is {session.epoch}"
            raise TopicRefused(Code.INVALID_SHARE_SESSION_EPOCH, problem)
        session.epoch = session.epoch % INT32_MAX + 1
        return session

    def update(
        self, session: ShareSession, added: Iterable[PartitionKey], gone: Iterable[PartitionKey]
    ) -> None:
        """Change the partitions of a session.  Close the session if it exceeds a limit."""
        before = len(session.partitions)
        limit = self._limits.share_partition_count_max
        session.partitions.update(dict.fromkeys(added))
        for partition_key in gone:
            session.partitions.pop(partition_key, None)
        self._partition_count += len(session.partitions) - before
        # Each request goes through all partitions of its session, whether they exist or not.
        session_limit = self._limits.share_session_partition_count_max
        if self._partition_count > limit or len(session.partitions) > session_limit:
            self.close(session, is_lost=False)
            raise _full(
                f"a share session has at most {session_limit} partitions, and a node {limit}"
            )

    def close(self, session: ShareSession, *, is_lost: bool) -> None:
        """End a session, and release the locks of its member.

        Args:
            is_lost: The client may have crashed.
        """
        if session.is_closed:
            return
        session.is_closed = True
        del self._sessions[session.key]
        self._by_caller[session.caller].remove(session)
        self._partition_count -= len(session.partitions)
        if session.wait is not None:
            expire_now(session.wait)
        if (member := session.member) is not None:
            # A data shard gets no heartbeats, so its members end with their sessions.
            leaves = member.epoch == LEAVING or self._log.shards.is_data_shard
            end = self._log.queues.leave if leaves else self._log.queues.release
            end(member, is_lost=is_lost)

    def stop_waiting(self, caller: Caller) -> None:
        """Lock no more records for a connection that ends.

        The remaining requests of the connection can still acknowledge records.
        """
        caller.is_ending = True
        self.end_waits(caller)

    def end_waits(self, caller: Caller) -> bool:
        """Respond now to the requests of a connection that wait for records.

        Return whether the connection has a session.
        """
        sessions = self._by_caller.get(caller, ())
        for session in sessions:
            if session.wait is not None:
                expire_now(session.wait)
        return bool(sessions)

    def disconnected(self, caller: Caller) -> None:
        """End the sessions of a connection, after its last request."""
        for session in tuple(self._by_caller.get(caller, ())):
            self.close(session, is_lost=True)
        self._by_caller.pop(caller, None)


def _full(problem: str) -> TopicRefused:
    return TopicRefused(Code.SHARE_SESSION_LIMIT_REACHED, problem)

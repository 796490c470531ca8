"""All errors that distlog raises on purpose.

Each class has a `reason`, which is unique and never changes, and fields with the details.  `str()`
says what is wrong and what to do next.  A node sends the error as a gRPC status (`api/status.py`),
and the client raises the same class again.  Bugs of distlog itself are assertions, not these
errors.

Code tells errors apart by their class or their `cause` (`causes`), never by their texts.

The docstring of each class says what the error means, then what to do.
`make reference` copies that to docs/use/errors.md.
"""

import dataclasses
from dataclasses import dataclass

from distlog.errors.base import DistlogError as DistlogError
from distlog.errors.base import held_back_text as _held_back_text
from distlog.errors.base import located_text as _located_text
from distlog.errors.causes import POLICY_FILE_MISSING as _POLICY_FILE_MISSING
from distlog.errors.shortages import shortage_of as _shortage_of

# --- Correct the request --------------------------------------------------------------------------


@dataclass(eq=False)
class InvalidRequest(DistlogError):
    """A field of the request has an invalid value. Correct it.

    Attributes:
        field: The name of the field or argument.
        problem: What is wrong, in words.
        cause: A constant of `distlog.errors.causes`, or None.  Unlike the texts, it never changes.
    """

    reason = "INVALID_REQUEST"
    text = "{field}: {problem}"
    field: str
    problem: str
    cause: str | None = dataclasses.field(default=None, kw_only=True, repr=False)


@dataclass(eq=False)
class RecordTooLarge(DistlogError):
    """The record is larger than the limit (bytes).

    Split it, or raise the limit of the topic or of all nodes.

    Attributes:
        size: The size of the record.
        size_max: The limit.
    """

    reason = "RECORD_TOO_LARGE"
    text = (
        "the record has {size} bytes and the limit is {size_max}: split it, or raise the "
        "limit of the topic or --record-size-max on every node, to at most 32MiB"
    )
    size: int
    size_max: int


@dataclass(eq=False)
class NotAuthorized(DistlogError):
    """The policy does not allow this request.

    Nothing was read or written. Ask an administrator of the cluster for an ACL rule.

    Attributes:
        subject: The caller's principal, or "anonymous".
        action: The refused action.
        resource: The name of a topic, group:NAME for a consumer group, or transaction:ID for a
            transactional id.  * stands for all of them, and for the cluster itself.
        request_id: The id of the request in the audit log.
        groups: The first few groups in the caller's token, each in quotes.  None without a token.
        denial: The ACL rule that denies the request.  None if only a permission is missing.
        cause: "policy_file_missing" if the node refuses everybody but its administrators, because
            it does not have its cluster's policy file.  Otherwise None.
    """

    reason = "NOT_AUTHORIZED"
    text = (
        "{subject!r} may not {action} {resource!r}: an administrator of the cluster can "
        "allow it with `distlog acl add` (request {request_id} in the audit log)"
    )
    subject: str
    action: str
    resource: str
    request_id: str
    groups: str | None = None
    denial: str | None = dataclasses.field(default=None, kw_only=True, repr=False)
    cause: str | None = dataclasses.field(default=None, kw_only=True, repr=False)

    def __str__(self) -> str:
        if self.cause == _POLICY_FILE_MISSING:
            return (
                f"{self.subject!r} may not {self.action} {self.resource!r} at this node, because "
                "it does not have the policy file that protects its cluster: restart it with "
                "--acl-policy (docs/operate/permissions.md#a-policy-file; request "
                f"{self.request_id} in the audit log)"
            )
        if self.denial is not None:
            return (
                f"{self.subject!r} may not {self.action} {self.resource!r}: the ACL rule "
                f"`{self.denial}` denies it (request {self.request_id} in the audit log)"
            )
        text = super().__str__()
        if self.groups is None:
            return text
        if not self.groups:
            return f"{text}. The token has no groups: see --oidc-groups-claim"
        return f"{text}. The token has the groups {self.groups}"


@dataclass(eq=False)
class PortReadOnly(DistlogError):
    """The console's port of this node only reads.

    Nothing was written. Use another port, or another node.

    Attributes:
        node_id: The id of the node.
    """

    reason = "PORT_READ_ONLY"
    text = (
        "this port only reads, because {node_id} runs with --console-read-only: use another "
        "port, or another node"
    )
    node_id: str


@dataclass(eq=False)
class NotAuthenticated(DistlogError):
    """Authentication failed.

    Nothing was read or written. Correct the name or the password, or get a valid token.

    Attributes:
        problem: What is wrong, in words.
    """

    reason = "NOT_AUTHENTICATED"
    text = "authentication failed: {problem}"
    problem: str


@dataclass(eq=False)
class LoginExpired(NotAuthenticated):
    """The credentials became invalid during the call.

    The token has expired, the issuer has withdrawn its key, or the user's password was set again.
    Nothing more was read or written. Authenticate again and retry the call, as the client does.
    """

    reason = "LOGIN_EXPIRED"
    text = "the credentials are no longer valid: {problem}"


# --- Choose another offset ------------------------------------------------------------------------


@dataclass(eq=False)
class OffsetOutOfRange(DistlogError):
    """The offset was trimmed or does not exist yet.

    Choose one in [start_offset, high_watermark).

    Attributes:
        offset: The requested offset.
        start_offset: The first offset that is still kept.
        high_watermark: One past the last committed record.
        transactional_id: The id of the open Kafka transaction that hides the record from readers.
            "" if the caller may not describe that transaction, and None if there is none.
    """

    reason = "OFFSET_OUT_OF_RANGE"
    text = "offset {offset} is not in [{start_offset}, {high_watermark}): choose one in that range"
    offset: int
    start_offset: int
    high_watermark: int
    transactional_id: str | None = dataclasses.field(default=None, kw_only=True, repr=False)

    def __str__(self) -> str:
        if self.transactional_id is None:
            return super().__str__()
        problem = f"offset {self.offset} is behind an open transaction"
        return _held_back_text(problem, self.transactional_id)


@dataclass(eq=False)
class OffsetInGap(DistlogError):
    """The offset has no record: compaction removed it, or its transaction was aborted.

    Continue at `next_offset`.

    Attributes:
        offset: The requested offset.
        next_offset: No record lies between `offset` and this offset, which may be the end of the
            log.
    """

    reason = "OFFSET_IN_GAP"
    text = (
        "offset {offset} has no record, because it was compacted or its transaction was "
        "aborted: continue at offset {next_offset}"
    )
    offset: int
    next_offset: int


@dataclass(eq=False)
class VersionMismatch(DistlogError):
    """The topic, group or transaction has changed since the caller read its version.

    Nothing was changed. Read it again, then decide.

    Attributes:
        change: What has changed, in words.
    """

    reason = "VERSION_MISMATCH"
    text = "{change} meanwhile, so nothing was changed: look at it again"
    change: str


@dataclass(eq=False)
class OffsetMismatch(DistlogError):
    """The log does not end at the expected offset, because somebody else wrote to it.

    Nothing was written. Read the new records, then decide.

    Attributes:
        expected: The offset that the caller expected.
        actual: The offset that the next record gets.
        topic: In a transaction, the topic with the conflict; otherwise None.
        partition: Its partition, or None.
    """

    reason = "OFFSET_MISMATCH"
    text = "the next offset is {actual}, not {expected}: read the new records, then decide"
    expected: int
    actual: int
    topic: str | None = dataclasses.field(default=None, kw_only=True, repr=False)
    partition: int | None = dataclasses.field(default=None, kw_only=True, repr=False)

    def __str__(self) -> str:
        return _located_text(super().__str__(), self.topic, self.partition)


@dataclass(eq=False)
class KeyChanged(DistlogError):
    """A key does not have the expected record, because somebody else wrote to it.

    Nothing was written. Read the key again, then decide.

    Attributes:
        key: The key, as a text.
        expected: The offset that the caller expected; -1 for none.
        actual: The offset of the key's last record; -1 if it has none.  For a table, a deleted key
            has none.
        topic: The key's topic; None if a table has found the conflict.
        partition: Its partition, or None.
    """

    reason = "KEY_CHANGED"
    text = (
        "the value of key {key!r} is at offset {actual}, not {expected} (-1: it has none): "
        "read it again, then decide"
    )
    key: str
    expected: int
    actual: int
    topic: str | None = dataclasses.field(default=None, kw_only=True, repr=False)
    partition: int | None = dataclasses.field(default=None, kw_only=True, repr=False)

    def __str__(self) -> str:
        return _located_text(super().__str__(), self.topic, self.partition)


@dataclass(eq=False)
class KeyIndexFull(DistlogError):
    """The key indexes of a node have reached their memory limit, so they miss the newest records.

    Nothing was written. Raise `--key-index-size-max` on the nodes, or trim indexed topics.

    Attributes:
        node_id: The node.
        size_max: Its limit, in bytes.
    """

    reason = "KEY_INDEX_FULL"
    text = (
        "the key indexes of {node_id} have reached their limit of {size_max} bytes: raise "
        "--key-index-size-max, or trim indexed topics"
    )
    node_id: str
    size_max: int


# --- Send the request to another node, or later; nothing was written ------------------------------


@dataclass(eq=False)
class NotLeader(DistlogError):
    """This node does not lead, and only the leader takes writes.

    Nothing was written. Send the request to the leader.

    Attributes:
        leader_id: The id of the leader.
        leader_address: The leader's host:port for clients.
    """

    reason = "NOT_LEADER"
    text = "this node is not the leader: send the request to {leader_id} at {leader_address}"
    leader_id: str
    leader_address: str


@dataclass(eq=False)
class NoLeader(DistlogError):
    """The cluster cannot answer now.  It has no leader, or the request must wait for something.

    Nothing was written. Retry the request after the delay (seconds).

    Attributes:
        problem: What is wrong, in words.
        retry_delay_s: The seconds to wait before the next attempt.
        transactional_id: Set if the request waits for an open Kafka transaction: its id, or "" if
            the caller may not describe it.  Otherwise None.
    """

    reason = "NO_LEADER"
    text = "the cluster cannot answer now ({problem}): try again in {retry_delay_s} s"
    problem: str
    retry_delay_s: float
    transactional_id: str | None = dataclasses.field(default=None, kw_only=True, repr=False)

    def __str__(self) -> str:
        if self.transactional_id is None:
            return super().__str__()
        return _held_back_text(self.problem, self.transactional_id)


@dataclass(eq=False)
class ShardUnavailable(NoLeader):
    """The request needs a shard that does not answer.

    Nothing was written. Retry the request after the delay (seconds).

    Attributes:
        shard: The number of the shard.
    """

    reason = "SHARD_UNAVAILABLE"
    text = "shard {shard} is not available ({problem}): see `distlog doctor` for the remedy"
    shard: int


@dataclass(eq=False)
class TokenKeyMissing(NoLeader):
    """The node cannot check the token yet, because it does not have the issuer's key.

    Nothing was read or written. Retry the request.
    """

    reason = "TOKEN_KEY_MISSING"
    text = (
        "{problem}: try again in {retry_delay_s} s; if this lasts, check the issuer and the "
        "node's log"
    )


@dataclass(eq=False)
class LeadershipNotTransferred(DistlogError):
    """Leadership was not transferred: the node still leads, or an election decides.

    Look at the cluster, then retry the request.

    Attributes:
        problem: What is wrong, in words.
    """

    reason = "LEADERSHIP_NOT_TRANSFERRED"
    text = "leadership was not transferred ({problem}): see `distlog cluster status`, and try again"
    problem: str


@dataclass(eq=False)
class ShuttingDown(DistlogError):
    """This node is stopping. Nothing was written. Send the request to another node.

    Attributes:
        retry_delay_s: The seconds to wait before the next attempt.
    """

    reason = "SHUTTING_DOWN"
    text = "this node is stopping: try another one, or again in {retry_delay_s} s"
    retry_delay_s: float


@dataclass(eq=False)
class NotRelayed(DistlogError):
    """The node could not relay the call to the node that its header `distlog-route` specifies.

    Nothing was read or written. Retry the call on a new connection, or at another node.

    Attributes:
        problem: What is wrong, in words.
    """

    reason = "NOT_RELAYED"
    text = "the call was not relayed ({problem}): try again, or at another node"
    problem: str


@dataclass(eq=False)
class Overloaded(DistlogError):
    """A queue is full. Nothing was written. Slow down and retry the request.

    Attributes:
        queue: The queue, in words.
        limit: Its limit.
    """

    reason = "OVERLOADED"
    text = "{queue} is at its limit of {limit}: slow down and try again"
    queue: str
    limit: int


@dataclass(eq=False)
class QuotaExceeded(DistlogError):
    """The client has used up a quota, and its call cannot wait that long.

    Nothing was written. Retry the request after `retry_delay_s`.

    Attributes:
        subject: The caller's principal.
        client_id: The name that the client gave itself.
        quota: The limit that is used up.
        retry_delay_s: The seconds to wait before the next attempt.
    """

    reason = "QUOTA_EXCEEDED"
    text = (
        "{subject} with the client id {client_id!r} has used up its quota {quota}: try again "
        "in {retry_delay_s:.1f} s"
    )
    subject: str
    client_id: str
    quota: str
    retry_delay_s: float


@dataclass(eq=False)
class TooManyDelayedJobs(DistlogError):
    """A queue of the topic is at its limit of delayed jobs.

    Nothing was written. Retry the request when some of these jobs are finished.

    Attributes:
        topic: The name of the topic.
    """

    reason = "TOO_MANY_DELAYED_JOBS"
    text = (
        "a queue of topic {topic!r} is at its limit of delayed jobs (1,000,000, or 50,000 if it "
        "is ordered, and 5,000,000 in the cluster): try again when some are finished, or write "
        "the job without a delay"
    )
    topic: str


@dataclass(eq=False)
class StorageFull(DistlogError):
    """The disk of the leader is full, or the disks of a majority are. Nothing was written.

    Free space, or delete or trim topics; the cluster then continues automatically. The cause is
    `bytes`, `inodes`, `quota`, `journal` or `descriptors`.

    Attributes:
        path: The file or directory.
        cause: One of the causes above.
        advice: A further remedy, in addition to the usual one for the cause, or "".
    """

    reason = "STORAGE_FULL"
    path: str
    cause: str = "bytes"
    advice: str = ""

    def __str__(self) -> str:
        shortage = _shortage_of(self.cause)
        remedies = f"{shortage.remedy}, or {self.advice}" if self.advice else shortage.remedy
        problem = f"no {shortage.resource} left for {self.path}"
        return f"{problem}: {remedies}; a running node then continues automatically"


@dataclass(eq=False)
class ObjectStoreFailed(DistlogError):
    """The object store did not complete a request. Clients retry; an operator corrects the cause.

    The cause is `credentials`, `no_bucket`, `missing`, `damaged` or `unavailable`.

    Attributes:
        url: The URL of the store.
        cause: One of the causes above.
        problem: What is wrong, in words.
    """

    reason = "OBJECT_STORE_FAILED"
    text = "object store {url}: {problem}"
    url: str
    cause: str
    problem: str


@dataclass(eq=False)
class DescriptorsExhausted(DistlogError):
    """The node has reached its limit of open files.

    Nothing was written. Raise the limit or close connections; the node then continues
    automatically.

    Attributes:
        path: The file or directory.
    """

    reason = "DESCRIPTORS_EXHAUSTED"
    text = (
        "no file descriptor left to open {path}: raise the limit of open files of this node "
        "(prlimit --nofile while it runs; ulimit -n or LimitNOFILE permanently), or close "
        "connections to it; the node then continues automatically"
    )
    path: str


@dataclass(eq=False)
class UpgradeNeeded(DistlogError):
    """A member runs a version that does not have this feature, or that is too old for this client.

    Nothing was written. Upgrade or start the members that the error lists.

    Attributes:
        feature: The feature, in words.
        nodes: Node ids, each with what is wrong in parentheses.
        cause: A constant of `distlog.errors.causes`, or None.  Unlike the texts, it never changes.
    """

    reason = "UPGRADE_NEEDED"
    text = (
        "{feature} need a newer version of distlog on every member: upgrade or start {nodes}, "
        "and try again"
    )
    feature: str
    nodes: str
    cause: str | None = dataclasses.field(default=None, kw_only=True, repr=False)


# --- The record may have been written -------------------------------------------------------------


@dataclass(eq=False)
class OutcomeUnknown(DistlogError):
    """The record may or may not have been written.

    Retry it with the same producer and sequence, or read the log to find out.

    Attributes:
        cause: Why the outcome is unknown.
        advice: What to do instead of the advice above, which is for producers; or None.
    """

    reason = "OUTCOME_UNKNOWN"
    text = (
        "the outcome is unknown ({cause}): retry (a producer with the same sequence), or read "
        "what there is now"
    )
    cause: str
    advice: str | None = None

    def __str__(self) -> str:
        return f"{self.cause}: {self.advice}" if self.advice else super().__str__()


# --- Producers ------------------------------------------------------------------------------------


@dataclass(eq=False)
class OutOfSequence(DistlogError):
    """The producer skipped a sequence, or retried one that is too old to remember.

    This request wrote nothing. If `actual` is above `expected`, send the missing writes first. If
    it is below, an earlier request has stored that sequence: continue at `expected`, and do not
    write the records again with a new producer.

    Attributes:
        producer_id: The id that the cluster gave the producer.
        expected: The sequence that comes next.
        actual: The sequence that the producer sent.
    """

    reason = "OUT_OF_SEQUENCE"
    text = (
        "producer {producer_id} sent sequence {actual} where {expected} comes next: send "
        "the missing ones first"
    )
    producer_id: int
    expected: int
    actual: int

    def __str__(self) -> str:
        if self.actual >= self.expected:
            return super().__str__()
        return (
            f"producer {self.producer_id} has stored sequence {self.actual} already: continue at "
            f"{self.expected}. A node recognises a duplicate only among a producer's last 16 "
            "writes to a partition (5 for Kafka's clients), so leave no more than that unanswered"
        )


@dataclass(eq=False)
class ProducerUnknown(DistlogError):
    """The producer was never opened, or its state has expired.

    Nothing was written. Read what it wrote, then open a new producer.

    Attributes:
        producer_id: The id that the cluster gave the producer.
    """

    reason = "PRODUCER_UNKNOWN"
    text = (
        "producer {producer_id} is unknown (never opened, or expired): read what it wrote, then "
        "open a new one"
    )
    producer_id: int


@dataclass(eq=False)
class ProducerFenced(DistlogError):
    """A newer instance of the same producer exists. Nothing was written. Stop this instance.

    Attributes:
        producer_id: The id that the cluster gave the producer.
        epoch: The epoch of the newest instance.
    """

    reason = "PRODUCER_FENCED"
    text = "producer {producer_id} is at epoch {epoch}: an instance with an older epoch must stop"
    producer_id: int
    epoch: int


# --- Topics and users -----------------------------------------------------------------------------


@dataclass(eq=False)
class TopicNotFound(DistlogError):
    """The topic does not exist. Create it, or correct the name.

    Attributes:
        topic: The name of the topic.
    """

    reason = "TOPIC_NOT_FOUND"
    text = "there is no topic {topic!r}: create it, or check the name"
    topic: str


@dataclass(eq=False)
class PartitionNotFound(TopicNotFound):
    """The topic has no such partition.

    Partitions are numbered from 0; `distlog topic describe` shows how many there are.

    Attributes:
        partition: The number of the partition.
    """

    reason = "PARTITION_NOT_FOUND"
    text = (
        "there is no partition {partition} of topic {topic!r}: see `distlog topic describe` "
        "for how many it has"
    )
    partition: int


@dataclass(eq=False)
class WrongShard(DistlogError):
    """Another shard stores the partition.

    Nothing was read or written. Send the request to that shard.

    Attributes:
        topic: The name of the topic.
        partition: The number of the partition.
        shard: The number of the shard that stores it.
    """

    reason = "WRONG_SHARD"
    text = "partition {partition} of topic {topic!r} is on shard {shard}: send the request there"
    topic: str
    partition: int
    shard: int


@dataclass(eq=False)
class PartitionCountChanged(DistlogError):
    """The topic has another number of partitions than the client assumed.

    Nothing was written. Choose a partition again.

    Attributes:
        topic: The name of the topic.
        partition_count: The present number of partitions.
    """

    reason = "PARTITION_COUNT_CHANGED"
    text = (
        "topic {topic!r} has {partition_count} partitions: choose one of these, and send the "
        "record again"
    )
    topic: str
    partition_count: int


@dataclass(eq=False)
class TopicExists(DistlogError):
    """A topic with this name exists already. Use it, or choose another name.

    Attributes:
        topic: The name of the topic.
    """

    reason = "TOPIC_EXISTS"
    text = "topic {topic!r} exists already"
    topic: str


@dataclass(eq=False)
class UserNotFound(DistlogError):
    """No user with a password has this name, or the user has no password for this mechanism.

    See `distlog user list`.

    Attributes:
        user: The name of the user.
    """

    reason = "USER_NOT_FOUND"
    text = "there is no user {user!r} with such a password: see `distlog user list`"
    user: str


# --- Consumer groups ----------------------------------------------------------------------------


@dataclass(eq=False)
class GroupNotFound(DistlogError):
    """The consumer group does not exist.

    No member has joined it or committed an offset, or it has expired. See `distlog group list`.

    Attributes:
        group: The name of the group.
    """

    reason = "GROUP_NOT_FOUND"
    text = "there is no consumer group {group!r}: see `distlog group list`"
    group: str


@dataclass(eq=False)
class QueueNotFound(GroupNotFound):
    """The queue does not exist. Create it with `distlog queue configure`, or start a worker."""

    reason = "QUEUE_NOT_FOUND"
    text = (
        "there is no queue {group!r}: see `distlog queue list`, or create it with "
        "`distlog queue configure` or PATCH /v1/queues/NAME"
    )


@dataclass(eq=False)
class GroupNotEmpty(DistlogError):
    """The consumer group has members, so others cannot change its offsets or delete it.

    Stop the members first.

    Attributes:
        group: The name of the group.
        member_count: The number of members.
    """

    reason = "GROUP_NOT_EMPTY"
    text = (
        "consumer group {group!r} has members ({member_count}): stop them first; a killed one "
        "counts until its session ends"
    )
    group: str
    member_count: int


@dataclass(eq=False)
class GroupProtocolMismatch(DistlogError):
    """The consumer group's members use another protocol, or a queue and a group would share a name.

    Use another name, or stop the members first. The group then keeps its offsets.

    Attributes:
        group: The name of the group.
        protocol: The members' protocol; "a queue" or "a consumer group" if the name belongs to the
            other kind.
    """

    reason = "GROUP_PROTOCOL_MISMATCH"
    text = (
        "consumer group {group!r} has members that speak {protocol}: stop them first, or use "
        "another group"
    )
    group: str
    protocol: str

    def __str__(self) -> str:
        if self.protocol not in ("a queue", "a consumer group"):
            return super().__str__()
        call = "queue()" if self.protocol == "a queue" else "consume()"
        return (
            f"{self.group!r} is {self.protocol}: join it as one ({call} in Python), use another "
            "name, or delete it first"
        )


@dataclass(eq=False)
class GroupMemberUnknown(DistlogError):
    """The member has left the consumer group, or its session has timed out.

    Nothing was committed. Join again.

    Attributes:
        group: The name of the group.
        member_id: The id of the member.
    """

    reason = "GROUP_MEMBER_UNKNOWN"
    text = "{member_id!r} is no longer a member of consumer group {group!r}: join again"
    group: str
    member_id: str


@dataclass(eq=False)
class GroupGenerationOld(DistlogError):
    """The consumer group has assigned its partitions again.

    Nothing was committed. Ask for the new assignment first.

    Attributes:
        group: The name of the group.
        generation: The member's generation.
        current: The group's generation.
    """

    reason = "GROUP_GENERATION_OLD"
    text = (
        "consumer group {group!r} is at generation {current}, not {generation}: ask for the "
        "new assignment first"
    )
    group: str
    generation: int
    current: int


@dataclass(eq=False)
class PartitionNotAssigned(DistlogError):
    """Another member of the consumer group reads the partition now.

    Nothing was committed for it. Stop reading it.

    Attributes:
        group: The name of the group.
        topic: The name of the topic.
        partition: The number of the partition.
    """

    reason = "PARTITION_NOT_ASSIGNED"
    text = (
        "partition {partition} of topic {topic!r} now belongs to another member of consumer "
        "group {group!r}: stop reading it"
    )
    group: str
    topic: str
    partition: int


@dataclass(eq=False)
class GroupRebalancing(DistlogError):
    """The consumer group is assigning its partitions.

    Nothing was committed. Retry the request when it has finished.

    Attributes:
        group: The name of the group.
    """

    reason = "GROUP_REBALANCING"
    text = "consumer group {group!r} is assigning its partitions: try again after that"
    group: str


@dataclass(eq=False)
class JobLockUnknown(DistlogError):
    """The lock of a receipt has expired or was settled, or the leader has changed.

    Nothing was settled. Drop the receipt.

    Attributes:
        receipt: The refused receipt.
    """

    reason = "JOB_LOCK_UNKNOWN"
    text = (
        "the lock {receipt} has expired or was settled, or the leader has changed: drop this "
        "receipt, and send any others again; an unfinished job will be redelivered. Renew the "
        "locks of long jobs"
    )
    receipt: str


# --- Kafka's transactions -------------------------------------------------------------------------


@dataclass(eq=False)
class TransactionNotFound(DistlogError):
    """The transactional id was never used, has expired, or belongs to another producer id.

    Nothing was written.

    Attributes:
        transactional_id: The `transactional.id` of the Kafka producer.
    """

    reason = "TRANSACTION_NOT_FOUND"
    text = "transactional id {transactional_id!r} is unknown, or belongs to another producer"
    transactional_id: str


@dataclass(eq=False)
class TransactionStateInvalid(DistlogError):
    """The request does not fit the state of the transaction. Nothing was written.

    Attributes:
        transactional_id: The `transactional.id` of the Kafka producer.
        problem: What is wrong, in words.
    """

    reason = "TRANSACTION_STATE_INVALID"
    text = "transactional id {transactional_id!r}: {problem}"
    transactional_id: str
    problem: str


@dataclass(eq=False)
class OffsetsPending(DistlogError):
    """An open Kafka transaction may still change the group's offsets.

    Ask again; a group consumer does so automatically.

    Attributes:
        group: The name of the group.
    """

    reason = "OFFSETS_PENDING"
    text = (
        "an open transaction may still change the offsets of consumer group {group!r}: try "
        "again, or see `distlog transaction list`"
    )
    group: str


# --- Schemas --------------------------------------------------------------------------------------


@dataclass(eq=False)
class SchemaInvalid(DistlogError):
    """The schema is malformed, or too large or too deep. Correct it.

    Attributes:
        problem: What is wrong, in words.
    """

    reason = "SCHEMA_INVALID"
    text = "the schema is invalid: {problem}"
    problem: str


@dataclass(eq=False)
class SchemaIncompatible(DistlogError):
    """The schema breaks the compatibility level of its schema subject.

    Change the schema, or the compatibility level.

    Attributes:
        subject: The name of the schema subject.
        level: Its compatibility level.
        problem: What is wrong, in words.
    """

    reason = "SCHEMA_INCOMPATIBLE"
    text = "the schema is incompatible with subject {subject!r} at level {level}: {problem}"
    subject: str
    level: str
    problem: str


@dataclass(eq=False)
class SchemaNotFound(DistlogError):
    """The schema subject, the version or the id does not exist.

    List the schema subjects. `code` is the error code of Confluent's API.

    Attributes:
        problem: What is wrong, in words.
        code: The error code of Confluent's API.
    """

    reason = "SCHEMA_NOT_FOUND"
    text = "{problem}"
    problem: str
    code: int


@dataclass(eq=False)
class SchemaChangeRefused(DistlogError):
    """A mode, a reference or a limit of the registry forbids the change.

    An invalid subject, version, mode or compatibility level also raises this error.
    Do what the error says. `code` is the error code of Confluent's API.

    Attributes:
        problem: What is wrong, in words.
        code: The error code of Confluent's API.
    """

    reason = "SCHEMA_CHANGE_REFUSED"
    text = "{problem}"
    problem: str
    code: int


# --- Members of the cluster -----------------------------------------------------------------------


@dataclass(eq=False)
class MemberNotFound(DistlogError):
    """No member of the cluster has this node id. See `distlog cluster status`.

    Attributes:
        node_id: The id of the node.
    """

    reason = "MEMBER_NOT_FOUND"
    text = "no member is called {node_id}: see `distlog cluster status`"
    node_id: str


@dataclass(eq=False)
class MemberExists(DistlogError):
    """A member of the cluster already has this node id.

    Remove that member first, or choose another id.

    Attributes:
        node_id: The id of the node.
        directory_id: The id of the node's data directory.
    """

    reason = "MEMBER_EXISTS"
    text = (
        "{node_id} is a member already, with data directory {directory_id}: remove it first, "
        "or choose another node id"
    )
    node_id: str
    directory_id: str


@dataclass(eq=False)
class MemberNotAdded(DistlogError):
    """The node has not become a voter in time.

    The change continues; see `distlog cluster status`.

    Attributes:
        node_id: The id of the node.
        problem: What is wrong, in words.
    """

    reason = "MEMBER_NOT_ADDED"
    text = "{node_id} is no voter yet: {problem}"
    node_id: str
    problem: str


@dataclass(eq=False)
class MembershipChangeUnderWay(DistlogError):
    """Another change of the members is not committed yet, and only one is possible at a time.

    Nothing was changed. Retry the request.

    Attributes:
        retry_delay_s: The seconds to wait before the next attempt.
    """

    reason = "MEMBERSHIP_CHANGE_UNDER_WAY"
    text = (
        "another change of the members is under way, and only one is possible at a time: try "
        "again in {retry_delay_s} s"
    )
    retry_delay_s: float


@dataclass(eq=False)
class MembershipChangeRefused(DistlogError):
    """The change would harm the cluster. Nothing was changed. Do what the error says first.

    Attributes:
        node_id: The id of the node.
        problem: What is wrong, in words.
    """

    reason = "MEMBERSHIP_CHANGE_REFUSED"
    text = "{node_id} was not removed: {problem}"
    node_id: str
    problem: str


# --- Damaged files, failing disks, and bugs -------------------------------------------------------


@dataclass(eq=False)
class CorruptBatch(DistlogError):
    """The disk returned other bytes than distlog wrote.

    The node keeps the file until it has copied the data from another member. If that is
    impossible, run `distlog verify`.

    Attributes:
        path: The file or directory.
        position: The byte at which the damage was found.
        problem: What is wrong, in words.
    """

    reason = "CORRUPT_BATCH"
    text = (
        "{path}: corrupt at byte {position} ({problem}): a running member copies the data "
        "from another node; otherwise run `distlog verify`"
    )
    path: str
    position: int
    problem: str


@dataclass(eq=False)
class CorruptIndex(DistlogError):
    """A row of an index has the wrong offset.

    Stop the node, remove the index file and start the node, which writes it again.

    Attributes:
        path: The file or directory.
        offset: The offset that the row should have.
        found: The offset that it has.
    """

    reason = "CORRUPT_INDEX"
    text = (
        "{path}: the row of offset {offset} has the offset {found}: stop the node, remove this "
        "file and start the node, which writes it again"
    )
    path: str
    offset: int
    found: int


@dataclass(eq=False)
class CorruptJournal(DistlogError):
    """The journal has lost entries that the node had promised to keep, so the node does not start.

    Run `distlog cluster rejoin`.

    Attributes:
        path: The file or directory.
        position: The byte at which the damage was found.
        problem: What is wrong, in words.
    """

    reason = "CORRUPT_JOURNAL"
    text = (
        "{path}: corrupt at byte {position} ({problem}). This node may have promised what "
        "it lost, so it does not start; its files are kept. Run `distlog cluster rejoin` on its "
        "data directory: the node comes back as a new member and copies what it is missing. If no "
        "other node has the records, use `distlog recover` instead: `distlog verify` prints the "
        "command"
    )
    path: str
    position: int
    problem: str


@dataclass(eq=False)
class CorruptCheckpoint(DistlogError):
    """The checkpoint is unreadable, or does not fit the journal and the logs.

    The node does not start. Run `distlog cluster rejoin`.

    Attributes:
        path: The file or directory.
        problem: What is wrong, in words.
    """

    reason = "CORRUPT_CHECKPOINT"
    text = (
        "{path}: {problem}. This node cannot tell what it had applied, so it does not start; "
        "its files are kept. Run `distlog cluster rejoin` on its data directory: the node comes "
        "back as a new member and copies what it is missing. If no other node has the records, run "
        "`distlog verify` instead"
    )
    path: str
    problem: str


@dataclass(eq=False)
class EntryUnknown(DistlogError):
    """The journal has an entry of a newer version.

    The node stops instead of skipping it, which would make it differ from the others. Start the
    newer version.

    Attributes:
        found: The unknown part of the entry.
    """

    reason = "ENTRY_UNKNOWN"
    text = (
        "the journal holds an entry with {found}, which this version does not know: this node "
        "stops and nothing was skipped. Start the newer version of distlog that the leader runs; "
        "it continues from here"
    )
    found: str


@dataclass(eq=False)
class EntryCorrupt(DistlogError):
    """A committed entry is damaged, and the node stops before it applies it.

    Let the node come back as a new member with an empty data directory. If other nodes stop at the
    same entry, keep all files and report it.

    Attributes:
        position: The byte at which the damage was found.
        problem: What is wrong, in words.
    """

    reason = "ENTRY_CORRUPT"
    text = (
        "the journal holds an entry that is corrupt at byte {position} ({problem}): this node "
        "stops and nothing of it was applied; its files are kept. Move the data directory away "
        "and let the node come back as a new member; if the other nodes stop at the same entry, "
        "keep all files and report it"
    )
    position: int
    problem: str


@dataclass(eq=False)
class DiskFailed(DistlogError):
    """The operating system refused a file operation, for another reason than a full disk.

    Check the disk and the permissions.

    Attributes:
        path: The file or directory.
        operation: The refused operation.
        problem: What is wrong, in words.
    """

    reason = "DISK_FAILED"
    text = "{operation} {path}: {problem}"
    path: str
    operation: str
    problem: str


@dataclass(eq=False)
class InternalError(DistlogError):
    """distlog has a bug.

    Report it with the incident id; the log of the node has the details under that id.

    Attributes:
        incident_id: The id to look for in the node's log.
    """

    reason = "INTERNAL"
    text = (
        "internal error, incident {incident_id}: the node's log has the details under that id; "
        "please report it"
    )
    incident_id: str


@dataclass(eq=False)
class UnrecognizedError(DistlogError):
    """A newer node answered with an error that this client does not know. Upgrade the client.

    Attributes:
        unknown_reason: The reason that the node sent.
        message: The node's text.
    """

    reason = "UNRECOGNIZED"
    text = "{message} (reason {unknown_reason}, which this version does not know: upgrade it)"
    unknown_reason: str
    message: str


# --- Only clients raise these ---------------------------------------------------------------------


@dataclass(eq=False)
class Unreachable(DistlogError):
    """No node answered, and this call has written nothing.

    Check that the nodes run, and that the address is correct.

    Attributes:
        addresses: The addresses that the client tried.
        problem: What is wrong, in words.
    """

    reason = "UNREACHABLE"
    text = (
        "no answer from {addresses} ({problem}): check that the node runs and that the "
        "address is its client address"
    )
    addresses: str
    problem: str


@dataclass(eq=False)
class AnswerInvalid(DistlogError):
    """A node gave an answer that a healthy cluster never gives.

    Check that it belongs to the right cluster, and that its log has all records, before you
    continue.

    Attributes:
        address: The node's host:port for clients.
        problem: What is wrong, in words.
    """

    reason = "ANSWER_INVALID"
    text = (
        "{address} {problem}: check that it is a node of the right cluster, and that its log "
        "has all records, before you write more"
    )
    address: str
    problem: str


@dataclass(eq=False)
class SchemaMismatch(DistlogError):
    """A key or value does not fit its schema, or is too large or too deep to decode.

    Correct the field, or skip the record.

    Attributes:
        field: A path such as `lines[2].price`, or "value".
        problem: What is wrong, in words.
    """

    reason = "SCHEMA_MISMATCH"
    text = "{field}: {problem}"
    field: str
    problem: str


@dataclass(eq=False)
class JobLockLost(DistlogError):
    """The worker no longer had the lock of the job, so its outcome did not count.

    The job exceeded its time limit, or the worker lost its connection. The queue redelivers it,
    unless it is finished.

    Attributes:
        topic: The name of the topic.
        partition: The number of the partition.
        offset: The offset of the record.
    """

    reason = "JOB_LOCK_LOST"
    text = (
        "this worker no longer has the job at offset {offset} of {topic!r}, partition "
        "{partition}, and the queue redelivers it unless it is finished: continue with the "
        "next job, and raise time_limit_s or lock_s if this happens often"
    )
    topic: str
    partition: int
    offset: int


@dataclass(eq=False)
class WorkerStuck(DistlogError):
    """The handlers of a queue's worker hang beyond their time limit, so it can do no more work.

    The queue retries their jobs. End the process, and let its supervisor start another one.

    Attributes:
        group: The name of the queue.
        job: One of the jobs that hang.
    """

    reason = "WORKER_STUCK"
    text = (
        "the handlers of this worker of {group!r} hang beyond their time limit, for example at "
        "{job}: start the process again, and give its calls timeouts or raise time_limit_s"
    )
    group: str
    job: str


@dataclass(eq=False)
class TransactionOpen(Unreachable):
    """A table or a read waited for an open Kafka transaction until the timeout.

    Nothing was written. Wait for the transaction, or abort it.

    Attributes:
        transactional_id: The id of the open transaction; "" if the client may not describe it.
    """

    reason = "TRANSACTION_OPEN"
    text = "{problem}: wait for its end, or see `distlog transaction list` and abort it"
    transactional_id: str


@dataclass(eq=False)
class WriteHeldBack(DistlogError):
    """A table has written the record, but lookups see it only after an open Kafka transaction ends.

    Do not write it again.

    Attributes:
        offset: The offset of the record.
        problem: What is wrong, in words.
        transactional_id: The id of the open transaction; "" if the client may not describe it.
    """

    reason = "WRITE_HELD_BACK"
    text = (
        "the record is written at offset {offset}, but {problem}: lookups see it after that "
        "ends; see `distlog transaction list`"
    )
    offset: int
    problem: str
    transactional_id: str


@dataclass(eq=False)
class ProducerStopped(DistlogError):
    """The producer was closed, or had stopped at an earlier record.

    This record was not written. Earlier records may be in the log, even those of the same call of
    `produce_many`. Open a new producer.

    Attributes:
        cause: Why the producer stopped.
    """

    reason = "PRODUCER_STOPPED"
    text = (
        "the producer had stopped ({cause}); earlier records may be in the log: open a new "
        "producer, and continue with the records that are not"
    )
    cause: str


@dataclass(eq=False)
class ClientForked(DistlogError):
    """The producer, consumer, table, async client or embedded log belongs to the parent process.

    Nothing was written. Open another one after the fork.
    """

    reason = "CLIENT_FORKED"
    text = (
        "this object belongs to the process that forked this one: open producers, consumers, "
        "tables, async clients and embedded logs after the fork, and make TLS credentials with "
        "tls_credentials()"
    )


# --- The node does not start --------------------------------------------------------------------


@dataclass(eq=False)
class ConfigurationInvalid(DistlogError):
    """A flag, an environment variable or a key of the configuration file is invalid. Correct it.

    Attributes:
        key: The name of the flag, variable or key.
        problem: What is wrong, in words.
    """

    reason = "CONFIGURATION_INVALID"
    text = "{key}: {problem}"
    key: str
    problem: str


@dataclass(eq=False)
class LibraryUnsuitable(DistlogError):
    """A library that distlog depends on has the wrong version or was changed.

    Install the right one.

    Attributes:
        library: The library that distlog needs.
        problem: What is wrong, in words.
        install: The command that installs it.
    """

    reason = "LIBRARY_UNSUITABLE"
    text = "{library} is needed exactly as it was published, but {problem}: run {install}"
    library: str
    problem: str
    install: str


@dataclass(eq=False)
class DataDirectoryInUse(DistlogError):
    """Another process, or another `distlog.open` in this process, uses the data directory.

    Stop the process or close the log, or choose another directory.

    Attributes:
        path: The file or directory.
        holder: The other user of the directory, with a remedy.
    """

    reason = "DATA_DIRECTORY_IN_USE"
    text = "{path} is in use by {holder}"
    path: str
    holder: str = "another process: stop that one, or choose another --data-dir"


@dataclass(eq=False)
class DataDirectoryUnusable(DistlogError):
    """distlog cannot use the data directory. Do what the error says.

    Attributes:
        path: The file or directory.
        problem: What is wrong, in words.
    """

    reason = "DATA_DIRECTORY_UNUSABLE"
    text = "{path} cannot be used as a data directory: {problem}"
    path: str
    problem: str


@dataclass(eq=False)
class JournalDirectoryUnusable(DistlogError):
    """distlog cannot use the directory of `--journal-dir` with this data directory.

    Do what the error says.

    Attributes:
        path: The file or directory.
        problem: What is wrong, in words.
    """

    reason = "JOURNAL_DIRECTORY_UNUSABLE"
    text = "{path} cannot be used as the journal directory: {problem}"
    path: str
    problem: str


@dataclass(eq=False)
class FormatUnsupported(DistlogError):
    """A newer version of distlog wrote these files.

    Nothing was changed. Start the newer version.

    Attributes:
        path: The file or directory.
        found: The format of the files.
        supported: The newest format that this version reads.
    """

    reason = "FORMAT_UNSUPPORTED"
    text = (
        "{path} has format {found} and this version reads up to {supported}: start a newer "
        "distlog, nothing was changed"
    )
    path: str
    found: str
    supported: str


@dataclass(eq=False)
class AddressUnavailable(DistlogError):
    """The node cannot listen on an address.

    Stop the program that uses it, or choose another address.

    Attributes:
        address: The address.
        problem: What is wrong, in words.
        flag: The flag that sets it.
    """

    reason = "ADDRESS_UNAVAILABLE"
    text = "cannot listen on {address}: {problem}; stop what uses it, or choose another {flag}"
    address: str
    problem: str
    flag: str


@dataclass(eq=False)
class NodeNotReady(DistlogError):
    """A node of `distlog.testing` did not start. The error shows its log.

    Attributes:
        node: The name of the node.
        problem: What is wrong, in words.
        log: The last lines of its log.
    """

    reason = "NODE_NOT_READY"
    text = "{node} is not ready: {problem}; it said:\n{log}"
    node: str
    problem: str
    log: str


# --- Connections between nodes --------------------------------------------------------------------


@dataclass(eq=False)
class PeerRefused(DistlogError):
    """The handshake with another node failed, and the node has changed nothing.

    Correct the address, the cluster or the certificate.

    Attributes:
        peer: The other node.
        problem: What is wrong, in words.
    """

    reason = "PEER_REFUSED"
    text = "peer {peer} was refused: {problem}"
    peer: str
    problem: str


def all_errors() -> list[type[DistlogError]]:
    """Return every error class, in the order of this file."""
    return [
        value
        for value in globals().values()
        if isinstance(value, type) and issubclass(value, DistlogError) and value is not DistlogError
    ]

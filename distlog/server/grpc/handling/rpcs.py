"""One row for each gRPC call: its rights, the shards that serve it, and its limits.

A call without a row is not served.  docs/change/extending.md says how to add one.
"""

import enum
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

from distlog.security.operations import Operation
from distlog.server.common.gate import Access
from distlog.server.common.limits import MIB
from distlog.server.grpc.handling.permissions import (
    NamedTopics,
    check_list_topics,
    check_remove_member,
    check_request,
    check_transact,
    check_transact_if,
)
from distlog.state.queues.settings import DEAD_LETTER_TOPIC

LEAVE = "log.v1.Cluster.Leave"


class Scope(enum.Enum):
    """The subject of a call, which decides whether a data shard serves it."""

    # The cluster.  A data shard answers with the leader of shard 0.
    CONTROLLER = enum.auto()
    # The node, or the members of its shard.  Plain clients may make these calls too.
    NODE = enum.auto()
    # The one partition that the request names.  A data shard first catches up if it does not have
    # the partition, and waits for a short cutover.
    PARTITION = enum.auto()
    # Other data of the shard.  If the row has `partitions`, each is treated as for PARTITION.
    DATA = enum.auto()


class Pause(enum.Enum):
    """Whether a call with one response pauses while its caller exceeds a quota."""

    # The HTTP API refuses the call instead.
    OVER_GRPC = enum.auto()
    # The HTTP API refuses it only if the caller has limited its wait.
    ALSO_OVER_HTTP = enum.auto()
    NEVER = enum.auto()


class Variant(NamedTuple):
    """Another operation, which some requests of a call ask for."""

    operation: Operation
    applies_to: Callable[[Any], bool]


@dataclass(frozen=True, slots=True)
class Rpc:
    """The facts about one call, beside its handler and its messages."""

    # The full name of the method.
    name: str
    # The row in the table of permissions.
    operation: Operation
    # Only the controller serves a call, unless its row says otherwise.
    scope: Scope = Scope.CONTROLLER
    _: KW_ONLY

    # --- Rights ---
    variant: Variant | None = None
    # A second operation, which the caller needs on the request's topic.
    also_needs: Operation | None = None
    # Finds the topics in a request about a group.  Other requests have a field `topic`.
    topics: NamedTopics | None = None
    # Replaces the check that follows from the operation's rights.
    own_check: Callable[[Access, Any], Awaitable[None]] | None = None
    # Like a stream, the call ends when its caller loses a permission.
    is_long_poll: bool = False
    # A node that is joining answers without a check: operators must see why it does not join, is
    # stale or is fenced.  The response must then have no topics.
    explains_joining: bool = False
    # The call changes nothing, although others of its operation do.  A read-only port allows it.
    only_lists: bool = False

    # --- Shards ---
    # Finds the elements of a request that each name a partition, which must be on this shard.
    partitions: Callable[[Any], Sequence[Any]] | None = None

    # --- Quotas and memory ---
    pause: Pause = Pause.OVER_GRPC
    # The call costs a round of Raft, and a round trip to the child process that parses schemas.
    runs_schema_job: bool = False
    # For a write: the bytes that `Intake` reserves if the client announces no size.
    # 0: the limit for records decides.  None: the call never waits for memory.
    usual_size: int | None = None

    # --- Traces ---
    # False for a frequent call by which clients find a node.  A stream never has a span of its own.
    is_traced: bool = True

    @property
    def path(self) -> str:
        """The name as it is on the wire: /log.v1.Log/Produce."""
        service, _, method = self.name.rpartition(".")
        return f"/{service}/{method}"

    @property
    def may_be_administrative(self) -> bool:
        """Whether the audit log records some requests of this call."""
        is_variant = self.variant is not None and self.variant.operation.is_administrative
        return self.operation.is_administrative or is_variant

    def operation_of(self, request: Any) -> Operation:
        """Return the operation that a request asks for."""
        if self.variant is not None and self.variant.applies_to(request):
            return self.variant.operation
        return self.operation

    async def authorize(self, access: Access, request: Any) -> None:
        """Check that the policy allows a request.

        Raises the errors of `Access.check`, and InvalidRequest.
        """
        if self.own_check is not None:
            await self.own_check(access, request)
        else:
            await check_request(access, request, self.topics)
        if self.also_needs is not None:
            access.for_operation(self.also_needs).check(request.topic)


def _optional_topic(request: Any) -> Sequence[str]:
    return (request.topic,) if request.topic else ()


def _dead_letter_topic(request: Any) -> Sequence[str]:
    topic = request.configs.get(DEAD_LETTER_TOPIC)
    return (topic,) if topic else ()


def _topics_of_copy(request: Any) -> Sequence[str]:
    return (*_dead_letter_topic(request), *(each.topic for each in request.topics))


def _fetches_to_commit(request: Any) -> bool:
    return bool(request.begin_at_end or request.member_id)


ROWS = (
    # --- log.v1.Log ---
    Rpc("log.v1.Log.Produce", Operation.WRITE_RECORDS, Scope.PARTITION, usual_size=0),
    Rpc("log.v1.Log.ProduceStream", Operation.WRITE_RECORDS, Scope.DATA),
    Rpc("log.v1.Log.ProduceBatch", Operation.WRITE_RECORDS, Scope.DATA),
    Rpc(
        "log.v1.Log.Transact",
        Operation.WRITE_RECORDS,
        Scope.DATA,
        own_check=check_transact,
        partitions=lambda request: request.appends,
        usual_size=0,
    ),
    Rpc(
        "log.v1.Log.TransactIf",
        Operation.WRITE_RECORDS,
        Scope.DATA,
        own_check=check_transact_if,
        partitions=lambda request: request.appends,
        usual_size=0,
    ),
    Rpc("log.v1.Log.OpenProducer", Operation.OPEN_PRODUCER, Scope.DATA),
    Rpc("log.v1.Log.Consume", Operation.READ_RECORDS, Scope.PARTITION),
    Rpc("log.v1.Log.ConsumeStream", Operation.READ_RECORDS, Scope.PARTITION),
    Rpc("log.v1.Log.ConsumeRecords", Operation.READ_RECORDS, Scope.PARTITION),
    Rpc("log.v1.Log.ConsumeBatch", Operation.READ_RECORDS, Scope.PARTITION),
    Rpc("log.v1.Log.ConsumeKey", Operation.READ_RECORDS, Scope.PARTITION),
    Rpc("log.v1.Log.OffsetForTime", Operation.DESCRIBE_TOPIC, Scope.PARTITION),
    Rpc("log.v1.Log.GetServers", Operation.DISCOVER, Scope.NODE, is_traced=False),
    # --- log.v1.Cluster ---
    # The call trims the partition, and ignores the topic's rules for records.  For quotas and the
    # audit log it is a write.
    Rpc(
        "log.v1.Cluster.AppendMirrored",
        Operation.WRITE_RECORDS,
        Scope.PARTITION,
        also_needs=Operation.CHANGE_TOPIC,
        usual_size=4 * MIB,
    ),
    Rpc("log.v1.Cluster.Status", Operation.DESCRIBE_CLUSTER, Scope.NODE, explains_joining=True),
    Rpc("log.v1.Cluster.ListTopics", Operation.LIST_TOPICS, own_check=check_list_topics),
    Rpc("log.v1.Cluster.DescribeTopic", Operation.DESCRIBE_TOPIC, Scope.DATA),
    Rpc("log.v1.Cluster.WatchTopic", Operation.DESCRIBE_TOPIC, Scope.DATA),
    Rpc("log.v1.Cluster.CreateTopic", Operation.CREATE_TOPIC),
    Rpc("log.v1.Cluster.ConfigureTopic", Operation.CHANGE_TOPIC),
    Rpc("log.v1.Cluster.TrimTopic", Operation.CHANGE_TOPIC, Scope.PARTITION),
    Rpc("log.v1.Cluster.AddPartitions", Operation.CHANGE_TOPIC),
    Rpc("log.v1.Cluster.DeleteTopic", Operation.CHANGE_TOPIC),
    Rpc("log.v1.Cluster.Members", Operation.DISCOVER, Scope.NODE),
    Rpc("log.v1.Cluster.WhoAmI", Operation.DISCOVER, Scope.NODE),
    Rpc("log.v1.Cluster.TransferLeadership", Operation.CHANGE_MEMBERS, Scope.NODE),
    Rpc("log.v1.Cluster.AddMember", Operation.CHANGE_MEMBERS, Scope.NODE),
    Rpc(
        "log.v1.Cluster.RemoveMember",
        Operation.CHANGE_MEMBERS,
        Scope.NODE,
        own_check=check_remove_member,
    ),
    Rpc("log.v1.Cluster.SetTarget", Operation.CHANGE_MEMBERS, Scope.NODE),
    Rpc(LEAVE, Operation.CHANGE_MEMBERS, Scope.NODE),
    Rpc("log.v1.Cluster.GetPolicy", Operation.MANAGE_ACCESS, only_lists=True),
    Rpc("log.v1.Cluster.ChangePolicy", Operation.MANAGE_ACCESS),
    Rpc("log.v1.Cluster.SetUser", Operation.MANAGE_ACCESS),
    Rpc("log.v1.Cluster.RemoveUser", Operation.MANAGE_ACCESS),
    Rpc("log.v1.Cluster.ListUsers", Operation.MANAGE_ACCESS, only_lists=True),
    Rpc("log.v1.Cluster.SetQuota", Operation.CONFIGURE_CLUSTER),
    Rpc("log.v1.Cluster.ListQuotas", Operation.DESCRIBE_CLUSTER),
    Rpc("log.v1.Cluster.GetQuotaUsage", Operation.DESCRIBE_CLUSTER, Scope.NODE),
    Rpc("log.v1.Cluster.ListTransactions", Operation.LIST_TRANSACTIONS),
    Rpc("log.v1.Cluster.DescribeTransaction", Operation.DESCRIBE_TRANSACTION),
    Rpc("log.v1.Cluster.AbortTransaction", Operation.ABORT_TRANSACTION),
    Rpc("log.v1.Cluster.RemoveShard", Operation.CHANGE_MEMBERS),
    Rpc("log.v1.Cluster.ReplaceShard", Operation.CHANGE_MEMBERS),
    Rpc("log.v1.Cluster.ListShards", Operation.DESCRIBE_CLUSTER, explains_joining=True),
    Rpc("log.v1.Cluster.DescribeMove", Operation.DESCRIBE_CLUSTER),
    Rpc("log.v1.Cluster.PlanMove", Operation.MOVE_PARTITIONS),
    Rpc("log.v1.Cluster.StartMove", Operation.MOVE_PARTITIONS),
    Rpc("log.v1.Cluster.CancelMove", Operation.MOVE_PARTITIONS),
    Rpc("log.v1.Cluster.ResumeMove", Operation.MOVE_PARTITIONS),
    Rpc("log.v1.Cluster.DiscardStaleCopies", Operation.MOVE_PARTITIONS),
    Rpc("log.v1.Cluster.SetDraining", Operation.MOVE_PARTITIONS),
    Rpc("log.v1.Cluster.Backup", Operation.BACK_UP, Scope.DATA),
    # --- log.v1.Groups ---
    Rpc(
        "log.v1.Groups.AttendGroup",
        Operation.SUBSCRIBE,
        topics=lambda request: request.topics,
        is_long_poll=True,
    ),
    Rpc("log.v1.Groups.LeaveGroup", Operation.BE_MEMBER),
    Rpc(
        "log.v1.Groups.CommitOffsets",
        Operation.COMMIT_OFFSETS,
        topics=lambda request: request.offsets,
    ),
    Rpc(
        "log.v1.Groups.FetchOffsets",
        Operation.READ_OFFSETS,
        variant=Variant(Operation.COMMIT_OFFSETS, _fetches_to_commit),
        topics=lambda request: request.partitions,
    ),
    Rpc("log.v1.Groups.ListGroups", Operation.LIST_GROUPS),
    Rpc("log.v1.Groups.DescribeGroup", Operation.DESCRIBE_GROUP),
    Rpc("log.v1.Groups.DeleteGroup", Operation.DELETE_GROUP),
    Rpc(
        "log.v1.Groups.DeleteOffsets",
        Operation.CHANGE_OFFSETS,
        topics=lambda request: request.partitions,
    ),
    Rpc("log.v1.Groups.ResetOffsets", Operation.CHANGE_OFFSETS, topics=_optional_topic),
    Rpc("log.v1.Groups.GetOffsetLifetime", Operation.DESCRIBE_CLUSTER),
    Rpc("log.v1.Groups.SetOffsetLifetime", Operation.CONFIGURE_CLUSTER),
    # --- log.v1.Queues ---
    Rpc("log.v1.Queues.Work", Operation.SUBSCRIBE, Scope.DATA),
    Rpc(
        "log.v1.Queues.TakeJobs",
        Operation.WORK,
        topics=lambda request: (request.topic,),
        is_long_poll=True,
    ),
    # The locks of the jobs could expire during a pause.
    Rpc("log.v1.Queues.SettleJobs", Operation.BE_MEMBER, pause=Pause.NEVER),
    Rpc("log.v1.Queues.ListQueues", Operation.LIST_GROUPS),
    Rpc("log.v1.Queues.DescribeQueue", Operation.DESCRIBE_GROUP),
    Rpc("log.v1.Queues.ListJobs", Operation.LIST_JOBS, only_lists=True),
    Rpc("log.v1.Queues.ChangeJobs", Operation.CHANGE_JOBS, topics=lambda request: request.jobs),
    Rpc("log.v1.Queues.ConfigureQueue", Operation.CONFIGURE_QUEUE, topics=_dead_letter_topic),
    Rpc("log.v1.Queues.ResetQueue", Operation.CHANGE_OFFSETS, topics=_optional_topic),
    Rpc("log.v1.Queues.DeleteQueue", Operation.DELETE_GROUP),
    Rpc("log.v1.Queues.RedriveQueue", Operation.REDRIVE),
    Rpc("log.v1.Queues.MirrorQueue", Operation.CONFIGURE_QUEUE, topics=_topics_of_copy),
    # --- log.v1.Schemas ---
    # Schema calls are not refused for a quota, because a refused serializer fails its record.
    Rpc(
        "log.v1.Schemas.RegisterSchema",
        Operation.REGISTER_SCHEMA,
        variant=Variant(Operation.IMPORT_SCHEMA, lambda request: request.schema_id != 0),
        runs_schema_job=True,
        pause=Pause.ALSO_OVER_HTTP,
    ),
    Rpc(
        "log.v1.Schemas.FindSchema",
        Operation.READ_SCHEMAS,
        runs_schema_job=True,
        pause=Pause.ALSO_OVER_HTTP,
    ),
    Rpc(
        "log.v1.Schemas.CheckSchema",
        Operation.READ_SCHEMAS,
        runs_schema_job=True,
        pause=Pause.ALSO_OVER_HTTP,
    ),
    Rpc("log.v1.Schemas.GetSchema", Operation.READ_SCHEMAS, pause=Pause.ALSO_OVER_HTTP),
    Rpc("log.v1.Schemas.ListSchemas", Operation.LIST_SCHEMAS, pause=Pause.ALSO_OVER_HTTP),
    Rpc("log.v1.Schemas.DeleteSchemas", Operation.CHANGE_SCHEMAS, pause=Pause.ALSO_OVER_HTTP),
    Rpc(
        "log.v1.Schemas.ConfigureSchemas",
        Operation.CHANGE_SCHEMAS,
        variant=Variant(Operation.CONFIGURE_CLUSTER, lambda request: not request.subject),
        pause=Pause.ALSO_OVER_HTTP,
    ),
    # --- gRPC's own services ---
    Rpc("grpc.health.v1.Health.Check", Operation.DISCOVER, Scope.NODE, is_traced=False),
    Rpc("grpc.health.v1.Health.List", Operation.DISCOVER, Scope.NODE),
    Rpc("grpc.health.v1.Health.Watch", Operation.DISCOVER, Scope.NODE),
    Rpc(
        "grpc.reflection.v1alpha.ServerReflection.ServerReflectionInfo",
        Operation.DISCOVER,
        Scope.NODE,
    ),
)
RPCS = {rpc.name: rpc for rpc in ROWS}

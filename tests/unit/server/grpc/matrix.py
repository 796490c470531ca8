"""The authorization matrix: a policy, a request for each call, and the expected outcomes."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.api.status import DETAILS_KEY, error_from_message, error_from_status
from distlog.client.access_admin import user_request
from distlog.errors import NotAuthorized
from distlog.records.block import Block
from distlog.security.policy import Permission, Policy, RoleMembership
from tests.support.mirrored import batches_of, record_at, request_of
from tests.support.registry import add_schema
from tests.support.secured_server import Secured

# `nobody` has no rule.  `guest` has the role `guests`, which may only consume.
POLICY = (
    Permission("root", "*", "*"),
    Permission("writer", "orders-*", "produce"),
    Permission("readers", "orders-*", "consume"),
    RoleMembership("reader", "readers"),
    Permission("keeper", "orders-*", "administer"),
    Permission("watcher", "*", "describe"),
    Permission("exact", "orders-1", "produce"),
)
SUBJECTS = ("nobody", "writer", "reader", "keeper", "watcher", "exact", "root")
# The columns follow the order of the subjects.  A call without a topic has one row.
TABLE = """
Produce orders-1                - + - - - + +
Produce orders-2                - + - - - - +
Produce bills                   - - - - - - +
Produce nowhere                 - - - - - - +
ProduceStream orders-1          - + - - - + +
ProduceStream orders-2          - + - - - - +
ProduceStream bills             - - - - - - +
ProduceStream nowhere           - - - - - - +
ProduceBatch orders-1           - + - - - + +
ProduceBatch orders-2           - + - - - - +
ProduceBatch bills              - - - - - - +
ProduceBatch nowhere            - - - - - - +
Transact orders-1               - + - - - + +
Transact orders-2               - + - - - - +
Transact bills                  - - - - - - +
Transact nowhere                - - - - - - +
TransactIf orders-1             - + - - - + +
TransactIf bills                - - - - - - +
OpenProducer                    - + - - - + +
Consume orders-1                - - + - - - +
Consume orders-2                - - + - - - +
Consume bills                   - - - - - - +
Consume nowhere                 - - - - - - +
ConsumeKey orders-1             - - + - - - +
ConsumeKey bills                - - - - - - +
ConsumeKey nowhere              - - - - - - +
ConsumeStream orders-1          - - + - - - +
ConsumeStream orders-2          - - + - - - +
ConsumeStream bills             - - - - - - +
ConsumeStream nowhere           - - - - - - +
ConsumeRecords orders-1         - - + - - - +
ConsumeRecords bills            - - - - - - +
ConsumeRecords nowhere          - - - - - - +
ConsumeBatch orders-1           - - + - - - +
ConsumeBatch orders-2           - - + - - - +
ConsumeBatch bills              - - - - - - +
ConsumeBatch nowhere            - - - - - - +
OffsetForTime orders-1          - + + + + + +
OffsetForTime orders-2          - + + + + - +
OffsetForTime bills             - - - - + - +
OffsetForTime nowhere           - - - - + - +
DescribeTopic orders-1          - + + + + + +
DescribeTopic orders-2          - + + + + - +
DescribeTopic bills             - - - - + - +
DescribeTopic nowhere           - - - - + - +
WatchTopic orders-2             - + + + + - +
WatchTopic nowhere              - - - - + - +
CreateTopic orders-new          - - - + - - +
CreateTopic orders-1            - - - + - - +
CreateTopic bills               - - - - - - +
ConfigureTopic orders-1         - - - + - - +
ConfigureTopic bills            - - - - - - +
ConfigureTopic nowhere          - - - - - - +
TrimTopic orders-1              - - - + - - +
TrimTopic bills                 - - - - - - +
TrimTopic nowhere               - - - - - - +
AppendMirrored orders-1         - - - - - - +
AppendMirrored nowhere          - - - - - - +
AddPartitions orders-1          - - - + - - +
AddPartitions bills             - - - - - - +
AddPartitions nowhere           - - - - - - +
DeleteTopic orders-1            - - - + - - +
DeleteTopic bills               - - - - - - +
DeleteTopic nowhere             - - - - - - +
Status                          - - - - + - +
ListTopics                      - + + + + + +
TransferLeadership              - - - - - - +
AddMember                       - - - - - - +
RemoveMember                    - - - - - - +
SetTarget                       - - - - - - +
Leave                           - - - - - - +
GetPolicy                       - - - - - - +
ChangePolicy                    - - - - - - +
SetUser                         - - - - - - +
RemoveUser                      - - - - - - +
ListUsers                       - - - - - - +
SetQuota                        - - - - - - +
ListQuotas                      - - - - + - +
GetQuotaUsage                   - - - - + - +
WhoAmI                          + + + + + + +
ListTransactions                + + + + + + +
DescribeTransaction transaction:app - - - - + - +
AbortTransaction                - - - - - - +
ListShards                      - - - - + - +
RemoveShard                     - - - - - - +
ReplaceShard                    - - - - - - +
DescribeMove                    - - - - + - +
PlanMove                        - - - - - - +
StartMove                       - - - - - - +
CancelMove                      - - - - - - +
ResumeMove                      - - - - - - +
DiscardStaleCopies              - - - - - - +
SetDraining                     - - - - - - +
Backup                          - - - - - - +
AttendGroup group:jobs          - - - - - - +
Work group:mail                 - - - - - - +
LeaveGroup group:jobs           - - - - - - +
CommitOffsets group:jobs        - - - - - - +
FetchOffsets group:jobs         - - - - + - +
ListGroups                      + + + + + + +
DescribeGroup group:jobs        - - - - + - +
DeleteGroup group:jobs          - - - - - - +
DeleteOffsets group:jobs        - - - - - - +
ResetOffsets group:jobs         - - - - - - +
TakeJobs group:mail             - - - - - - +
SettleJobs group:mail           - - - - - - +
ListQueues                      + + + + + + +
DescribeQueue group:mail        - - - - + - +
ListJobs group:mail             - - - - - - +
ChangeJobs group:mail           - - - - - - +
ConfigureQueue group:mail       - - - - - - +
ResetQueue group:mail           - - - - - - +
DeleteQueue group:mail          - - - - - - +
RedriveQueue group:mail         - - - - - - +
MirrorQueue group:mail          - - - - - - +
RegisterSchema orders-1         - + - - - + +
RegisterSchema bills            - - - - - - +
FindSchema orders-1             - + + + + + +
FindSchema bills                - - - - + - +
CheckSchema orders-1            - + + + + + +
CheckSchema bills               - - - - + - +
GetSchema orders-1              - + + + + + +
GetSchema bills                 - - - - + - +
ListSchemas                     + + + + + + +
DeleteSchemas orders-1          - - - + - - +
DeleteSchemas bills             - - - - - - +
ConfigureSchemas orders-1       - - - + - - +
ConfigureSchemas                - - - - - - +
GetOffsetLifetime               - - - - + - +
SetOffsetLifetime               - - - - - - +
Members                         + + + + + + +
GetServers                      + + + + + + +
Check                           + + + + + + +
List                            + + + + + + +
Watch                           + + + + + + +
ServerReflectionInfo            + + + + + + +
"""
# Older versions of grpcio-health-checking lack List, and then so does the service.
ABSENT: set[str] = set() if hasattr(health_pb2, "HealthListRequest") else {"List"}


@dataclass(frozen=True)
class Row:
    method: str
    # "" for a call without a topic.
    topic: str
    allowed: dict[str, bool]


def rows() -> list[Row]:
    found = []
    for line in TABLE.split("\n"):
        words = line.split()
        if words and words[0] not in ABSENT:
            cells = dict(zip(SUBJECTS, words[-len(SUBJECTS) :], strict=True))
            name, *topic = words[: -len(SUBJECTS)]
            allowed = {subject: cell == "+" for subject, cell in cells.items()}
            found.append(Row(name, "".join(topic), allowed))
    return found


ROWS = rows()
BLOCK = Block.from_records([b"y"]).encode()
SCHEMA = log_pb2.Schema(text='"int"')
# The request of each unary call, the same for all subjects.  Streaming calls are below.
MOVE = log_pb2.WantedMove(topics=["bills"], target=1)
REQUESTS: dict[str, Callable[[str], Any]] = {
    "Produce": lambda topic: log_pb2.ProduceRequest(topic=topic, record=b"y"),
    "Transact": lambda topic: log_pb2.TransactRequest(
        appends=[log_pb2.ProduceBatchRequest(topic=topic, block=BLOCK)]
    ),
    "TransactIf": lambda topic: log_pb2.TransactIfRequest(
        appends=[log_pb2.ProduceBatchRequest(topic=topic, block=BLOCK)]
    ),
    "ConsumeKey": lambda topic: log_pb2.ConsumeKeyRequest(topic=topic, key=b"k"),
    "OpenProducer": lambda topic: log_pb2.OpenProducerRequest(),
    "Consume": lambda topic: log_pb2.ConsumeRequest(topic=topic),
    "GetServers": lambda topic: log_pb2.GetServersRequest(),
    "OffsetForTime": lambda topic: log_pb2.OffsetForTimeRequest(topic=topic),
    "DescribeTopic": lambda topic: log_pb2.DescribeTopicRequest(topic=topic),
    "WatchTopic": lambda topic: log_pb2.WatchTopicRequest(topic=topic),
    "ListTopics": lambda topic: log_pb2.ListTopicsRequest(),
    "CreateTopic": lambda topic: log_pb2.CreateTopicRequest(topic=topic),
    "ConfigureTopic": lambda topic: log_pb2.ConfigureTopicRequest(topic=topic, retention_size=1),
    "TrimTopic": lambda topic: log_pb2.TrimTopicRequest(topic=topic),
    "AppendMirrored": lambda topic: request_of(batches_of([record_at(0)]), topic=topic),
    "AddPartitions": lambda topic: log_pb2.AddPartitionsRequest(topic=topic, partition_count=2),
    "DeleteTopic": lambda topic: log_pb2.DeleteTopicRequest(topic=topic),
    "Status": lambda topic: log_pb2.StatusRequest(),
    "Members": lambda topic: log_pb2.MembersRequest(),
    "TransferLeadership": lambda topic: log_pb2.TransferLeadershipRequest(),
    "AddMember": lambda topic: log_pb2.AddMemberRequest(node_id="n9", peer_address="h:1"),
    "RemoveMember": lambda topic: log_pb2.RemoveMemberRequest(node_id="n9"),
    "SetTarget": lambda topic: log_pb2.SetTargetRequest(voter_count=3),
    "Leave": lambda topic: log_pb2.LeaveRequest(node_id="n1"),
    "GetPolicy": lambda topic: log_pb2.GetPolicyRequest(),
    "ChangePolicy": lambda topic: log_pb2.ChangePolicyRequest(
        add=[log_pb2.Rule(subject="root", topic="*", action="*")]
    ),
    "SetUser": lambda topic: user_request("new", "a password"),
    "RemoveUser": lambda topic: log_pb2.RemoveUserRequest(user="alice"),
    "SetQuota": lambda topic: log_pb2.SetQuotaRequest(quota=log_pb2.Quota(subject="alice")),
    "ListQuotas": lambda topic: log_pb2.ListQuotasRequest(),
    "WhoAmI": lambda topic: log_pb2.WhoAmIRequest(),
    "GetQuotaUsage": lambda topic: log_pb2.GetQuotaUsageRequest(),
    "ListUsers": lambda topic: log_pb2.ListUsersRequest(),
    "ListShards": lambda topic: log_pb2.ListShardsRequest(),
    "RemoveShard": lambda topic: log_pb2.RemoveShardRequest(number=1),
    "ReplaceShard": lambda topic: log_pb2.ReplaceShardRequest(number=1),
    "DescribeMove": lambda topic: log_pb2.DescribeMoveRequest(),
    "PlanMove": lambda topic: log_pb2.PlanMoveRequest(move=MOVE),
    "StartMove": lambda topic: log_pb2.StartMoveRequest(move=MOVE),
    "CancelMove": lambda topic: log_pb2.CancelMoveRequest(),
    "ResumeMove": lambda topic: log_pb2.ResumeMoveRequest(),
    "DiscardStaleCopies": lambda topic: log_pb2.DiscardStaleCopiesRequest(),
    "SetDraining": lambda topic: log_pb2.SetDrainingRequest(),
    "ListTransactions": lambda topic: log_pb2.ListTransactionsRequest(),
    "DescribeTransaction": lambda name: log_pb2.DescribeTransactionRequest(
        transactional_id=name.removeprefix("transaction:")
    ),
    "AbortTransaction": lambda name: log_pb2.AbortTransactionRequest(
        transactional_id=name or "app"
    ),
    "AttendGroup": lambda group: log_pb2.AttendGroupRequest(
        group=named(group), member_id="m", number=1, session_timeout_ms=9000, topics=["default"]
    ),
    "Work": lambda group: log_pb2.WorkRequest(
        join=log_pb2.JoinQueue(group=named(group), member_id="m", topics=["default"])
    ),
    "LeaveGroup": lambda group: log_pb2.LeaveGroupRequest(group=named(group), member_id="m"),
    "CommitOffsets": lambda group: log_pb2.CommitOffsetsRequest(group=named(group)),
    "FetchOffsets": lambda group: log_pb2.FetchOffsetsRequest(group=named(group)),
    "ListGroups": lambda group: log_pb2.ListGroupsRequest(),
    "DescribeGroup": lambda group: log_pb2.DescribeGroupRequest(group=named(group)),
    "DeleteGroup": lambda group: log_pb2.DeleteGroupRequest(group=named(group)),
    "DeleteOffsets": lambda group: log_pb2.DeleteOffsetsRequest(group=named(group)),
    "ResetOffsets": lambda group: log_pb2.ResetOffsetsRequest(group=named(group), earliest=True),
    "TakeJobs": lambda group: log_pb2.TakeJobsRequest(
        group=named(group), topic="bills", count_max=1
    ),
    "SettleJobs": lambda group: log_pb2.SettleJobsRequest(
        group=named(group), receipts=["take-0.0.0"], action=log_pb2.JOB_ACTION_ACCEPT
    ),
    "ListQueues": lambda group: log_pb2.ListQueuesRequest(),
    "DescribeQueue": lambda group: log_pb2.DescribeQueueRequest(group=named(group)),
    "ListJobs": lambda group: log_pb2.ListJobsRequest(group=named(group)),
    "ChangeJobs": lambda group: log_pb2.ChangeJobsRequest(
        group=named(group), change=log_pb2.JOB_CHANGE_RETRY, jobs=[{"topic": "bills"}]
    ),
    "ConfigureQueue": lambda group: log_pb2.ConfigureQueueRequest(group=named(group)),
    "ResetQueue": lambda group: log_pb2.ResetOffsetsRequest(group=named(group), earliest=True),
    "DeleteQueue": lambda group: log_pb2.DeleteQueueRequest(group=named(group)),
    "RedriveQueue": lambda group: log_pb2.RedriveQueueRequest(group=named(group)),
    "MirrorQueue": lambda group: log_pb2.MirrorQueueRequest(group=named(group)),
    "RegisterSchema": lambda topic: log_pb2.RegisterSchemaRequest(
        subject=f"{topic}-value", schema=SCHEMA
    ),
    "FindSchema": lambda topic: log_pb2.FindSchemaRequest(subject=f"{topic}-value", schema=SCHEMA),
    "CheckSchema": lambda topic: log_pb2.CheckSchemaRequest(
        subject=f"{topic}-value", schema=SCHEMA
    ),
    "GetSchema": lambda topic: log_pb2.GetSchemaRequest(subject=f"{topic}-value"),
    "ListSchemas": lambda topic: log_pb2.ListSchemasRequest(),
    "DeleteSchemas": lambda topic: log_pb2.DeleteSchemasRequest(subject=f"{topic}-value"),
    "ConfigureSchemas": lambda topic: log_pb2.ConfigureSchemasRequest(
        subject=topic and f"{topic}-key", compatibility="FULL"
    ),
    "GetOffsetLifetime": lambda topic: log_pb2.GetOffsetLifetimeRequest(),
    "SetOffsetLifetime": lambda topic: log_pb2.SetOffsetLifetimeRequest(),
    "Check": lambda topic: health_pb2.HealthCheckRequest(service="log.v1.Log"),
    "List": lambda topic: health_pb2.HealthListRequest(),
    "ConsumeStream": lambda topic: log_pb2.ConsumeRequest(topic=topic),
    "ConsumeRecords": lambda topic: log_pb2.ConsumeRequest(topic=topic),
    "ConsumeBatch": lambda topic: log_pb2.ConsumeBatchRequest(topic=topic),
    "Watch": lambda topic: health_pb2.HealthCheckRequest(),
    "ProduceStream": lambda topic: log_pb2.ProduceRequest(topic=topic, record=b"y"),
    "ProduceBatch": lambda topic: log_pb2.ProduceBatchRequest(topic=topic, block=BLOCK),
    "Backup": lambda topic: log_pb2.BackupRequest(),
    "ServerReflectionInfo": lambda topic: reflection_pb2.ServerReflectionRequest(list_services=""),
}


def named(resource: str) -> str:
    """Return the name of the group that has this name in a policy."""
    return resource.removeprefix("group:")


ANSWER_STREAMS = ("ConsumeStream", "ConsumeRecords", "ConsumeBatch", "Watch", "WatchTopic")
BOTH_STREAMS = ("ProduceStream", "ProduceBatch", "Backup", "Work", "ServerReflectionInfo")
STUBS = (
    log_pb2_grpc.LogStub,
    log_pb2_grpc.ClusterStub,
    log_pb2_grpc.GroupsStub,
    log_pb2_grpc.QueuesStub,
    log_pb2_grpc.SchemasStub,
    health_pb2_grpc.HealthStub,
    reflection_pb2_grpc.ServerReflectionStub,
)


@lru_cache(maxsize=2)
def stubs_of(channel: grpc.aio.Channel) -> list[Any]:
    """Return the stubs of all services.  Making them takes longer than a call."""
    return [stub(channel) for stub in STUBS]


async def outcome(channel: grpc.aio.Channel, method: str, topic: str, request: Any = None) -> Any:
    """Make the call; return its response, a stream's first response, or its error.

    The channel must come from `keeping_statuses`.
    """
    call = next(getattr(stub, method) for stub in stubs_of(channel) if hasattr(stub, method))
    request = REQUESTS[method](topic) if request is None else request
    try:
        if method in BOTH_STREAMS:
            return await first(call(iter([request])))
        if method in ANSWER_STREAMS:
            return await first(call(request))
        return await call(request)
    except grpc.aio.AioRpcError as error:
        failure = error
    trailers = failure.trailing_metadata() or ()
    refusal = error_from_status(dict(trailers).get(DETAILS_KEY))
    if isinstance(refusal, NotAuthorized):
        assert failure.code() is grpc.StatusCode.PERMISSION_DENIED
        assert failure.details() == str(refusal)
    return refusal


async def first(call: Any) -> Any:
    answer = await call.read()
    if answer is grpc.aio.EOF:
        # Awaiting the call raises its status.
        await call
    call.cancel()
    if isinstance(answer, log_pb2.ProduceBatchResponse) and answer.HasField("error"):
        return error_from_message(answer.error)
    return answer


async def fill_anew(server: Secured) -> None:
    """Undo the changes of the last call, so that every cell starts from the same state."""
    node = server.node
    node.log.queues.forget("mail")
    if node.state.last_applied_index != server.filled_index:
        await asyncio.gather(*(node.delete(each) for each in node.topic_names if each != "default"))
        await asyncio.gather(*(server.fill(each) for each in ("orders-1", "orders-2", "bills")))
        await node.append(b"in a transaction", topic="bills")
        node.add_group("jobs")
        await node.log.queue_admin.configure("mail", {})
        for topic in ("orders-1", "bills"):
            await add_schema(node.log, f"{topic}-value", SCHEMA.text)
        node.open_transaction("app", "bills")
        node.add_user("alice", "a password")
        server.filled_index = node.state.last_applied_index
    if node.state.policy != Policy(POLICY):
        node.put_rules(POLICY)

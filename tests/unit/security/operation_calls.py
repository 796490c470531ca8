"""The gRPC and Kafka calls of each operation, and a node that receives them."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import grpc.aio
from kio.index import load_request_schema

from distlog.api.log.v1 import log_pb2
from distlog.errors import NoLeader, NotAuthorized
from distlog.security.operations import On, Operation
from distlog.security.policy import Permission
from distlog.server.grpc.handling.rpcs import RPCS
from distlog.server.http.gateway import Gateway
from distlog.server.kafka.steps.acl_view import AclOperation
from distlog.server.kafka.table import APIS
from distlog.state.groups.stored import CommittedOffset, GroupTable
from tests.support import kafka_server as kafka_serving
from tests.support.kafka_protocol import TOPIC_ID_VERSIONS, Key, kio_versions
from tests.support.one_node import MEMBERSHIP_CALLS, OneNode
from tests.support.registry import add_schema
from tests.unit.server.grpc.matrix import SCHEMA, outcome
from tests.unit.server.kafka.requests import creation, wanted
from tests.unit.server.kafka.samples import REFUSALS, codes_in, sample

# The topic and the group have the same name, so a right on one must not count for the other.
NAME = "orders"
LISTED = (On.LISTED_GROUP, On.LISTED_TOPIC, On.LISTED_TRANSACTION, On.LISTED_SCHEMA)
OTHERS_ONLY = (Permission("root", "*", "*"),)
PARTITION = log_pb2.TopicPartition(topic=NAME)
# Requests that name the topic, where those of the matrix do not.
NAMING = {
    "OpenProducer": log_pb2.OpenProducerRequest(topic=NAME),
    "AttendGroup": log_pb2.AttendGroupRequest(
        group=NAME, member_id="m", number=1, session_timeout_ms=9000, topics=[NAME]
    ),
    "Work": log_pb2.WorkRequest(join=log_pb2.JoinQueue(group=NAME, member_id="m", topics=[NAME])),
    "CommitOffsets": log_pb2.CommitOffsetsRequest(
        group=NAME, offsets=[log_pb2.GroupOffset(topic=NAME, offset=2)]
    ),
    "FetchOffsets": log_pb2.FetchOffsetsRequest(group=NAME, partitions=[PARTITION]),
    "DeleteOffsets": log_pb2.DeleteOffsetsRequest(group=NAME, partitions=[PARTITION]),
    "ChangeJobs": log_pb2.ChangeJobsRequest(
        group=NAME, change=log_pb2.JOB_CHANGE_CANCEL, jobs=[{"topic": NAME}]
    ),
    "TakeJobs": log_pb2.TakeJobsRequest(group=NAME, topic=NAME, count_max=1),
    "ConfigureQueue": log_pb2.ConfigureQueueRequest(
        group=NAME, configs={"errors.deadletterqueue.topic.name": NAME}
    ),
    "MirrorQueue": log_pb2.MirrorQueueRequest(group=NAME, topics=[{"topic": NAME}]),
    "ResetQueue": log_pb2.ResetOffsetsRequest(group=NAME, topic=NAME, latest=True),
    "ResetOffsets": log_pb2.ResetOffsetsRequest(group=NAME, topic=NAME, latest=True),
}
# Kafka requests that would change something, where a sample would be invalid.
CHANGING: dict[int, dict[str, Any]] = {
    Key.LIST_TRANSACTIONS: {"state_filters": (), "producer_id_filters": ()},
    Key.CREATE_ACLS: {"creations": [creation(AclOperation.ALL)]},
    Key.DELETE_ACLS: {"filters": [wanted(principal_filter="User:root")]},
    Key.CONSUMER_GROUP_HEARTBEAT: {
        **sample(load_request_schema(Key.CONSUMER_GROUP_HEARTBEAT, 1)),
        "member_id": "m",
        "server_assignor": None,
        "topic_partitions": (),
    },
    Key.SHARE_GROUP_HEARTBEAT: {
        **sample(load_request_schema(Key.SHARE_GROUP_HEARTBEAT, 1)),
        "member_id": "m",
    },
    Key.OFFSET_COMMIT: {
        **sample(load_request_schema(Key.OFFSET_COMMIT, 9)),
        "generation_id_or_member_epoch": -1,
    },
    Key.INCREMENTAL_ALTER_CONFIGS: {
        "resources": [
            {
                "resource_type": 2,
                "resource_name": NAME,
                "configs": [{"name": "retention.ms", "config_operation": 0, "value": "60000"}],
            }
        ],
        "validate_only": False,
    },
}


@dataclass(frozen=True)
class Call:
    """A gRPC call or a Kafka request."""

    operation: Operation
    # The name of a gRPC method, or the key of a Kafka API.
    method: str | int
    request: Any = None
    # The request names no topic, so the response lists the topics that the caller may describe.
    lists: bool = False

    def __str__(self) -> str:
        return self.method if isinstance(self.method, str) else f"kafka.{APIS[self.method].name}"


ALL_TOPICS = Call(
    Operation.FIND_TOPICS,
    Key.METADATA,
    {**sample(load_request_schema(Key.METADATA, 12)), "topics": None},
    True,
)


def last_by_name(key: int) -> int:
    """Return the newest version that names its topics: a missing topic has no id to ask for."""
    return TOPIC_ID_VERSIONS.get(key, kio_versions(APIS[key]).stop) - 1


def all_calls() -> Iterator[Call]:
    for full_name, rpc in RPCS.items():
        operation = rpc.operation
        name = full_name.rpartition(".")[2]
        if operation.needs_permission:
            yield Call(operation, name, NAMING.get(name), lists=On.TOPIC not in operation.rights)
    for key, api in APIS.items():
        # tests/simulation/queues/test_share_requests.py has the APIs that know topics only by id.
        if api.operation.needs_permission and last_by_name(key) >= api.first:
            values = CHANGING.get(key) or sample(load_request_schema(key, last_by_name(key)))
            is_list = key == Key.LIST_CONFIG_RESOURCES
            yield Call(api.operation, key, {"resource_types": [2]} if is_list else values, is_list)
    at_end = log_pb2.FetchOffsetsRequest(group=NAME, partitions=[PARTITION], begin_at_end=True)
    yield Call(Operation.COMMIT_OFFSETS, "FetchOffsets", at_end)
    committing = log_pb2.TransactRequest(commit=NAMING["CommitOffsets"])
    yield Call(Operation.COMMIT_OFFSETS, "Transact", committing)
    of_member = log_pb2.FetchOffsetsRequest(group=NAME, partitions=[PARTITION], member_id="a")
    yield Call(Operation.COMMIT_OFFSETS, "FetchOffsets", of_member)
    yield Call(
        Operation.READ_OFFSETS, "FetchOffsets", log_pb2.FetchOffsetsRequest(group=NAME), True
    )
    whole_group = {"groups": [{"group_id": NAME, "topics": None}]}
    yield Call(Operation.READ_OFFSETS, Key.OFFSET_FETCH, whole_group, True)
    importing = log_pb2.RegisterSchemaRequest(subject=f"{NAME}-value", schema=SCHEMA, schema_id=7)
    yield Call(Operation.IMPORT_SCHEMA, "RegisterSchema", importing)
    yield Call(Operation.CONFIGURE_CLUSTER, "ConfigureSchemas", log_pb2.ConfigureSchemasRequest())
    yield ALL_TOPICS
    opening = {**sample(load_request_schema(Key.INIT_PRODUCER_ID, 5)), "transactional_id": NAME}
    yield Call(Operation.USE_TRANSACTION, Key.INIT_PRODUCER_ID, opening)


CALLS = list(all_calls())


class Ports:
    """Both ports of a node, over a real log.

    The caller is anonymous, and gets its rights from rules for `*`.
    """

    def __init__(
        self,
        node: OneNode,
        channel: grpc.aio.Channel,
        kafka: kafka_serving.Client,
        gateway: Gateway | None = None,
    ) -> None:
        self.node = node
        node.imitate_membership()
        # Takes the calls that other nodes relay.
        self.gateway = gateway
        self._channel = channel
        self._kafka = kafka
        # The raft index at which `reset` last ended, and whether it created the topic.
        self._prepared = (0, False)

    async def reset(self, rules: Iterable[Permission], *, exists: bool = True) -> None:
        """Put rules into force.

        exists: there is the topic, with two partitions, three records and a committed offset.
        """
        node = self.node
        state = self.node.state
        node.log.groups.abandon(NoLeader("the test begins again", 0))
        await node.settle()
        if self._prepared != (state.last_applied_index, exists):
            await self._prepare(exists)
            self._prepared = state.last_applied_index, exists
        node.put_rules((*OTHERS_ONLY, *rules))

    async def _prepare(self, exists: bool) -> None:
        node = self.node
        state = self.node.state
        for topic in set(node.topic_names) - {"default"}:
            await node.delete(topic)
        state.groups = GroupTable()
        node.add_group(NAME)
        if exists:
            topic_id = await node.create(NAME, 2)
            await node.append(b"a", b"b", b"c", topic=NAME)
            state.groups.commit(NAME, [CommittedOffset(topic_id, 0, 1)], node.clock.now_ms)
        await add_schema(node.log, f"{NAME}-value", SCHEMA.text)
        node.open_transaction(NAME, NAME)
        if state.users.find("alice") is None:
            node.add_user("alice", "a password")

    def state(self) -> str:
        """Return everything that a call can change, except the rules."""
        node = self.node
        state = self.node.state
        members = [node.calls[f"admin.{name}"].count for name in MEMBERSHIP_CALLS]
        group = state.groups.find(NAME), list(state.groups.offsets_of(NAME))
        # Any command at all makes the journal longer.
        entries = node.replica.journal.last_index, len(node.log.proposals.waiting)
        topics = node.log.reads.topics()
        transactions = list(state.transactions.rows())
        return repr((entries, topics, members, group, state.users.all(), transactions))

    async def send(self, call: Call) -> Any:
        if isinstance(call.method, int):
            return await self._kafka.call(call.method, last_by_name(call.method), call.request)
        return await outcome(self._channel, call.method, NAME, call.request)


def is_denied(response: Any) -> bool:
    return isinstance(response, NotAuthorized) or bool(REFUSALS & set(codes_in(response)))


def text_of(response: Any) -> str:
    text = str(response)
    if type(response).__name__ in ("OpenProducerResponse", "InitProducerIdResponse"):
        # No two new producers get the same id.
        text = re.sub(r"(?<=producer_id[:=]) ?\d+", "", text)
    return f"{type(response).__name__}: {text}"

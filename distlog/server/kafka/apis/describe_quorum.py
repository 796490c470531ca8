"""DescribeQuorum: Raft's leader, voters and learners, for `kafka-metadata-quorum`.

The offsets in the response are Raft indexes of the journal.
Every node describes shard 0, which does the work of Kafka's controllers.
"""

from distlog.base.addresses import host_and_port
from distlog.cluster.shards.controller_facts import Quorum, QuorumMember
from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.deadlines import catch_up, read_deadline
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.describe_quorum import (
    DESCRIBE_QUORUM,
    DescribeQuorumRequest,
    DescribeQuorumResponse,
    Listener,
    Node,
    PartitionData,
    ReplicaState,
    TopicData,
)
from distlog.server.kafka.steps.brokers import BROKER_ID_MAX, NO_BROKER_ID, broker_ids
from distlog.server.kafka.steps.permission import cluster_refusal_of
from distlog.server.kafka.wire.error_codes import Code, code_of

# Kafka's name for the log of its quorum.
TOPIC = "__cluster_metadata"
# Kafka's usual name for the port on which the voters reach each other.
LISTENER = "CONTROLLER"
UNKNOWN = -1


async def describe_quorum(
    context: KafkaContext, request: Request, body: DescribeQuorumRequest
) -> DescribeQuorumResponse:
    log = context.log
    timeout_s = context.limits.read_timeout_s
    try:
        request.check_scope()
        await request.caller.catch_up(catch_up(log, timeout_s))
        if refusal := cluster_refusal_of(request.access()):
            return DescribeQuorumResponse(
                error_code=request.note(refusal.code), error_message=refusal.problem
            )
        named = [(t.topic_name, [p.partition_index for p in t.partitions]) for t in body.topics]
        if named != [(TOPIC, [0])]:
            return _unknown_partitions(request, body)
        async with read_deadline(timeout_s):
            quorum = await log.controller_facts.quorum()
    except DistlogError as error:
        return DescribeQuorumResponse(
            error_code=request.note(code_of(error)), error_message=str(error)
        )
    return _described(quorum, log.clock.wall_ms())


def _described(quorum: Quorum, now_ms: int) -> DescribeQuorumResponse:
    ids = broker_ids(each.node_id for each in quorum.members)

    def state(member: QuorumMember) -> ReplicaState:
        # Nodes keep no times of contact.
        # They only know whether a member is connected and has all committed entries now.
        index = member.match_index
        is_present = member.connected and index is not None
        has_all = is_present and (index or 0) >= quorum.commit_index
        return ReplicaState(
            replica_id=ids[member.node_id],
            log_end_offset=UNKNOWN if index is None else index + 1,
            last_fetch_timestamp=now_ms if is_present else UNKNOWN,
            last_caught_up_timestamp=now_ms if has_all else UNKNOWN,
        )

    partition = PartitionData(
        partition_index=0,
        leader_id=ids.get(quorum.leader_id, NO_BROKER_ID),
        leader_epoch=min(quorum.term, BROKER_ID_MAX),
        high_watermark=quorum.commit_index + 1,
        current_voters=[state(each) for each in quorum.members if each.is_voter],
        observers=[state(each) for each in quorum.members if not each.is_voter],
    )
    nodes = []
    for member in quorum.members:
        address = host_and_port(member.peer_address)
        ports = [Listener(name=LISTENER, host=address[0], port=address[1])] if address else []
        nodes.append(Node(node_id=ids[member.node_id], listeners=ports))
    return DescribeQuorumResponse(
        topics=[TopicData(topic_name=TOPIC, partitions=[partition])], nodes=nodes
    )


def _unknown_partitions(request: Request, body: DescribeQuorumRequest) -> DescribeQuorumResponse:
    topics = [
        TopicData(
            topic_name=topic.topic_name,
            partitions=[
                PartitionData(
                    partition_index=each.partition_index,
                    error_code=request.note(Code.UNKNOWN_TOPIC_OR_PARTITION),
                    leader_id=NO_BROKER_ID,
                    leader_epoch=UNKNOWN,
                    high_watermark=UNKNOWN,
                )
                for each in topic.partitions
            ],
        )
        for topic in body.topics
    ]
    return DescribeQuorumResponse(topics=topics)


APIS = (Api(DESCRIBE_QUORUM, 0, 2, Operation.DESCRIBE_CLUSTER, describe_quorum),)

"""ElectLeaders: tells tools that no partition needs an election.

The leader of a shard is the first replica of its partitions, which Kafka calls the preferred
leader.  Raft elects a missing leader by itself, and never one that lacks records.
"""

from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import merged, paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.elect_leaders import (
    ELECT_LEADERS,
    ElectLeadersRequest,
    ElectLeadersResponse,
    PartitionResult,
    ReplicaElectionResult,
)
from distlog.server.kafka.steps.brokers import all_brokers
from distlog.server.kafka.steps.known_topics import all_topics, named_topics
from distlog.server.kafka.wire.error_codes import Code


async def elect_leaders(
    context: KafkaContext, request: Request, body: ElectLeadersRequest
) -> ElectLeadersResponse:
    wanted = merged((each.topic, each.partitions) for each in body.topic_partitions or ())
    if body.topic_partitions is None:
        topics = await all_topics(context, request)
    else:
        topics = await named_topics(context, request, wanted, may_create=False)
    shards = all_brokers(context, request.caller.listener)
    results = []
    async for topic in paced(topics):
        name = topic.name or ""
        leader_codes = [shards[each].partition_code for each in topic.placement]
        if body.topic_partitions is None:
            # For all topics, Kafka leaves out the partitions that need no election.
            numbers = [number for number, code in enumerate(leader_codes) if code]
        else:
            numbers = list(wanted[name] or ())
        partitions = []
        async for number in paced(numbers):
            if 0 <= number < topic.partition_count:
                code = leader_codes[number] or Code.ELECTION_NOT_NEEDED
            else:
                code = topic.code or Code.UNKNOWN_TOPIC_OR_PARTITION
            partitions.append(PartitionResult(partition_id=number, error_code=request.note(code)))
        results.append(ReplicaElectionResult(topic=name, partition_result=partitions))
    return ElectLeadersResponse(replica_election_results=results)


APIS = (Api(ELECT_LEADERS, 0, 2, Operation.FIND_TOPICS, elect_leaders),)

"""CreatePartitions: adds partitions to topics."""

from collections import Counter
from functools import partial

from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.create_partitions import (
    CREATE_PARTITIONS,
    CreatePartitionsRequest,
    CreatePartitionsResponse,
    CreatePartitionsTopic,
    CreatePartitionsTopicResult,
)
from distlog.server.kafka.steps.topic_changes import NAMED_TWICE, change_topic, check_replicas
from distlog.server.kafka.wire.error_codes import Code, TopicRefused
from distlog.state.commands import AddPartitions
from distlog.state.configs import PLACEMENT


async def create_partitions(
    context: KafkaContext, request: Request, body: CreatePartitionsRequest
) -> CreatePartitionsResponse:
    counts = Counter(topic.name for topic in body.topics)

    async def grow(topic: CreatePartitionsTopic) -> None:
        if counts[topic.name] > 1:
            raise TopicRefused(Code.INVALID_REQUEST, NAMED_TWICE)
        present = context.log.reads.partition_count(topic.name)
        if topic.count <= present:
            problem = f"the topic has {present} partitions, and can only get more"
            raise TopicRefused(Code.INVALID_PARTITIONS, problem)
        shards: tuple[int, ...] = ()
        if topic.assignments is not None:
            if len(topic.assignments) != topic.count - present:
                problem = f"each of the {topic.count - present} new partitions needs an assignment"
                raise TopicRefused(Code.INVALID_REPLICA_ASSIGNMENT, problem)
            shards = check_replicas(context, [each.broker_ids for each in topic.assignments])
            _check_spreading(context, topic.name, shards)
        if not body.validate_only:
            await context.log.admin.by_leader(
                AddPartitions(context.log.reads.topic_id(topic.name), topic.count, shards)
            )

    def has_grown(topic: CreatePartitionsTopic) -> bool:
        return context.log.reads.partition_count(topic.name) >= topic.count

    results = []
    async for topic in paced({each.name: each for each in body.topics}.values()):
        code, problem = await change_topic(
            context, request, topic.name, partial(grow, topic), is_done=partial(has_grown, topic)
        )
        results.append(
            CreatePartitionsTopicResult(name=topic.name, error_code=code, error_message=problem)
        )
    return CreatePartitionsResponse(results=results)


def _check_spreading(context: KafkaContext, topic: str, shards: tuple[int, ...]) -> None:
    """Refuse to spread a topic over several shards, unless its placement asks for that."""
    reads = context.log.reads
    present = set(reads.placement(topic))
    is_wanted = len(present) > 1 or reads.settings(topic).configs.get(PLACEMENT)
    if not is_wanted and not present.issuperset(shards):
        problem = (
            "Python's transactions cannot use a topic on several shards: "
            f"to spread it anyway, set its {PLACEMENT} first"
        )
        raise TopicRefused(Code.INVALID_REPLICA_ASSIGNMENT, problem)


APIS = (Api(CREATE_PARTITIONS, 0, 3, Operation.CHANGE_TOPIC, create_partitions),)

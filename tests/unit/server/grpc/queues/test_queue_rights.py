"""Calls about queues also check the topics that their requests do not name."""

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.errors import InvalidRequest, JobLockUnknown, NotAuthorized
from distlog.security.policy import Permission
from distlog.state.configs import TAKES_DEAD_LETTERS
from distlog.state.queues.settings import DEAD_LETTER_TOPIC
from tests.support.secured_server import secured
from tests.unit.server.grpc.matrix import outcome

pytestmark = pytest.mark.usefixtures("both_ways")

RULES = (Permission("root", "*", "*"), Permission("keeper", "group:q", "*"))


async def test_hidden_topics_are_checked():
    async with secured(RULES) as server:

        def allow(*rights):
            server.node.put_rules([*RULES, *(Permission("keeper", *each) for each in rights)])

        async def ask(subject, request):
            method = type(request).__name__.removesuffix("Request")
            return await outcome(server.channel(subject), method, "", request)

        await server.node.append(b"secret")
        await ask(
            "root",
            log_pb2.CreateTopicRequest(topic="dead", configs={TAKES_DEAD_LETTERS: "true"}),
        )
        naming = log_pb2.ConfigureQueueRequest(group="q", configs={DEAD_LETTER_TOPIC: "dead"})
        await ask("root", naming)
        taken = await ask("root", log_pb2.TakeJobsRequest(group="q", count_max=1))
        reject = log_pb2.SettleJobsRequest(
            group="q", receipts=taken.receipts, action=log_pb2.JOB_ACTION_REJECT
        )
        assert isinstance(await ask("keeper", reject), JobLockUnknown)
        await ask("root", reject)

        assert not (await ask("keeper", log_pb2.DescribeQueueRequest(group="q"))).partitions
        for subject, topics in (("root", [["default"]]), ("keeper", [[]]), ("nobody", [])):
            listed = await ask(subject, log_pb2.ListQueuesRequest())
            assert [list(each.topics) for each in listed.queues] == topics
        allow(("dead", "produce"))
        assert isinstance(await ask("keeper", naming), NotAuthorized)
        ends = (await ask("keeper", log_pb2.RedriveQueueRequest(group="q"))).ends
        redrive = log_pb2.RedriveQueueRequest(group="q", ends=ends)
        rights = [("dead", "consume"), ("default", "produce")]
        for right in rights:
            allow(right)
            assert isinstance(await ask("keeper", redrive), NotAuthorized)
        allow(*rights)
        assert (await ask("keeper", redrive)).sent_count == 1


async def test_single_letter_needs_each_right():
    async with secured(RULES) as server:

        async def ask(subject, request):
            method = type(request).__name__.removesuffix("Request")
            return await outcome(server.channel(subject), method, "", request)

        async def send(rights, job_topic="default"):
            server.node.put_rules([RULES[0], *(Permission("keeper", *each) for each in rights)])
            letter = log_pb2.DeadLetter(topic="default.dead", job_topic=job_topic)
            return await ask("keeper", log_pb2.RedriveQueueRequest(group="q", letter=letter))

        await server.node.append(b"secret")
        await ask("root", log_pb2.CreateTopicRequest(topic="own"))
        await ask("root", log_pb2.ConfigureQueueRequest(group="q"))
        taken = await ask("root", log_pb2.TakeJobsRequest(group="q", count_max=1))
        reject = log_pb2.SettleJobsRequest(
            group="q", receipts=taken.receipts, action=log_pb2.JOB_ACTION_REJECT
        )
        await ask("root", reject)
        rights = {("group:q", "administer"), ("default.dead", "consume"), ("default", "produce")}
        for right in rights:
            assert isinstance(await send(rights - {right}), NotAuthorized)
        # The right on another topic opens no way into that of the job.
        others = rights - {("default", "produce")} | {("own", "produce")}
        assert isinstance(await send(others, "own"), InvalidRequest)
        assert (await send(rights)).sent_count == 1
        assert isinstance(await send(rights), InvalidRequest)


async def test_jobs_are_listed_only_for_consumers_of_their_topics():
    async with secured(RULES) as server:

        async def ask(subject, request):
            method = type(request).__name__.removesuffix("Request")
            return await outcome(server.channel(subject), method, "", request)

        async def listed(*rights):
            server.node.put_rules([RULES[0], *(Permission("keeper", *each) for each in rights)])
            answer = await ask("keeper", log_pb2.ListJobsRequest(group="q"))
            if isinstance(answer, NotAuthorized):
                return answer.resource
            return [each.topic for each in answer.jobs]

        await ask("root", log_pb2.ConfigureQueueRequest(group="q"))
        for topic in ("bills", "mail"):
            await ask("root", log_pb2.CreateTopicRequest(topic=topic))
            await ask("root", log_pb2.ProduceRequest(topic=topic, record=b"secret"))
            await ask("root", log_pb2.TakeJobsRequest(group="q", topic=topic, count_max=1))
        assert await listed(("group:q", "describe"), ("topic:*", "consume")) == "group:q"
        assert await listed(("group:q", "*"), ("*", "describe")) == "topic:*"
        assert await listed(("group:q", "consume"), ("mail", "consume")) == ["mail"]
        assert await listed(("group:q", "consume"), ("*", "consume")) == ["bills", "mail"]

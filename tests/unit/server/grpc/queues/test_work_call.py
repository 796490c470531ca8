"""The stream of a worker: permissions, reconnects, credits and bad requests."""

from collections.abc import Awaitable, Callable
from typing import Any

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.client.transport.attempts import read_error
from distlog.errors import DistlogError, InvalidRequest, NoLeader, NotAuthorized
from distlog.security.policy import Denial, Permission
from distlog.server.grpc.queues.work_call import NAMED_COUNT_MAX
from distlog.state.metadata.dead_letter_gaps import KEEPS_PARTITIONS
from distlog.state.queues.settings import DEAD_LETTER_TOPIC, STORED_DEFAULTS
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.queues.jobs import TAKES_DEAD
from tests.support.running import run, run_by
from tests.support.secured_server import Secured, secured
from tests.unit.server.grpc.matrix import outcome

ROOT = Permission("root", "*", "*")
RIGHTS = (
    Permission("worker", "group:mail", "consume"),
    Permission("worker", "default", "consume"),
    Permission("worker", "dead", "produce"),
)
CONFIGS = {"share.auto.offset.reset": "earliest", DEAD_LETTER_TOPIC: "dead"}


class Stream:
    def __init__(self, server: Secured, subject: str = "worker") -> None:
        self.call = log_pb2_grpc.QueuesStub(server.channel(subject)).Work()

    async def join(self, **fields: Any) -> Any:
        usual = {"group": "mail", "member_id": "m", "topics": ["default"], "configs": CONFIGS}
        return await self.ask(join=usual | fields, renews=True)

    async def ask(self, **fields: Any) -> Any:
        await self.call.write(log_pb2.WorkRequest(**fields))
        return await self.read()

    async def read(self) -> Any:
        """Return the next response, or the error that ends the stream."""
        try:
            return await self.call.read()
        except grpc.aio.AioRpcError as failure:
            return read_error(failure, "")


def serve(body: Callable[[Secured], Awaitable[None]]) -> None:
    async def scenario() -> None:
        async with secured((ROOT, *RIGHTS)) as server:
            root = server.channel("root")
            configs = {"errors.deadletterqueue.group.enable": "true"}
            for topic in ("dead", "secret"):
                request = log_pb2.CreateTopicRequest(topic=topic, configs=configs)
                await log_pb2_grpc.ClusterStub(root).CreateTopic(request)
            for _ in range(3):
                await log_pb2_grpc.LogStub(root).Produce(log_pb2.ProduceRequest(record=b"job"))
            await body(server)

    run(scenario())


@pytest.mark.parametrize("lost", RIGHTS, ids=lambda each: each.topic)
@run_by(serve)
async def test_lost_right_ends_and_refuses_streams(server: Secured, *, lost: Permission) -> None:
    stream = Stream(server)
    assert (await stream.join()).confirmation.lock_ms == 30_000
    server.node.put_rules([each for each in (ROOT, *RIGHTS) if each != lost])
    for error in (await stream.read(), await Stream(server).join()):
        assert isinstance(error, NotAuthorized)
        assert (error.resource, error.action) == (lost.topic, lost.action)


@run_by(serve)
async def test_worker_cannot_divert_the_jobs_of_another_topic(server: Secured) -> None:
    first = Stream(server, "root")
    await first.join(member_id="other", topics=["secret"], configs={})
    error = await Stream(server).join()
    assert (type(error), error.resource) == (NotAuthorized, "topic:*")


@run_by(serve)
async def test_adding_a_topic_needs_produce_on_the_dead_letters(server: Secured) -> None:
    async def refused_resources() -> list[str]:
        channel = server.channel("worker")
        take = log_pb2.TakeJobsRequest(group="mail", count_max=1)
        results = [
            await Stream(server).join(configs={}),
            await Stream(server).join(configs={}, is_rejoin=True),
            await outcome(channel, "TakeJobs", "", take),
        ]
        return [each.resource for each in results if isinstance(each, NotAuthorized)]

    await Stream(server, "root").join(member_id="other", topics=["secret"])
    server.node.put_rules([ROOT, *RIGHTS[:2]])
    assert await refused_resources() == ["dead"] * 3
    assert server.node.log.queue_admin.topics("mail") == ["secret"]

    await Stream(server, "root").join(member_id="first")
    assert await refused_resources() == []


@run_by(serve)
async def test_recreated_topic_is_added_with_a_check(server: Secured) -> None:
    await server.fill("own")
    server.node.put_rules([ROOT, RIGHTS[0], Permission("worker", "own", "consume")])
    await Stream(server, "root").join(member_id="first", topics=["own"])
    stream = Stream(server)
    assert (await stream.join(topics=["own"], configs={})).HasField("confirmation")
    await server.node.log.admin.delete_topic("own")
    await server.fill("own")
    error = await stream.ask(job_count_max=1)
    assert (type(error), error.resource) == (NotAuthorized, "dead")


def test_worker_leaves_the_settings_of_other_topics(caplog) -> None:
    limit = "share.delivery.count.limit"

    async def body(server: Secured) -> None:
        async def join(topics, **configs):
            stream = Stream(server, "root")
            return await stream.join(member_id=topics[0], topics=topics, configs=CONFIGS | configs)

        admin = server.node.log.queue_admin
        await join(["secret"])
        for changed in ({limit: "1"}, {DEAD_LETTER_TOPIC: ""}):
            error = await join(["default"], **changed)
            assert isinstance(error, InvalidRequest)
            assert next(iter(changed)) in error.problem
        assert isinstance(await join(["dead"], **{DEAD_LETTER_TOPIC: "dead.dead"}), InvalidRequest)
        assert admin.topics("mail") == ["secret"]

        await server.node.log.admin.create_topic(
            "default.dead", SegmentLimits(), settings=TAKES_DEAD
        )
        joined = await join(["default"], **{DEAD_LETTER_TOPIC: "default.dead"})
        assert f"{DEAD_LETTER_TOPIC}=dead" in joined.confirmation.warning
        assert f"{limit}=5" in (await join(["default"], **{limit: "1"})).confirmation.warning
        assert caplog.text.count("a queue keeps its settings") == 2
        # This is the default, so nothing differs.
        assert not (await join(["default"], **{limit: "5"})).confirmation.warning
        assert admin.configs("mail") == STORED_DEFAULTS | CONFIGS | {KEEPS_PARTITIONS: "true"}

        assert not (await join(["default", "secret"], **{limit: "1"})).confirmation.warning
        assert admin.configs("mail")[limit] == "1"

    serve(body)


@run_by(serve)
async def test_new_stream_keeps_the_named_locks_and_returns_the_others(server: Secured) -> None:
    old = Stream(server)
    new = Stream(server)
    await old.join()
    (got,) = (await old.ask(job_count_max=2)).jobs
    assert [each.offset for each in got.jobs] == [0, 1]
    named = {"partition_id": got.partition_id, "offsets": [0]}
    await new.join(held=[named], is_rejoin=True)
    assert isinstance(await old.read(), DistlogError)
    (got,) = (await new.ask(job_count_max=9)).jobs
    assert [(each.offset, each.delivery_count) for each in got.jobs] == [(1, 1), (2, 1)]
    outcomes = [{"jobs": named | {"offsets": [0, 7]}, "action": log_pb2.JOB_ACTION_REJECT}]
    last = await new.ask(outcomes=outcomes, leaves=True)
    assert [list(each.offsets) for each in last.confirmation.lost] == [[7]]
    assert await new.read() is grpc.aio.EOF


def test_bad_requests_end_the_stream() -> None:
    many = {"offsets": range(NAMED_COUNT_MAX + 1)}
    bad: list[dict[str, Any]] = [
        {"join": {"group": "mail"}},
        {"outcomes": [{"action": 9}]},
        {"outcomes": [{"action": 1, "jobs": many}]},
        {"outcomes": [{"action": 2, "jobs": {"offsets": [0]}, "delay_ms": 1 << 63}]},
    ]

    async def body(server: Secured) -> None:
        assert isinstance(await Stream(server).ask(renews=True), InvalidRequest)
        assert isinstance(await Stream(server).join(held=[many]), InvalidRequest)
        for fields in bad:
            stream = Stream(server)
            await stream.join()
            assert isinstance(await stream.ask(**fields), InvalidRequest), fields

    serve(body)


@run_by(serve)
async def test_ordered_queue_checks_the_locks_of_announced_jobs(server: Secured) -> None:
    stream = Stream(server)
    await stream.join(configs=CONFIGS | {"distlog.order.enable": "true"})
    (taken,) = (await stream.ask(job_count_max=1)).jobs
    started = [{"partition_id": taken.partition_id, "offsets": [0, 1]}]
    answer = await stream.ask(started=started, renews=True)
    assert [each.offsets for each in answer.confirmation.lost] == [[1]]

    server.node.calls["reads.confirm"].refuse(NoLeader("it was deposed", 0))
    assert isinstance(await stream.ask(started=started, renews=True), NoLeader)


def default_join(topics):
    """Return the fields of a worker whose program names no dead-letter topic."""
    configs = {DEAD_LETTER_TOPIC: f"{topics[0]}.dead"}
    return {"topics": topics, "configs": configs, "default_configs": list(configs)}


@run_by(serve)
async def test_default_worker_needs_the_dead_letters_of_each_topic(server: Secured) -> None:
    for topic in "default.dead", "secret.dead":
        await server.node.log.admin.create_topic(topic, SegmentLimits(), settings=TAKES_DEAD)
    rules = [ROOT, *RIGHTS, Permission("worker", "default.dead", "produce")]
    rules.append(Permission("worker", "secret", "consume"))
    server.node.put_rules(rules)
    both = default_join(["default", "secret"])
    assert (await Stream(server).join(**both)).resource == "secret.dead"
    assert (await Stream(server).join(**default_join(["default"]))).HasField("confirmation")
    assert (await Stream(server).join(topics=["secret"], configs={})).resource == "secret.dead"
    unmarked = both | {"default_configs": []}
    assert (await Stream(server).join(**unmarked)).resource == "secret.dead"

    # A worker that must write no jobs still writes their dead letters.
    rules += [Permission("worker", "secret*", "produce"), Denial("worker", "secret", "produce")]
    server.node.put_rules(rules)
    stream = Stream(server)
    assert (await stream.join(**both)).HasField("confirmation")
    server.node.put_rules(rules[:-2])
    assert (await stream.read()).resource == "secret.dead"
    for join in both, unmarked:
        assert (await Stream(server).join(**join, is_rejoin=True)).resource == "secret.dead"


@run_by(serve)
async def test_default_worker_needs_no_right_on_an_unused_default(server: Secured) -> None:
    await server.node.log.queue_admin.configure("mail", CONFIGS)
    assert (await Stream(server).join(**default_join(["default"]))).HasField("confirmation")
    assert server.node.log.queue_admin.dead_letter_topics("mail") == ["dead"]


@run_by(serve)
async def test_odd_defaults_change_nothing(server: Secured) -> None:
    many = [f"setting {number}" for number in range(99)]
    assert isinstance(await Stream(server).join(default_configs=many), InvalidRequest)
    odd = {"configs": {DEAD_LETTER_TOPIC: ""}, "default_configs": [DEAD_LETTER_TOPIC, "unknown"]}
    assert (await Stream(server).join(**odd)).HasField("confirmation")
    assert not server.node.log.queue_admin.describe("mail").settings.discards

"""The topic calls and OffsetForTime: their requests to the log, and their own validation."""

from typing import Any

import grpc
import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.cluster.reads.status import KEEP_ALL, Retention, SegmentLimits
from distlog.server.common.limits import ServerLimits
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.one_node import TIMESTAMP_MS
from tests.support.running import run_by

SHORT_S = 0.05


@run_by(serve)
async def test_create_uses_defaults_for_unset_fields(server: Serving) -> None:
    created = await server.cluster.CreateTopic(log_pb2.CreateTopicRequest(topic="a"))
    assert created.topic_id == server.node.log.reads.topic_id("a")
    assert server.node.log.reads.topic("a").limits == SegmentLimits(64 << 20, 1 << 20)
    assert server.node.log.reads.topic("a").retention == KEEP_ALL
    request = log_pb2.CreateTopicRequest(
        topic="b",
        segment_size_max=4096,
        segment_record_count_max=16,
        retention_size=1,
        retention_age_ms=2,
    )
    await server.cluster.CreateTopic(request)
    assert server.node.log.reads.topic("b").limits == SegmentLimits(4096, 16)
    assert server.node.log.reads.topic("b").retention == Retention(1, 2)


@run_by(serve)
async def test_configure_changes_only_set_fields(server: Serving) -> None:
    async def configure(**fields: Any) -> tuple[int, int]:
        request = log_pb2.ConfigureTopicRequest(**fields)
        answer = await server.cluster.ConfigureTopic(request)
        return answer.retention_size, answer.retention_age_ms

    assert await configure(retention_size=5) == (5, 0)
    assert await configure(topic="default", retention_age_ms=7) == (5, 7)
    assert await configure(retention_size=0) == (0, 7)
    assert "the request changes nothing" in (await refusal(configure())).text
    assert server.node.log.reads.topic("default").retention == Retention(0, 7)


@run_by(serve)
async def test_list_is_linearizable_and_complete(server: Serving) -> None:
    await server.node.append(b"x", b"y")
    request = log_pb2.CreateTopicRequest(topic="a", segment_size_max=4096, retention_age_ms=9)
    created = await server.cluster.CreateTopic(request)
    answer = await server.cluster.ListTopics(log_pb2.ListTopicsRequest())
    assert [topic.name for topic in answer.topics] == ["a", "default"]
    assert answer.topics[0] == log_pb2.TopicStatus(
        name="a",
        topic_id=created.topic_id,
        segment_size_max=4096,
        segment_record_count_max=1 << 20,
        retention_age_ms=9,
    )
    assert answer.topics[1].size == 18
    assert server.node.calls["reads.confirm"].count == 1


@run_by(serve)
async def test_trim_returns_start_offset(server: Serving) -> None:
    await server.node.append(b"x", b"y", b"z")
    for start_offset, expected in ((2, 2), (1, 2), (3, 3)):
        request = log_pb2.TrimTopicRequest(start_offset=start_offset)
        assert (await server.cluster.TrimTopic(request)).start_offset == expected
    refused = await refusal(server.cluster.TrimTopic(log_pb2.TrimTopicRequest(start_offset=4)))
    assert refused.code == grpc.StatusCode.OUT_OF_RANGE
    assert isinstance(refused.error, errors.OffsetOutOfRange)
    assert refused.error.fields() == {"offset": 4, "start_offset": 3, "high_watermark": 3}


@run_by(serve)
async def test_delete_takes_name_and_optional_id(server: Serving) -> None:
    created = await server.cluster.CreateTopic(log_pb2.CreateTopicRequest(topic="a"))
    other = await refusal(
        server.cluster.DeleteTopic(
            log_pb2.DeleteTopicRequest(topic="a", topic_id=created.topic_id + 1)
        )
    )
    assert other.code == grpc.StatusCode.NOT_FOUND
    assert "a" in server.node.topic_names
    await server.cluster.DeleteTopic(
        log_pb2.DeleteTopicRequest(topic="a", topic_id=created.topic_id)
    )
    assert "a" not in server.node.topic_names
    unnamed = await refusal(server.cluster.DeleteTopic(log_pb2.DeleteTopicRequest()))
    assert unnamed.code == grpc.StatusCode.INVALID_ARGUMENT
    assert "name the topic" in unnamed.text
    assert "default" in server.node.topic_names


def create(server: Serving, topic: str) -> Any:
    return server.cluster.CreateTopic(log_pb2.CreateTopicRequest(topic=topic))


def calls_to(server: Serving, topic: str) -> list[Any]:
    """Start every call that needs an existing topic."""
    return [
        server.cluster.ConfigureTopic(log_pb2.ConfigureTopicRequest(topic=topic)),
        server.cluster.TrimTopic(log_pb2.TrimTopicRequest(topic=topic)),
        server.cluster.DeleteTopic(log_pb2.DeleteTopicRequest(topic=topic)),
        server.log.OffsetForTime(log_pb2.OffsetForTimeRequest(topic=topic)),
    ]


@run_by(serve)
async def test_overlong_name_is_refused_by_every_call(server: Serving) -> None:
    name = "a" * 250
    for call in (create(server, name), *calls_to(server, name)):
        refused = await refusal(call)
        assert refused.code == grpc.StatusCode.INVALID_ARGUMENT
        assert isinstance(refused.error, errors.InvalidRequest)
        assert refused.error.field == "topic"


@run_by(serve)
async def test_missing_or_existing_topic_is_named(server: Serving) -> None:
    exists = await refusal(create(server, "default"))
    assert exists.code == grpc.StatusCode.ALREADY_EXISTS
    for call in calls_to(server, "a"):
        refused = await refusal(call)
        assert refused.code == grpc.StatusCode.NOT_FOUND
        assert isinstance(refused.error, errors.TopicNotFound)


@run_by(serve, ServerLimits(write_timeout_s=SHORT_S))
async def test_unconfirmed_change_has_unknown_outcome(server: Serving) -> None:
    await server.node.create("b")
    server.node.calls["writes.execute"].hold()
    for call in (create(server, "a"), *calls_to(server, "b")[:3]):
        refused = await refusal(call)
        assert refused.code == grpc.StatusCode.ABORTED
        assert isinstance(refused.error, errors.OutcomeUnknown)


# --- Times ----------------------------------------------------------------------------------------


def at(timestamp_ms: int, **fields: Any) -> log_pb2.OffsetForTimeRequest:
    return log_pb2.OffsetForTimeRequest(timestamp_ms=timestamp_ms, **fields)


@run_by(serve)
async def test_time_lookup_finds_record_or_reports_none(server: Serving) -> None:
    await server.node.append(b"x", b"y")
    server.node.clock.now_ms += 2
    await server.node.append(b"z")
    for after_ms, offset, found in ((-5, 0, True), (0, 0, True), (1, 2, True), (3, 3, False)):
        answer = await server.log.OffsetForTime(at(TIMESTAMP_MS + after_ms))
        assert (answer.offset, answer.found) == (offset, found)
    assert (await server.log.OffsetForTime(at(-(1 << 63)))).found


@run_by(serve, ServerLimits(read_timeout_s=SHORT_S))
async def test_time_lookup_without_leader_claims_no_miss(server: Serving) -> None:
    await server.node.append(b"x")
    server.node.read_index.hold()
    assert (await server.log.OffsetForTime(at(0))).found
    refused = await refusal(server.log.OffsetForTime(at(TIMESTAMP_MS + 1)))
    assert refused.code == grpc.StatusCode.UNAVAILABLE
    assert isinstance(refused.error, errors.NoLeader)
    local = at(TIMESTAMP_MS + 1, consistency=log_pb2.CONSISTENCY_LOCAL)
    answer = await server.log.OffsetForTime(local)
    assert (answer.offset, answer.found) == (1, False)


@pytest.mark.parametrize("consistency", [2, 99])
@run_by(serve)
async def test_an_unknown_consistency_is_refused(server: Serving, *, consistency: int) -> None:
    refused = await refusal(server.log.OffsetForTime(at(0, consistency=consistency)))
    assert refused.code == grpc.StatusCode.INVALID_ARGUMENT

"""WatchTopic: its responses, its end and its limit."""

import grpc
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.errors import NoLeader
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.admin import topic_watches
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.running import run_by

REQUEST = log_pb2.WatchTopicRequest()


@pytest.mark.slow
@run_by(serve)
async def test_watch_sends_changes_until_the_node_is_cut_off(server: Serving, *, monkeypatch):
    monkeypatch.setattr(topic_watches, "INTERVAL_S", 1)
    watch = server.cluster.WatchTopic(REQUEST)

    async def next_change() -> log_pb2.TopicStatus:
        while not (response := await watch.read()).HasField("topic"):
            pass
        return response.topic

    assert (await watch.read()).topic.name == "default"
    assert not (await watch.read()).HasField("topic")
    await server.node.append(b"a")
    assert (await next_change()).high_watermark == 1
    server.node.read_index.refuse(NoLeader("it is cut off", 0.1))
    assert isinstance((await refusal(next_change())).error, NoLeader)


@run_by(serve, ServerLimits(watch_count_max=1))
async def test_watches_are_limited(server: Serving) -> None:
    missing = server.cluster.WatchTopic(log_pb2.WatchTopicRequest(topic="typo"))
    assert (await refusal(missing.read())).code is grpc.StatusCode.NOT_FOUND
    first = server.cluster.WatchTopic(REQUEST)
    await first.read()
    second = server.cluster.WatchTopic(REQUEST)
    assert (await refusal(second.read())).code is grpc.StatusCode.RESOURCE_EXHAUSTED

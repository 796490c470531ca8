"""Calls that wait for a busy node are not cancelled below its limit."""

import asyncio
from collections import Counter

import grpc
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import LogStub
from tests.support.grpc_server import serve

CHANNEL_COUNT = 20
# Below the limit of calls on one connection.
CALL_COUNT = 90


@pytest.mark.slow
def test_burst_is_answered():
    def burst(stubs):
        request = log_pb2.ConsumeRequest()
        return [stub.Consume.future(request) for stub in stubs for _ in range(CALL_COUNT)]

    async def story(server):
        await server.node.append(b"x")
        options = [("grpc.use_local_subchannel_pool", 1)]
        address = f"127.0.0.1:{server.port}"
        channels = [grpc.insecure_channel(address, options) for _ in range(CHANNEL_COUNT)]
        stubs = list(map(LogStub, channels))
        for stub in stubs:
            await asyncio.to_thread(stub.Consume, log_pb2.ConsumeRequest())
        # This blocks the node's event loop, so all calls wait inside gRPC.
        calls = burst(stubs)
        codes = await asyncio.to_thread(lambda: Counter(call.code() for call in calls))
        for channel in channels:
            channel.close()
        assert codes == {grpc.StatusCode.OK: CHANNEL_COUNT * CALL_COUNT}

    serve(story)

"""Reflection is an ordinary call: it is counted, refuses bad requests, and ends at a stop."""

import asyncio

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from distlog.errors import InvalidRequest, ShuttingDown
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.running import run_by

METHOD = "grpc.reflection.v1alpha.ServerReflection.ServerReflectionInfo"
PATH = "/{}/{}".format(*METHOD.rsplit(".", 1))
QUESTION = reflection_pb2.ServerReflectionRequest(list_services="").SerializeToString()


def test_garbage_is_refused_without_logging(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def body(server: Serving) -> None:
        call = server.channel.stream_stream(PATH)()
        await call.write(b"\xff\xff")
        refused = await refusal(call.read())
        assert refused.code is grpc.StatusCode.INVALID_ARGUMENT
        assert isinstance(refused.error, InvalidRequest)
        assert server.listener.calls.ended[METHOD].codes["INVALID_ARGUMENT"] == 1

    serve(body)
    assert caplog.text == ""


@run_by(serve)
async def test_stop_ends_reflection_stream(server: Serving) -> None:
    call = server.channel.stream_stream(PATH)()
    await call.write(QUESTION)
    assert b"log.v1.Cluster" in await call.read()
    async with asyncio.timeout(2):
        await server.listener.stop()
    refused = await refusal(call.read())
    assert isinstance(refused.error, ShuttingDown)


@run_by(serve)
async def test_each_kind_of_symbol_is_found(server: Serving) -> None:
    stub = reflection_pb2_grpc.ServerReflectionStub(server.channel)

    async def packages_of(symbol: str) -> list[str]:
        request = reflection_pb2.ServerReflectionRequest(file_containing_symbol=symbol)
        (response,) = [response async for response in stub.ServerReflectionInfo(iter([request]))]
        files = response.file_descriptor_response.file_descriptor_proto
        return [FileDescriptorProto.FromString(file).package for file in files]

    for name in "Log", "Log.Produce", "Queues.Work", "ProduceRequest.record", "CONSISTENCY_LOCAL":
        assert await packages_of(f"log.v1.{name}") == ["log.v1"]
    assert await packages_of("grpc.health.v1.Health.Check") == ["grpc.health.v1"]
    assert await packages_of("log.v1.Log.Missing") == []

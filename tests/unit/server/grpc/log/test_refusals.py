"""When a node refuses a write at once, it reports only errors that it can prove."""

import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.api.status import error_from_message
from distlog.records.block import Block
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.running import run_by

REFUSAL = errors.TopicNotFound(topic="green")
ELSEWHERE = errors.NotLeader(leader_id="n2", leader_address="10.0.0.2:8400")


@pytest.mark.parametrize("successor", [None, ELSEWHERE], ids=["it leads", "another one leads"])
@run_by(serve)
async def test_record_refusals_are_proven(
    server: Serving, *, successor: errors.DistlogError | None
) -> None:
    if successor:
        server.node.read_index.refuse(successor)
    request = log_pb2.ProduceRequest(record=b"x", topic="green")
    unary = await refusal(server.log.Produce(request))
    stream = server.log.ProduceStream()
    await stream.write(request)
    await stream.write(log_pb2.ProduceRequest(record=b"behind it"))
    streamed = await refusal(stream.read())
    for refused in (unary, streamed):
        assert str(refused.error) == str(successor or REFUSAL)
    assert server.node.calls["writes.confirmed_refusal"].count == 2
    assert server.node.proposed == []


@pytest.mark.parametrize("successor", [None, ELSEWHERE], ids=["it leads", "another one leads"])
@run_by(serve)
async def test_block_refusal_is_proven(
    server: Serving, *, successor: errors.DistlogError | None
) -> None:
    if successor:
        server.node.read_index.refuse(successor)
    stream = server.log.ProduceBatch()
    block = Block.from_records([b"x"]).encode()
    await stream.write(log_pb2.ProduceBatchRequest(topic="green", block=block))
    answer = await stream.read()
    assert str(error_from_message(answer.error)) == str(successor or REFUSAL)
    stream.cancel()

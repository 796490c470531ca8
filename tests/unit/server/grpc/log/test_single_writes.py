"""A node receives any client's large unary record only when its memory budget has room."""

import asyncio

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.api.record_size import size_metadata, told_size
from distlog.server.common.limits import MIB, ServerLimits
from tests.support.grpc_server import Serving, serve
from tests.support.running import run_by

LIMITS = ServerLimits(record_size_max=8 * MIB, writes_size_max=8 * MIB)


@pytest.mark.parametrize("tells_size", [True, False])
@run_by(serve, LIMITS)
async def test_only_large_record_waits_for_budget(server: Serving, *, tells_size: bool) -> None:
    node = server.node
    budget = server.listener.budget
    node.holding = True
    large = log_pb2.ProduceRequest(record=bytes(8 * MIB))
    metadata = size_metadata(8 * MIB) if tells_size else ()
    calls = [asyncio.ensure_future(server.log.Produce(large, metadata=metadata)) for _ in range(3)]
    for count in 1, 3, 5:
        await node.until(lambda count=count: len(node.proposed) == count)  # type: ignore[misc]
        assert 8 * MIB < budget.size < 9 * MIB
        small = log_pb2.ProduceRequest(record=b"small")
        answer = asyncio.ensure_future(server.log.Produce(small, metadata=size_metadata(5)))
        await node.until(lambda count=count: len(node.proposed) == count + 1)  # type: ignore[misc]
        node.release()
        await answer
    assert sorted([(await call).offset for call in calls]) == [0, 2, 4]
    assert budget.size == 0


def test_invalid_declared_size_is_ignored() -> None:
    assert [told_size(size_metadata(size)) for size in (0, 5, 1 << 16, 1 << 20)] == [
        1 << 16,
        1 << 16,
        1 << 16,
        1 << 20,
    ]
    for value in "", "-1", "many", b"1":
        assert told_size([("distlog-record-size", value)]) is None
    assert told_size(()) is None

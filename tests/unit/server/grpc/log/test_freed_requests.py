"""A write that does not succeed frees its records at once, without the cycle collector."""

import asyncio
import contextlib
import gc
import logging
import weakref
from types import FrameType

import grpc
import pytest
from google.protobuf.message import Message

from distlog.api.log.v1 import log_pb2
from distlog.api.record_size import size_metadata
from distlog.errors import NotLeader, OutcomeUnknown
from distlog.records.block import Block
from distlog.security.policy import Permission
from tests.support.grpc_server import eventually
from tests.support.secured_server import secured

pytestmark = pytest.mark.usefixtures("both_ways")

SIZE = 200_000
RULES = (Permission("writer", "*", "*"),)


def produce(**fields):
    return log_pb2.ProduceRequest(record=bytes(SIZE), **fields)


def batch(**fields):
    return log_pb2.ProduceBatchRequest(records=[log_pb2.NewRecord(value=bytes(SIZE))], **fields)


# By path: makes a request from the fields that all these requests have.
REQUESTS = {
    "/log.v1.Log/Produce": produce,
    "/log.v1.Log/ProduceStream": produce,
    "/log.v1.Log/ProduceBatch": batch,
    "/log.v1.Log/Transact": lambda **fields: log_pb2.TransactRequest(appends=[batch(**fields)]),
    "/log.v1.Cluster/AppendMirrored": lambda **fields: log_pb2.AppendMirroredRequest(
        source="source", batches=[bytes(SIZE)], **fields
    ),
}
ENDS = ("denied", "malformed", "no topic", "mismatch", "no leader", "bug", "failed", "cancelled")
FIELDS = {"no topic": {"topic": "nowhere"}, "mismatch": {"expected_offset": 7}}


async def read_all(call):
    with contextlib.suppress(grpc.RpcError):
        async for _ in call:
            pass


async def end_write(server, path, end):
    node = server.node
    data = REQUESTS[path](**FIELDS.get(end, {})).SerializeToString()
    if end == "malformed":
        data += b"\xff"
    proposals = node.log.writes.proposals
    pending = []

    def add(_command, waiter):
        if end == "no leader":
            raise NotLeader("n2", "127.0.0.1:1")
        if end == "bug":
            raise ValueError
        pending.append(waiter)

    with pytest.MonkeyPatch.context() as patch:
        if end in ("no leader", "bug", "failed", "cancelled"):
            patch.setattr(proposals, "add", add)
        channel = server.channel("stranger" if end == "denied" else "writer")
        call = channel.stream_stream(path)(iter([data]), metadata=size_metadata(len(data)))
        ended = asyncio.ensure_future(read_all(call))
        await eventually(lambda: pending or ended.done())
    if pending and end == "failed":
        pending.pop().set_exception(OutcomeUnknown("the leader has changed"))
    elif pending:
        call.cancel()
    await asyncio.wait([ended])
    await eventually(lambda: not server.listener.calls.running_count)
    await eventually(lambda: not server.listener._server.calls)
    node.proposed.clear()
    node.appends.arguments.clear()


def is_large(held):
    if type(held) in weakref.ProxyTypes:
        # A proxy holds nothing, and `isinstance` raises if its object is gone.
        return False
    if isinstance(held, FrameType):
        return "/distlog/" in held.f_code.co_filename and any(map(is_large, held.f_locals.values()))
    if isinstance(held, Message):
        return held.ByteSize() >= SIZE
    return isinstance(held, Block)


def collect():
    """Run the collector, and describe the large objects that only it could free."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect(1)
    gc.set_debug(0)
    found = filter(is_large, [*gc.garbage, *gc.get_referents(*gc.garbage)])
    described = [repr(each) if isinstance(each, FrameType) else type(each) for each in found]
    gc.garbage.clear()
    return described


@pytest.mark.parametrize("path", REQUESTS)
async def test_ended_write_leaves_no_cycle(path):
    # The handlers of pytest would keep the traceback of a bug.
    logging.disable()
    gc.disable()
    try:
        async with secured(RULES) as server:
            collect()
            kept = {}
            for end in ENDS:
                await end_write(server, path, end)
                kept[end] = collect()
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)
    assert kept == {end: [] for end in ENDS}

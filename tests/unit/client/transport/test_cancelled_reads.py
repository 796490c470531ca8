"""A task ends when it is cancelled, even if its stream fails at that moment."""

import asyncio
import contextlib
from types import SimpleNamespace

import anyio
import grpc.aio
import pytest

from distlog.client.transport.streams import ProduceStream, read_response


class FailingCall:
    """Like a call of grpcio whose status has arrived before its headers."""

    def __init__(self):
        self.has_failed = asyncio.Event()

    async def read(self):
        with contextlib.suppress(asyncio.CancelledError):
            await self.has_failed.wait()
        empty = grpc.aio.Metadata()
        raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, empty, empty)


async def test_producers_read_is_cancelled():
    stream = ProduceStream(SimpleNamespace(title="n1", produce_batch=FailingCall))
    reading = asyncio.create_task(stream.read())
    await asyncio.sleep(0)
    reading.cancel()
    await asyncio.gather(reading, return_exceptions=True)
    assert reading.cancelled()


async def test_anyio_recognises_its_timeout():
    with anyio.CancelScope() as scope:
        scope.cancel()
        await read_response(FailingCall())
    assert scope.cancelled_caught


async def test_clean_up_after_a_cancellation_gets_the_error():
    task = asyncio.current_task()
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    call = FailingCall()
    call.has_failed.set()
    with pytest.raises(grpc.aio.AioRpcError):
        await read_response(call)
    task.uncancel()

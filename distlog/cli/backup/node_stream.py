"""The Backup call, for a caller that blocks, as the calls of an object store do.  The event loop runs only while it waits for the node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.client.transport.attempts import read_error
from distlog.client.transport.routing import Routing
from distlog.errors import AnswerInvalid, DistlogError, InvalidRequest, Unreachable

# The node ends a silent stream after two minutes, and may take as long for a response.
KEEP_ALIVE_S, RESPONSE_TIMEOUT_S = 10.0, 130.0


class NodeFailed(Exception):
    """The node failed, and not the store of the backup."""

    def __init__(self, error: DistlogError) -> None:
        self.error = error


class NodeStream:
    """One Backup call."""

    def __init__(self, runner: asyncio.Runner, routing: Routing, address: str) -> None:
        self._runner = runner
        self._routing = routing
        self.address = address
        self._call: Any = None
        self._asked_at = 0.0
        # Not the result of a task: `Runner.run` of Python 3.11 formats that as text, which takes seconds for a large message.
        self._response = log_pb2.BackupResponse()

    def ask(self, step: Any, segment: int = 0, position: int = 0) -> log_pb2.BackupResponse:
        """Send a request, and return its response.  The first one fixes the instant.  Raises NodeFailed."""
        request = log_pb2.BackupRequest(step=step, segment=segment, position=position)
        try:
            self._runner.run(self._ask(request))
            return self._response
        except DistlogError as error:
            raise NodeFailed(error) from None
        finally:
            self._asked_at = self._runner.get_loop().time()

    async def _ask(self, request: log_pb2.BackupRequest) -> None:
        if self._call is None:
            self._call = (await self._routing.verified_node(self.address)).cluster.Backup()
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                # If the stream has ended, the read tells why.
                with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                    await self._call.write(request)
                response = await self._call.read()
        except TimeoutError:
            raise Unreachable(self.address, f"no answer within {RESPONSE_TIMEOUT_S:g} s") from None
        except grpc.aio.AioRpcError as failure:
            if failure.code() is grpc.StatusCode.UNIMPLEMENTED:
                problem = "this node runs a version without backups: upgrade it to 0.3.0 or later"
                raise InvalidRequest(self.address, problem) from None
            raise read_error(failure, self.address) from None
        if response is grpc.aio.EOF:
            raise Unreachable(self.address, "it ended the stream")
        self._response = response

    def chunks(self, step: Any, size: int, segment: int = 0) -> Iterator[bytes]:
        """Yield the `size` bytes of the checkpoint, of the list, or of a segment."""
        position = 0
        while position < size:
            data = self.ask(step, segment, position).data
            position += len(data)
            if not data or position > size:
                problem = f"it sent {position} bytes instead of {size}"
                raise NodeFailed(AnswerInvalid(self.address, problem))
            yield data

    def keep_alive(self) -> None:
        """Tell the node, if that is due, that the backup still makes progress."""
        if self._runner.get_loop().time() - self._asked_at >= KEEP_ALIVE_S:
            self.ask(log_pb2.BACKUP_STEP_DESCRIBE)

    def close(self) -> None:
        """End the call, so that the node releases its files."""
        if self._call is not None:
            self._runner.run(self._close())

    async def _close(self) -> None:
        self._call.cancel()

"""A gRPC channel on asyncio and the library h2.

It has no thread and no state outside Python, so it works in a forked child process.  This file adds
gRPC to HTTP/2: a prefix for each message, and a status in the trailers.  The protocol is in
https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md.  Compression is absent.
"""

import asyncio
import base64
import binascii
import contextlib
import math
import struct
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any
from urllib.parse import unquote

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from grpc import StatusCode
from h2 import events
from h2.errors import ErrorCodes
from h2.exceptions import StreamClosedError

from distlog.client.transport.channel import (
    MESSAGE_SIZE_MAX,
    CallFailed,
    Deserializer,
    Metadata,
    Serializer,
    Stream,
    Timeouts,
    UnaryMethod,
)
from distlog.client.transport.h2_connection import (
    WINDOW_SIZE_MIN,
    Http2Connection,
    Target,
)

# Whether a message is compressed, and its size.
PREFIX = struct.Struct(">BI")
# The bytes that a stream sends before the other streams get their turn.
TURN_SIZE = 96 << 10
CODES = {b"%d" % each.value[0]: each for each in StatusCode}
# The header for a timeout has at most eight digits.
TIMEOUT_MAX_S = 99_999


class Http2Channel:
    """Implements `Channel`."""

    def __init__(self, target: Target, timeouts: Timeouts) -> None:
        self._target = target
        self._timeouts = timeouts
        self._headers = (
            (":method", "POST"),
            (":scheme", "http" if target.tls_context is None else "https"),
            (":authority", target.known_as or target.address),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        )
        # The last connection takes new calls.  The others finish theirs.
        self._connections: list[Http2Connection] = []

    def get_state(self) -> grpc.ChannelConnectivity:
        is_ready = any(each.is_ready and not each.is_draining for each in self._connections)
        return grpc.ChannelConnectivity.READY if is_ready else grpc.ChannelConnectivity.IDLE

    def unary_unary(
        self,
        path: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        **_options: object,
    ) -> UnaryMethod:
        begin = partial(self._begin, path, request_serializer, response_deserializer)

        async def call(
            request: Any, *, timeout: float | None = None, metadata: Metadata = ()
        ) -> Any:
            if timeout is not None and timeout < TIMEOUT_MAX_S:
                timeout_ms = max(1, math.ceil(1000 * timeout))
                metadata = (("grpc-timeout", f"{timeout_ms}m"), *(metadata or ()))
            return await begin(request, metadata).only_response(timeout)

        return call

    def unary_stream(
        self,
        path: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        **_options: object,
    ) -> Callable[..., Stream]:
        return partial(self._begin, path, request_serializer, response_deserializer)

    def stream_stream(
        self, path: str, request_serializer: None = None, response_deserializer: Deserializer = None
    ) -> Callable[..., Stream]:
        return partial(self._begin, path, request_serializer, response_deserializer, None)

    async def close(self) -> None:
        await asyncio.gather(*(each.close() for each in self._connections))

    def _begin(
        self,
        path: str,
        serialize: Serializer,
        deserialize: Deserializer,
        request: Any,
        metadata: Metadata = (),
    ) -> Http2Call:
        if not self._connections or self._connections[-1].is_draining:
            self._connections = [each for each in self._connections if not each.is_ended]
            self._connections.append(Http2Connection(self._target, self._timeouts))
        headers: list[tuple[str, str | bytes]] = [(":path", path), *self._headers]
        for name, value in metadata or ():
            headers.append((name, base64.b64encode(value) if isinstance(value, bytes) else value))
        data = request if serialize is None else serialize(request)
        return Http2Call(self._connections[-1], headers, data, deserialize)


class Http2Call:
    """One call.  Implements `Stream` for the client, and `Http2Stream` for the connection."""

    def __init__(
        self,
        connection: Http2Connection,
        headers: Sequence[tuple[str, str | bytes]],
        request: bytes | None,
        deserialize: Deserializer,
    ) -> None:
        """Begin the call.  `request` is its only request, or None if the caller writes them."""
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self.headers = headers
        self.stream_id = 0
        self._deserialize = deserialize
        self._has_one_request = request is not None
        self._unsent = memoryview(b"")
        self._parser = MessageParser()
        self._messages: deque[bytes] = deque()
        # The stream's window at its last refill, and what the node has left of it.
        self._window_size = WINDOW_SIZE_MIN
        self._left_size = WINDOW_SIZE_MIN
        # The node's headers and trailers.
        self._fields: dict[bytes, bytes] = {}
        self._is_done = False
        self._is_cancelled = False
        self._failure: CallFailed | None = None
        self._callbacks: list[Callable[[Stream], object]] = []
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        if request is not None:
            self._queue(request)
        if not self._is_done:
            connection.add(self)

    # --- For the client ---

    def done(self) -> bool:
        return self._is_done

    def add_done_callback(self, callback: Callable[[Stream], object]) -> None:
        if self._is_done:
            self._loop.call_soon(callback, self)
        else:
            self._callbacks.append(callback)

    async def wait_for_connection(self) -> None:
        while not (self.stream_id or self._is_done):
            await self._wait(self._writable)
        self._raise_end()

    async def write(self, request: bytes) -> None:
        if not self._is_done:
            assert not self._unsent, "a call writes one request at a time"
            self._queue(request)
            self._connection.advance()
        while self._unsent and not self._is_done:
            await self._wait(self._writable)
        if self._is_done:
            raise asyncio.InvalidStateError("the call has ended")

    async def read(self) -> Any:
        while not (self._messages or self._is_done):
            await self._wait(self._readable)
        if self._is_cancelled or not self._messages:
            self._raise_end()
            return grpc.aio.EOF
        message = self._messages.popleft()
        if self._refill_window():
            self._connection.advance()
        try:
            return message if self._deserialize is None else self._deserialize(message)
        except DecodeError:
            self.cancel()
            raise CallFailed(StatusCode.INTERNAL, "it sent a malformed message") from None

    async def only_response(self, timeout_s: float | None) -> Any:
        """Return the response of a unary call."""
        try:
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                response = await self.read()
                if response is grpc.aio.EOF or await self.read() is not grpc.aio.EOF:
                    raise CallFailed(StatusCode.INTERNAL, "it did not send exactly one response")
                return response
        except TimeoutError:
            code = StatusCode.DEADLINE_EXCEEDED
            raise CallFailed(code, "Deadline Exceeded", is_sent=bool(self.stream_id)) from None
        finally:
            self.cancel()

    def cancel(self) -> None:
        if not (self._is_done or self._loop.is_closed()):
            self._is_cancelled = True
            self._end(None)
            self._connection.advance()

    async def _wait(self, event: asyncio.Event) -> None:
        event.clear()
        try:
            await event.wait()
        except asyncio.CancelledError:
            # grpcio does the same.
            self.cancel()
            raise

    def _raise_end(self) -> None:
        if self._is_cancelled:
            raise asyncio.CancelledError
        if self._failure is not None:
            raise self._failure

    def _queue(self, request: bytes) -> None:
        if len(request) > MESSAGE_SIZE_MAX:
            # Nodes refuse a message with the same words.
            problem = f"message larger than max ({len(request)} vs. {MESSAGE_SIZE_MAX})"
            code = StatusCode.RESOURCE_EXHAUSTED
            self._end(CallFailed(code, problem, is_sent=bool(self.stream_id)))
        else:
            self._unsent = memoryview(PREFIX.pack(0, len(request)) + request)
            self._connection.sending[self] = None

    # --- For the connection ---

    def begun(self) -> None:
        self._writable.set()

    def send_some(self) -> bool:
        h2 = self._connection.h2
        room = h2.local_flow_control_window(self.stream_id)
        size = min(room, len(self._unsent), TURN_SIZE)
        if size <= 0:
            return False
        is_last = size >= len(self._unsent)
        for start in range(0, size, h2.max_outbound_frame_size):
            end = min(size, start + h2.max_outbound_frame_size)
            ends_stream = self._has_one_request and end == len(self._unsent)
            h2.send_data(self.stream_id, self._unsent[start:end], ends_stream)
        self._unsent = memoryview(b"") if is_last else self._unsent[size:]
        del self._connection.sending[self]
        if is_last:
            self._writable.set()
        else:
            # The other streams come first.
            self._connection.sending[self] = None
        return True

    def handle(self, event: events.Event) -> None:
        if isinstance(event, events.DataReceived):
            self._left_size -= event.flow_controlled_length
            self._receive(event.data)
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            self._fields.update(event.headers)
            self._readable.set()
            status = self._fields.get(b":status", b"").decode(errors="replace")
            if status != "200" and b"grpc-status" not in self._fields:
                self.lost(f"HTTP status {status}", is_sent=True)
        elif isinstance(event, events.StreamEnded):
            self._end(self._status())
        elif isinstance(event, events.StreamReset):
            is_refused = event.remote_reset and event.error_code == ErrorCodes.REFUSED_STREAM
            self.lost(f"it reset the stream with code {event.error_code}", is_sent=not is_refused)

    def lost(self, problem: str, *, is_sent: bool) -> None:
        # A node that has begun to answer has got the call, whatever it says later.
        is_sent = is_sent or bool(self._fields)
        self._end(CallFailed(StatusCode.UNAVAILABLE, problem, is_sent=is_sent))

    def _receive(self, data: bytes) -> None:
        try:
            self._messages.extend(self._parser.feed(data))
        except CallFailed as failure:
            self._end(failure)
        if self._messages:
            self._readable.set()
        self._refill_window()

    def _refill_window(self) -> bool:
        """Let the node send more, unless whole messages wait; return whether it did."""
        if self._left_size > self._window_size // 2 or self._messages or self._is_done:
            return False
        self._window_size = max(self._connection.window_size, self._left_size + 1)
        # h2 has read ahead of the events, so the stream may be over.
        with contextlib.suppress(StreamClosedError, KeyError):
            increment = self._window_size - self._left_size
            self._connection.h2.increment_flow_control_window(increment, self.stream_id)
        self._left_size = self._window_size
        return True

    def _status(self) -> CallFailed | None:
        code = CODES.get(self._fields.get(b"grpc-status", b""), StatusCode.UNKNOWN)
        if code is StatusCode.OK:
            is_whole = self._parser.is_between_messages
            return None if is_whole else CallFailed(StatusCode.INTERNAL, "it cut a message off")
        trailers = []
        for name, value in self._fields.items():
            if name.endswith(b"-bin"):
                with contextlib.suppress(binascii.Error):
                    trailers.append((name.decode("latin-1"), base64.b64decode(value + b"==")))
        return CallFailed(code, unquote(self._fields.get(b"grpc-message", b"")), trailers)

    def _end(self, failure: CallFailed | None) -> None:
        self._is_done = True
        self._failure = failure
        self._connection.remove(self)
        self._readable.set()
        self._writable.set()
        for callback in self._callbacks:
            self._loop.call_soon(callback, self)


class MessageParser:
    """Finds gRPC's messages in the bytes of a stream."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    @property
    def is_between_messages(self) -> bool:
        return not self._buffer

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the messages that these bytes complete.  Raises CallFailed."""
        self._buffer += data
        while len(self._buffer) >= PREFIX.size:
            is_compressed, size = PREFIX.unpack_from(self._buffer)
            if is_compressed:
                raise CallFailed(StatusCode.INTERNAL, "it sent a compressed message")
            if size > MESSAGE_SIZE_MAX:
                problem = f"it sent a message of {size} bytes, and the limit is {MESSAGE_SIZE_MAX}"
                raise CallFailed(StatusCode.RESOURCE_EXHAUSTED, problem)
            end = PREFIX.size + size
            if len(self._buffer) < end:
                return
            message = bytes(memoryview(self._buffer)[PREFIX.size : end])
            del self._buffer[:end]
            yield message

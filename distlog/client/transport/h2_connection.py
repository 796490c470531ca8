"""One HTTP/2 connection of the channel on h2.

The library does all of HTTP/2: frames, headers, and the states and windows of streams.  This file
moves its bytes, and gives its events to the streams, which speak gRPC (`h2_channel`).

A stream begins only after the node's first SETTINGS.  So a stream without an id has sent nothing,
even if TLS 1.3 reports a refused certificate after the handshake.
"""

import asyncio
import contextlib
import contextvars
import logging
import os
from collections.abc import Callable, Sequence
from functools import partial
from random import SystemRandom
from typing import Any, NamedTuple, Protocol, cast

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error
from h2.settings import SettingCodes, Settings

from distlog.base.dialing import dial
from distlog.client.transport.channel import Timeouts
from distlog.client.transport.host_names import names_host

FRAME_SIZE_MAX = 128 << 10
READ_SIZE = 256 << 10
HEADERS_SIZE_MAX = 64 << 10
# The first window of a stream.  The windows of busy streams grow, and share WINDOWS_SIZE.
WINDOW_SIZE_MIN = 256 << 10
WINDOW_SIZE_MAX = 8 << 20
WINDOWS_SIZE = 32 << 20
# So large that only the windows of the streams hold the node back.
CONNECTION_WINDOW_SIZE = 1 << 30
# Data waits for room, but answers to pings do not.  A peer that reads none of them is dropped.
UNSENT_SIZE_MAX = 8 << 20
# A connection takes no calls beyond this stream id, well before the ids run out.
STREAM_ID_MAX = 1 << 30

# Set while h2 works for this module.  Its library hpack logs all headers, and so the passwords.
IS_QUIET = contextvars.ContextVar("distlog_h2", default=False)


class Target(NamedTuple):
    """The node to connect to."""

    address: str
    # Returns an `ssl.SSLContext`; None for no encryption.
    tls_context: Callable[[], Any] | None = None
    # The host that the certificate must name; "" for the host of the address.
    known_as: str = ""
    # Whether to try the addresses of a name in a random order.
    shuffles: bool = False

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def certified_host(self) -> str:
        return self.known_as.strip("[]") or self.host


class Http2Stream(Protocol):
    """A call, as its connection sees it."""

    # 0 until the stream begins.
    stream_id: int
    headers: Sequence[tuple[str, str | bytes]]

    def begun(self) -> None: ...

    def send_some(self) -> bool:
        """Give h2 a few frames, if there are data and room; return whether it did."""

    def handle(self, event: events.Event) -> None: ...

    def lost(self, problem: str, *, is_sent: bool) -> None: ...

    def cancel(self) -> None: ...


class DrainingConnection(H2Connection):
    """h2 refuses all frames after GOAWAY, but a node that stops still answers its running calls."""

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        event = events.ConnectionTerminated()
        event.last_stream_id = frame.last_stream_id
        return [], [event]


class Http2Connection(asyncio.BufferedProtocol):
    """Connects at once.  After a failure it stays ended."""

    def __init__(self, target: Target, timeouts: Timeouts) -> None:
        self._target = target
        self._timeouts = timeouts
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        # All headers come from this package, so h2 need not check them.
        self.h2 = DrainingConnection(
            H2Configuration(validate_outbound_headers=False, normalize_outbound_headers=False)
        )
        # A token beyond 4 KiB is encoded for each call, and Huffman's code would take 10 ms for it.
        vars(self.h2.encoder)["encode"] = partial(self.h2.encoder.encode, huffman=False)
        self._quietly = _quiet_context().run
        self._transport: asyncio.Transport | None = None
        # Otherwise asyncio allocates READ_SIZE bytes for each read, however small.
        self._buffer = memoryview(bytearray(READ_SIZE))
        # The streams that have begun, by id.
        self._streams: dict[int, Http2Stream] = {}
        # Ordered sets: the streams that wait to begin, and those with unsent data.
        self._waiting: dict[Http2Stream, None] = {}
        self.sending: dict[Http2Stream, None] = {}
        # Whether the node's first SETTINGS have arrived.
        self.is_ready = False
        # Whether new calls need another connection.
        self.is_draining = False
        self.is_ended = False
        self._is_paused = False
        self._heard_at = self._loop.time()
        self._timer = self._loop.call_later(timeouts.connect_s, self._end, "connecting timed out")
        self._connecting = self._loop.create_task(self._connect(target))
        self._connecting.add_done_callback(self._connected)

    @property
    def window_size(self) -> int:
        """The window for a stream whose reader keeps up."""
        share = WINDOWS_SIZE // max(1, len(self._streams))
        return max(WINDOW_SIZE_MIN, min(WINDOW_SIZE_MAX, share))

    async def _connect(self, target: Target) -> None:
        _, _, port = target.address.rpartition(":")
        tls = {}
        if target.tls_context is not None:
            # The server name of TLS has no final dot (RFC 6066).
            server_name = target.certified_host.removesuffix(".")
            tls = {"ssl": target.tls_context(), "server_hostname": server_name}
        await dial(
            self,
            target.host,
            int(port),
            send_timeout_ms=self._timeouts.send_ms,
            # The program may have seeded the shared generator, and a fork copies its state.
            random=SystemRandom() if target.shuffles else None,
            **tls,
        )

    def _connected(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self._end("somebody cancelled the task that connects")
        elif isinstance(error := task.exception(), ConnectionRefusedError):
            self._end("Connection refused")
        elif isinstance(error, ConnectionError):
            self.connection_lost(error)
        elif error is not None:
            self._end(str(error))

    async def close(self) -> None:
        for stream in (*self._waiting, *self._streams.values()):
            stream.cancel()
        self._end("the channel is closed")
        await asyncio.wait([self._connecting])

    # --- For the streams ---

    def add(self, stream: Http2Stream) -> None:
        self._waiting[stream] = None
        self.advance()

    def remove(self, stream: Http2Stream) -> None:
        """Forget a stream, and reset it unless both sides have ended it."""
        self._waiting.pop(stream, None)
        self.sending.pop(stream, None)
        if self._streams.pop(stream.stream_id, None) is not None:
            known = self.h2.streams.get(stream.stream_id)
            if known is not None and not known.closed:
                with contextlib.suppress(H2Error):
                    self.h2.reset_stream(stream.stream_id, ErrorCodes.CANCEL)

    def advance(self) -> None:
        """Begin waiting streams, and send what the windows allow, each stream in turn."""
        # A forked child must never write to its parent's connection.
        if not self.is_ready or self.is_ended or self._pid != os.getpid():
            return
        while self._waiting and len(self._streams) < self.h2.remote_settings.max_concurrent_streams:
            self._begin(next(iter(self._waiting)))
        has_sent = True
        while has_sent:
            has_sent = False
            for stream in tuple(self.sending):
                if not self._is_paused and stream.stream_id and stream.send_some():
                    has_sent = True
                    self._flush()
        self._flush()
        if self.is_draining and not self._streams:
            self._end("the node closes the connection")

    def _begin(self, stream: Http2Stream) -> None:
        del self._waiting[stream]
        stream.stream_id = self.h2.get_next_available_stream_id()
        self._streams[stream.stream_id] = stream
        if stream.stream_id > STREAM_ID_MAX:
            self.is_draining = True
        self._quietly(self.h2.send_headers, stream.stream_id, stream.headers)
        stream.begun()

    def _flush(self) -> None:
        data = self.h2.data_to_send()
        if data and self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    # --- For asyncio ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._target.tls_context is not None:
            certificate = transport.get_extra_info("peercert") or {}
            if not names_host(certificate, self._target.certified_host):
                self._end("hostname mismatch")
                return
        ours = {
            SettingCodes.ENABLE_PUSH: 0,
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_SIZE_MIN,
            SettingCodes.MAX_FRAME_SIZE: FRAME_SIZE_MAX,
            SettingCodes.MAX_HEADER_LIST_SIZE: HEADERS_SIZE_MAX,
        }
        self.h2.local_settings = Settings(client=True, initial_values=ours)
        self.h2.max_inbound_frame_size = FRAME_SIZE_MAX
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(CONNECTION_WINDOW_SIZE)
        self._flush()

    def connection_lost(self, _error: Exception | None) -> None:
        self._end("the connection was closed" if self.is_ready else "closed before the first call")

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._loop.call_soon(self.advance)

    def get_buffer(self, _size_hint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, size: int) -> None:
        data = bytes(self._buffer[:size])
        assert self._transport is not None, "data arrives on a connection"
        self._heard_at = self._loop.time()
        if not self.is_ready and data.startswith(b"HTTP/1"):
            self._end(f"it speaks HTTP/1, with HTTP status {data[9:12].decode(errors='replace')}")
        elif self._is_paused and self._transport.get_write_buffer_size() > UNSENT_SIZE_MAX:
            self._end("it sends, but does not read")
        elif not self.is_ended:
            try:
                for event in self._quietly(self.h2.receive_data, data):
                    self._handle(event)
                if self.h2.inbound_flow_control_window < CONNECTION_WINDOW_SIZE // 2:
                    self.h2.increment_flow_control_window(CONNECTION_WINDOW_SIZE // 2)
                self.advance()
            except H2Error as error:
                self._end(f"it breaks the rules of HTTP/2: {error}")

    def _handle(self, event: events.Event) -> None:
        stream = self._streams.get(getattr(event, "stream_id", 0))
        if stream is not None:
            stream.handle(event)
        elif isinstance(event, events.RemoteSettingsChanged) and not self.is_ready:
            self.is_ready = True
            self._timer.cancel()
            self._keep_alive()
        elif isinstance(event, events.ConnectionTerminated):
            self.is_draining = True
            for each in (*self._waiting, *self._streams.values()):
                if not 0 < each.stream_id <= (event.last_stream_id or 0):
                    each.lost("the node closes the connection", is_sent=False)

    # --- The end ---

    def _keep_alive(self, pinged_at: float | None = None) -> None:
        """Ping a silent node while calls wait, and end the connection if it stays silent."""
        now = self._loop.time()
        wait_s = self._heard_at + self._timeouts.ping_after_s - now
        if wait_s > 0 or not self._streams:
            wait_s = wait_s if wait_s > 0 else self._timeouts.ping_after_s
            self._timer = self._loop.call_later(wait_s, self._keep_alive)
            return
        if pinged_at is None or self._heard_at >= pinged_at:
            pinged_at = now
            self.h2.ping(bytes(8))
            self._flush()
        wait_s = min(pinged_at + self._timeouts.ping_s - now, self._timeouts.ping_after_s)
        if wait_s > 0:
            self._timer = self._loop.call_later(wait_s, self._keep_alive, pinged_at)
        else:
            self._end("ping timeout")

    def _end(self, problem: str) -> None:
        if self.is_ended or self._pid != os.getpid():
            return
        self.is_ended = True
        self.is_draining = True
        self._timer.cancel()
        self._connecting.cancel()
        if self._transport is not None:
            self._transport.abort()
        for stream in (*self._waiting, *self._streams.values()):
            stream.lost(problem, is_sent=bool(stream.stream_id))


def _quiet_context() -> contextvars.Context:
    for name in "hpack.hpack", "hpack.table":
        logging.getLogger(name).addFilter(_is_foreign)
    context = contextvars.Context()
    context.run(IS_QUIET.set, True)
    return context


def _is_foreign(_line: logging.LogRecord) -> bool:
    return not IS_QUIET.get()

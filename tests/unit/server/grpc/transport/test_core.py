"""The server on grpcio's core, with handlers of its own."""

import asyncio
import contextvars
import socket
import ssl
import threading
from contextlib import asynccontextmanager, closing
from itertools import pairwise

import grpc
import grpc.aio
import h2.connection
import pytest

from distlog.api.status import status_of
from distlog.errors import InternalError
from distlog.server.common.limits import MIB, ServerLimits
from distlog.server.grpc.listen import server_options
from distlog.server.grpc.transport import core
from tests.support.authorities import Pki
from tests.support.grpc_server import HEADERS, drain_calls, eventually, open_channel, refusal

CALLER = contextvars.ContextVar("caller", default=b"nobody")


@asynccontextmanager
async def serving(handler, call_count_max=1000, credentials=None):
    """Yield a server that runs `handler` for each call, a channel, and the reported bugs."""
    bugs = []

    def report_bug(path):
        bugs.append(path)
        return status_of(InternalError("1"))

    options = server_options(ServerLimits())
    server = core.Server(lambda _path, _metadata: handler, options, call_count_max, report_bug)
    async with open_channel(server.start("127.0.0.1:0", credentials)) as channel:
        try:
            yield server, channel, bugs
        finally:
            await server.stop(0)
    await drain_calls()
    assert not server.calls


async def echo(_request, context):
    return await context.read()


async def test_calls_share_no_context_variables():
    async def handler(_request, context):
        inherited = CALLER.get()
        CALLER.set(await context.read())
        await context.read()
        return inherited + b" " + CALLER.get()

    CALLER.set(b"the starter")
    async with serving(handler) as (_, channel, _):
        names = [b"%d" % number for number in range(50)]
        responses = await asyncio.gather(*map(channel.unary_unary("/a/B"), names))
    assert responses == [b"nobody " + name for name in names]


async def test_more_callers_than_a_connection_allows_wait():
    async with serving(echo) as (_, channel, _):
        requests = [b"%d" % number for number in range(500)]
        assert await asyncio.gather(*map(channel.unary_unary("/a/B"), requests)) == requests


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
async def test_compressed_request_arrives_unpacked(compression):
    async with serving(echo) as (_, channel, _):
        assert await channel.unary_unary("/a/B")(bytes(MIB), compression=compression) == bytes(MIB)


async def test_uncollected_calls_leave_their_connection_usable():
    # As in a reference cycle that waits for a full collection.
    uncollected = []

    async def handler(_request, context):
        uncollected.append(context)
        return await context.read()

    async with serving(handler) as (_, channel, _):
        for _ in range(600):
            assert await channel.unary_unary("/a/B")(b"request") == b"request"


async def test_flood_leaves_the_loop_its_steps(monkeypatch):
    monkeypatch.setattr(core, "STEP_TIME_MAX_S", 0)
    run_counts = [0]

    async def handler(_request, context):
        await context.read()
        run_counts[-1] += 1
        return b""

    async with serving(handler) as (_, channel, _):
        calls = asyncio.gather(*(channel.unary_unary("/a/B")(b"") for _ in range(100)))
        while not calls.done():
            run_counts.append(0)
            await asyncio.sleep(0)
    assert sum(run_counts) == 100
    assert max(run_counts) == 1


async def test_backlog_of_a_reader_shortens_the_steps(monkeypatch):
    monkeypatch.setattr(core, "STEP_TIME_MAX_S", 60)
    monkeypatch.setattr(core, "BACKLOG_STEP_TIME_MAX_S", 0)
    burst = [b""] * (core.BURST_SIZE // core.MESSAGE_OVERHEAD)
    unsent_counts = []

    async def handler(_request, context):
        writing = asyncio.create_task(context.write_all(burst))
        while not writing.done():
            await asyncio.sleep(0)
            unsent_counts.append(len(context._unsent))

    async with serving(handler) as (_, channel, _):
        assert [message async for message in channel.unary_stream("/a/B")(b"")] == burst
    assert max(before - after for before, after in pairwise(unsent_counts)) == 1


async def test_bug_ends_only_its_call():
    async def handler(_request, context):
        data = await context.read()
        if data == b"callback":
            context.add_done_callback(lambda _: 1 / 0)
        return data or 1 / 0

    async with serving(handler) as (_, channel, bugs):
        call = channel.unary_unary("/a/B")
        assert (await refusal(call(b""))).error.incident_id == "1"
        assert await call(b"callback") == b"callback"
        await eventually(lambda: len(bugs) == 2)
        assert await call(b"next") == b"next"


@pytest.mark.parametrize("size", [10, 5000, MIB])
async def test_write_all_returns_with_nothing_unsent(size):
    messages = [number.to_bytes(size) for number in range(min(3000, 8 * MIB // size))]
    unsent_counts = []

    async def handler(_request, context):
        await context.write_all(iter(messages))
        unsent_counts.append(len(context._unsent))
        await asyncio.Future()

    async with serving(handler) as (_, channel, _):
        call = channel.unary_stream("/a/B")(b"")
        assert [await call.read() for _ in messages] == messages
        await eventually(lambda: unsent_counts)
    assert unsent_counts == [0]


async def test_status_follows_the_messages_before_it():
    def messages():
        yield from (b"one", b"two")
        raise ValueError

    async def handler(_request, context):
        await context.write_all(messages())

    async with serving(handler) as (_, channel, _):
        call = channel.unary_stream("/a/B")(b"")
        assert [await call.read(), await call.read()] == [b"one", b"two"]
        assert (await refusal(call.read())).code is grpc.StatusCode.INTERNAL


@pytest.mark.parametrize("end", ["cancel", "deadline", "stop"])
async def test_end_of_call_cancels_its_handler(end):
    events = []

    async def handler(_request, context):
        context.add_done_callback(lambda _: events.append("done"))
        await context.send_initial_metadata(())
        try:
            await asyncio.Future()
        finally:
            events.append("cancelled")

    async with serving(handler) as (server, channel, _):
        await channel.channel_ready()
        call = channel.unary_stream("/a/B")(b"", timeout=1 if end == "deadline" else None)
        await call.initial_metadata()
        if end == "cancel":
            call.cancel()
        elif end == "stop":
            await server.stop(0)
        await eventually(lambda: not server.calls)
    assert events == ["done", "cancelled"]


async def test_call_beyond_the_limit_is_refused():
    async with serving(echo, call_count_max=1) as (server, channel, _):
        first = channel.stream_stream("/a/B")()
        await eventually(lambda: server.calls)
        refused = await refusal(channel.unary_unary("/a/B")(b""))
        assert refused.code is grpc.StatusCode.RESOURCE_EXHAUSTED
        await first.write(b"late")
        assert await first.read() == b"late"


async def test_stop_cuts_a_client_that_does_not_read():
    async def handler(_request, context):
        await context.write(bytes(32 * MIB))

    client = h2.connection.H2Connection()
    client.initiate_connection()
    client.send_headers(1, HEADERS.items())
    client.increment_flow_control_window(64 * MIB)
    client.increment_flow_control_window(64 * MIB, stream_id=1)
    async with serving(handler) as (server, _, _):
        with socket.create_connection(("127.0.0.1", server._port)) as frozen:
            frozen.sendall(client.data_to_send())
            await eventually(lambda: server.calls)
            # The core fills the socket within this time.  TCP gives up only after 20 s.
            async with asyncio.timeout(10):
                await server.stop(0.2)


async def test_request_may_arrive_with_the_end_of_the_handshake(tmp_path):
    paths = Pki(tmp_path).node("n1", hosts=["log.example"])
    pair = (tmp_path / "n1.key").read_bytes(), (tmp_path / "n1.pem").read_bytes()
    context = ssl.create_default_context(cafile=paths.ca)
    context.set_alpn_protocols(["h2"])
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, server_hostname="log.example")
    # Like nginx, this client sends its request without waiting for the server's settings.
    client = h2.connection.H2Connection()
    client.initiate_connection()
    client.send_headers(1, HEADERS.items())
    client.send_data(1, (48_000).to_bytes(5))
    for _ in range(3):
        client.send_data(1, bytes(16_000))
    sizes = []

    async def handler(_request, context):
        sizes.append(len(await context.read()))

    async with serving(handler, credentials=grpc.ssl_server_credentials([pair])) as (server, _, _):
        reader, writer = await asyncio.open_connection("127.0.0.1", server._port)
        with closing(writer):
            while tls.version() is None:
                try:
                    tls.do_handshake()
                except ssl.SSLWantReadError:
                    writer.write(outgoing.read())
                    assert incoming.write(await reader.read(MIB)), "the server has disconnected"
            tls.write(client.data_to_send())
            writer.write(outgoing.read())
            await eventually(lambda: sizes)
    assert sizes == [48_000]


async def test_stop_ends_the_thread():
    before = set(threading.enumerate())
    async with serving(echo):
        (thread,) = (each for each in set(threading.enumerate()) - before if "distlog" in each.name)
    thread.join(10)
    assert not thread.is_alive()

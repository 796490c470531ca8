"""What every channel does at a gRPC server, and what the one on h2 does at a faulty peer."""

import asyncio
import logging
import socket
import threading
from contextlib import asynccontextmanager, closing, suppress
from random import Random

import grpc
import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes, Settings

from distlog.client.transport import h2_connection
from distlog.client.transport.attempts import was_never_sent
from distlog.client.transport.channel import MESSAGE_SIZE_MAX, CallFailed, Timeouts
from distlog.client.transport.grpcio_channel import grpcio_channel
from distlog.client.transport.h2_channel import PREFIX, Http2Channel
from distlog.client.transport.h2_connection import WINDOW_SIZE_MAX, Target
from tests.fuzz.mutations import mutated
from tests.support.process_cluster import until

LONG_TIMEOUTS = Timeouts(connect_s=20, send_ms=20_000, ping_after_s=20, ping_s=20)
both = pytest.mark.parametrize("kind", ["grpcio", "h2"])


@asynccontextmanager
async def served(kind, **handlers):
    """Yield a gRPC server with these methods, and a channel to it."""
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("s", handlers)],
        options=[("grpc.max_receive_message_length", -1)],
    )
    address = f"localhost:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    if kind == "h2":
        channel = Http2Channel(Target(address), LONG_TIMEOUTS)
    else:
        channel = grpcio_channel(address, None, "", LONG_TIMEOUTS)
    try:
        yield server, channel
    finally:
        await channel.close()
        await server.stop(0)


@grpc.unary_unary_rpc_method_handler
async def echo(request, _context):
    return request


@both
async def test_messages_of_all_sizes_share_a_connection(kind):
    requests = [Random(size).randbytes(size) for size in (0, 1, 5, 70_000, 300_000, 9 << 20) * 2]
    async with served(kind, echo=echo) as (_, channel):
        assert await asyncio.gather(*map(channel.unary_unary("/s/echo"), requests)) == requests


@both
async def test_status_and_metadata_arrive(kind, caplog):
    @grpc.unary_unary_rpc_method_handler
    async def refuse(_request, context):
        sent = dict(context.invocation_metadata())
        await context.abort(grpc.StatusCode.ABORTED, "100 % ü", (("a-bin", sent["a-bin"]),))

    caplog.set_level(logging.DEBUG)
    async with served(kind, refuse=refuse) as (_, channel):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary("/s/refuse")(b"", metadata=[("a-bin", b"\xff")])
    assert (caught.value.code(), caught.value.details()) == (grpc.StatusCode.ABORTED, "100 % ü")
    assert caught.value.trailing_metadata()["a-bin"] == b"\xff"
    # Headers hold passwords.
    assert "hpack" not in caplog.text


@both
async def test_stopping_server_finishes_running_call(kind):
    """This decides which versions of h2 are allowed, because `DrainingConnection` overrides it."""
    has_begun = asyncio.Event()
    may_end = asyncio.Event()

    @grpc.unary_unary_rpc_method_handler
    async def wait(request, _context):
        has_begun.set()
        await may_end.wait()
        return request

    async def is_draining():
        # No call may ask: grpcio leaves one unanswered that arrives just as its server stops.
        return channel.get_state() is not grpc.ChannelConnectivity.READY

    async with served(kind, wait=wait) as (server, channel):
        running = asyncio.ensure_future(channel.unary_unary("/s/wait")(b"a"))
        await has_begun.wait()
        stopping = asyncio.ensure_future(server.stop(20))
        await until(is_draining, "the server's GOAWAY")
        may_end.set()
        assert await running == b"a"
        await stopping


async def test_idle_reader_holds_only_its_stream_back():
    written = []

    @grpc.unary_stream_rpc_method_handler
    async def flood(_request, context):
        for _ in range(64):
            await context.write(bytes(1 << 20))
            written.append(1 << 20)

    async with served("h2", flood=flood, echo=echo) as (_, channel):
        stream = channel.unary_stream("/s/flood")(b"")
        await stream.read()
        for _ in range(100):
            await channel.unary_unary("/s/echo")(b"")
        assert sum(written) < 2 * WINDOW_SIZE_MAX


async def test_used_up_stream_ids_open_another_connection(monkeypatch):
    @grpc.unary_unary_rpc_method_handler
    async def peer(_request, context):
        return context.peer().encode()

    monkeypatch.setattr(h2_connection, "STREAM_ID_MAX", 2)
    async with served("h2", peer=peer) as (_, channel):
        assert len({await channel.unary_unary("/s/peer")(b"") for _ in range(6)}) == 3


async def call_peer(answer, timeouts=LONG_TIMEOUTS):
    """Make one call to a peer that sends `answer(h2)` and hangs up.  It goes silent after None."""

    async def serve(reader, writer):
        h2 = H2Connection(H2Configuration(client_side=False))
        h2.initiate_connection()
        with suppress(ConnectionError):
            found = []
            while not any(isinstance(each, events.StreamEnded) for each in found):
                writer.write(h2.data_to_send())
                found = h2.receive_data(await reader.read(1 << 16))
            if (data := answer(h2)) is not None:
                writer.write(data)
                writer.write_eof()
            await reader.read()
        writer.close()
        is_served.set()

    is_served = asyncio.Event()
    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        channel = Http2Channel(Target(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"), timeouts)
        try:
            return await channel.unary_unary("/s/m")(b"request")
        finally:
            await channel.close()
            await is_served.wait()


def response(data, status="0"):
    def answer(h2, stream_id=1):
        h2.send_headers(stream_id, [(":status", "200")])
        h2.send_data(stream_id, data)
        h2.send_headers(stream_id, [("grpc-status", status), ("a-bin", "AA")], end_stream=True)
        return h2.data_to_send()

    return answer


def frame(method, **arguments):
    def answer(h2):
        getattr(h2, method)(**arguments)
        return h2.data_to_send()

    return answer


@pytest.mark.parametrize(
    ("answer", "problem", "is_sent"),
    [
        (lambda _: b"", "was closed", True),
        (frame("close_connection", last_stream_id=0), "closes the connection", False),
        (frame("close_connection", last_stream_id=1), "was closed", True),
        (frame("reset_stream", stream_id=1, error_code=ErrorCodes.REFUSED_STREAM), "reset", False),
        (frame("reset_stream", stream_id=1, error_code=ErrorCodes.CANCEL), "reset", True),
        (frame("send_headers", stream_id=1, headers=[(":status", "502")]), "status 502", True),
        (response(PREFIX.pack(0, MESSAGE_SIZE_MAX + 1)), "the limit is", True),
        (response(PREFIX.pack(1, 0)), "compressed", True),
        (response(PREFIX.pack(0, 2) + b"a"), "cut a message off", True),
        (response(PREFIX.pack(0, 0) * 2), "exactly one", True),
        (response(PREFIX.pack(0, 0), status="none"), "UNKNOWN", True),
    ],
)
async def test_failure_says_whether_request_was_sent(answer, problem, is_sent):
    with pytest.raises(CallFailed, match=problem) as caught:
        await call_peer(answer)
    assert was_never_sent(caught.value) != is_sent


async def test_calls_wait_for_the_peers_limit_of_streams():
    async def serve(reader, writer):
        # h2 raises if the client exceeds the limit.
        h2 = H2Connection(H2Configuration(client_side=False))
        h2.local_settings = Settings(False, {SettingCodes.MAX_CONCURRENT_STREAMS: 1})
        h2.initiate_connection()
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                for event in h2.receive_data(data):
                    if isinstance(event, events.StreamEnded):
                        writer.write(response(PREFIX.pack(0, 0))(h2, event.stream_id))
                writer.write(h2.data_to_send())

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        channel = Http2Channel(
            Target(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"), LONG_TIMEOUTS
        )
        try:
            assert await asyncio.gather(*map(channel.unary_unary("/s/m"), [b"a"] * 3)) == [b""] * 3
        finally:
            await channel.close()


async def test_large_token_is_sent_without_huffmans_slow_code():
    token = b"a" * 6000
    received = asyncio.Future()

    async def serve(reader, writer):
        h2 = H2Connection(H2Configuration(client_side=False))
        h2.initiate_connection()
        with closing(writer):
            writer.write(h2.data_to_send())
            received.set_result(await reader.readuntil(b"request"))

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        channel = Http2Channel(
            Target(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"), LONG_TIMEOUTS
        )
        channel.unary_stream("/s/m")(b"request", metadata=[("authorization", token.decode())])
        data = await received
        await channel.close()
    assert token in data


async def test_late_answer_of_name_server_serves_the_next_attempt(monkeypatch):
    loop = asyncio.get_running_loop()
    questions = asyncio.Queue()
    resolve = socket.getaddrinfo

    def resolve_slowly(*arguments, **options):
        if "flags" not in options:
            may_answer = threading.Event()
            loop.call_soon_threadsafe(questions.put_nowait, may_answer)
            may_answer.wait()
        return resolve(*arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_slowly)
    async with served("h2", echo=echo) as (_, channel):
        channel.unary_stream("/s/echo")(b"a")
        first = await questions.get()
        await channel.close()
        call = channel.unary_stream("/s/echo")(b"b")
        second = await questions.get()
        first.set()
        assert await call.read() == b"b"
        second.set()


async def test_name_resolves_while_no_thread_can_start():
    async with served("h2", echo=echo) as (_, channel):
        usual_size = threading.stack_size(1 << 60)
        try:
            assert await channel.unary_unary("/s/echo")(b"a") == b"a"
        finally:
            threading.stack_size(usual_size)


async def test_silent_peer_fails_the_ping():
    with pytest.raises(CallFailed, match="ping timeout"):
        await call_peer(lambda _: None, LONG_TIMEOUTS._replace(ping_after_s=0.02, ping_s=0.05))


@pytest.mark.seeds(40, sample=1)
async def test_mutated_responses_only_fail_the_call(seed, caplog):
    random = Random(seed)
    for _ in range(150):
        answer = response(PREFIX.pack(0, 3) + b"abc", random.choice("09"))
        with suppress(CallFailed):
            await call_peer(lambda h2, answer=answer: mutated(answer(h2), random))
    assert not caplog.text

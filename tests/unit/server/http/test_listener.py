"""The HTTP server: its limits, and the responses of the monitoring port."""

import asyncio
import contextlib
import errno
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest

from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.errors import AddressUnavailable
from distlog.server.http.listener import HttpLimits, HttpServer
from distlog.server.http.monitoring import MonitoringApp, Page, text_page
from tests.support.running import run_by

LIMITS = HttpLimits(connection_count_max=4, request_size_max=1024)
GET = b"GET /page HTTP/1.1\r\nHost: n1\r\n\r\n"
CLOSING = b"GET /page HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n"


def broken() -> Page:
    raise ValueError("a secret of the node")


@dataclass
class Serving:
    server: HttpServer
    port: int
    made: list[str]

    async def open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def answer(self, request: bytes) -> bytes:
        """Send this, and return everything received until the server closes."""
        reader, writer = await self.open()
        writer.write(request)
        answer = await reader.read()
        writer.close()
        return answer


def serve(
    body: Callable[[Serving], Awaitable[None]],
    limits: HttpLimits = LIMITS,
    page_age_max_s: float = 0.0,
    *,
    catches_up: bool = False,
) -> None:
    async def run() -> None:
        made: list[str] = []

        def page() -> Page:
            made.append("page")
            return text_page(f"made {len(made)}")

        async def catch_up() -> None:
            made.append("caught up")

        pages = {"/page": page, "/broken": broken}
        app = MonitoringApp(
            pages, SystemClock(), None, page_age_max_s, catch_up if catches_up else None
        )
        server = HttpServer(app, limits)
        port = await server.start(TcpNetwork(), "127.0.0.1", 0, "--http-listen")
        try:
            async with asyncio.timeout(20):
                await body(Serving(server, port, made))
        finally:
            server.stop()

    asyncio.run(run())


@run_by(serve, catches_up=True)
async def test_node_catches_up_before_a_page(serving: Serving) -> None:
    await serving.answer(CLOSING)
    assert serving.made == ["caught up", "page"]


@run_by(serve)
async def test_get_returns_page_and_head_omits_body(serving: Serving) -> None:
    answer = await serving.answer(CLOSING)
    assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
    assert answer.endswith(b"\r\n\r\nmade 1\n")
    answer = await serving.answer(CLOSING.replace(b"GET", b"HEAD"))
    assert b"content-length: 7\r\n" in answer
    assert answer.endswith(b"\r\n\r\n")


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET /else HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n", 404),
        (b"POST /page HTTP/1.1\r\nHost: n1\r\nContent-Length: 1\r\n\r\nx", 405),
        (b"DELETE /page HTTP/1.1\r\nHost: n1\r\n\r\n", 405),
        (b"GET /page HTTP/1.1\r\nHost: n1\r\nContent-Length: 5\r\n\r\n", 413),
        (b"GET /page HTTP/1.1\r\nHost: n1\r\nTransfer-Encoding: chunked\r\n\r\n", 413),
        (b"GET /page HTTP/1.1\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", 400),
        (b"GET /page HTTP/1.1\r\nHost: n1\r\nX: " + b"y" * 2000, 431),
        (b"GET /page HTTP/1.1\r\nHost: n1\r\nX: " + b"y" * 2000 + b"\r\n\r\n", 431),
        (b"GET /" + b"y" * 2000, 431),
        (b"GET /broken HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n", 500),
    ],
    ids=[
        "no such page",
        "post",
        "delete",
        "a body",
        "a body in chunks",
        "no host",
        "tls",
        "the beginning of a long head",
        "a long head that arrives at once",
        "a long path",
        "a page that fails",
    ],
)
@run_by(serve)
async def test_unsupported_request_is_refused_and_closed(
    serving: Serving, *, request_bytes: bytes, status: int
) -> None:
    answer = await serving.answer(request_bytes)
    head, _, text = answer.partition(b"\r\n\r\n")
    assert head.startswith(f"HTTP/1.1 {status} ".encode())
    assert text.endswith(b"\n")
    assert len(text) > 10
    assert b"secret" not in answer
    assert b"Traceback" not in answer


def test_header_limit_is_exact_and_per_request() -> None:
    def request(size: int) -> bytes:
        beginning = b"GET /page HTTP/1.1\r\nHost: n1\r\nX: "
        end = b"\r\n\r\n"
        return beginning + b"y" * (size - len(beginning) - len(end)) + end

    async def body(serving: Serving) -> None:
        reader, writer = await serving.open()
        for number in (1, 2):
            writer.write(request(LIMITS.request_size_max))
            await reader.readuntil(b"made %d\n" % number)
        writer.write(request(LIMITS.request_size_max + 1))
        assert (await reader.read()).startswith(b"HTTP/1.1 431 ")
        writer.close()

    serve(body)


@pytest.mark.parametrize("head", [b"Content-Length: 5", b"Transfer-Encoding: chunked"])
@run_by(serve)
async def test_head_with_body_is_refused_without_body(
    serving: Serving, *, head: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    answer = await serving.answer(b"HEAD /page HTTP/1.1\r\nHost: n1\r\n" + head + b"\r\n\r\n")
    assert answer.startswith(b"HTTP/1.1 413 ")
    assert answer.endswith(b"\r\n\r\n")
    # An exception here would let any stranger cause a traceback in the log.
    assert not caplog.records


@run_by(serve)
async def test_keep_alive_works_but_not_pipelining(serving: Serving) -> None:
    reader, writer = await serving.open()
    for number in (1, 2, 3):
        writer.write(GET)
        answer = await reader.readuntil(b"made %d\n" % number)
        assert b"connection: close" not in answer
    writer.write(GET + GET)
    answer = await reader.read()
    assert answer.count(b"HTTP/1.1") == 1
    assert b"connection: close" in answer
    writer.close()


@run_by(serve)
async def test_half_closed_client_gets_its_response(serving: Serving) -> None:
    reader, writer = await serving.open()
    writer.write(GET)
    writer.write_eof()
    assert (await reader.read()).endswith(b"made 1\n")
    writer.close()


@run_by(serve, HttpLimits(exchange_timeout_s=0.05))
async def test_trickling_request_times_out(serving: Serving) -> None:
    for beginning in (b"", b"GET /pa", GET + b"GET /pa"):
        reader, writer = await serving.open()
        writer.write(beginning)
        await reader.read()
        writer.close()


def test_unread_response_blocks_next_one() -> None:
    size = 16 << 20

    async def body(serving: Serving) -> None:
        serving.server.app._pages = {"/page": lambda: Page(bytes(size))}
        reader, writer = await serving.open()
        for _ in range(3):
            # Send each request separately, as a client that reads would.
            writer.write(GET)
            await serving.answer(CLOSING.replace(b"/page", b"/else"))
        answered = 0
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                answered += len(data)
        assert answered < 2 * size
        writer.close()

    serve(body, HttpLimits(idle_timeout_s=0.5))


@run_by(serve, HttpLimits(idle_timeout_s=0.05))
async def test_idle_connection_is_closed(serving: Serving) -> None:
    reader, writer = await serving.open()
    writer.write(GET)
    assert (await reader.read()).endswith(b"made 1\n")
    writer.close()


@run_by(serve)
async def test_connection_limit_evicts_oldest(serving: Serving) -> None:
    idle = [await serving.open() for _ in range(LIMITS.connection_count_max)]
    assert (await serving.answer(CLOSING)).endswith(b"made 1\n")
    reader, _ = idle[0]
    assert await reader.read() == b""
    reader, writer = idle[-1]
    writer.write(GET)
    await reader.readuntil(b"made 2\n")
    for _, each in idle:
        each.close()


@run_by(serve, HttpLimits(), page_age_max_s=60)
async def test_page_rendering_is_rate_limited(serving: Serving) -> None:
    for _ in range(20):
        assert (await serving.answer(CLOSING)).endswith(b"made 1\n")
    assert serving.made == ["page"]


@run_by(serve)
async def test_address_in_use_error_names_flag(serving: Serving) -> None:
    other = HttpServer(serving.server.app)
    with pytest.raises(AddressUnavailable) as caught:
        await other.start(TcpNetwork(), "127.0.0.1", serving.port, "--http-listen")
    assert "choose another --http-listen" in str(caught.value)


@pytest.mark.parametrize("method", [b"POST", b"GET"], ids=["a slow body", "an unread stream"])
@run_by(serve, HttpLimits(exchange_timeout_s=0.2))
async def test_slow_client_is_cut_off(serving: Serving, *, method: bytes) -> None:
    ended = asyncio.Event()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        try:
            while scope["method"] == "POST":
                if (await receive())["type"] == "http.disconnect":
                    return
            await send({"type": "http.response.start", "status": 200, "headers": []})
            while True:
                await send(
                    {"type": "http.response.body", "body": bytes(1 << 20), "more_body": True}
                )
        finally:
            ended.set()

    serving.server.app = app
    _, writer = await serving.open()
    writer.write(
        method + b" / HTTP/1.1\r\nHost: n1\r\nContent-Length: %d\r\n\r\n" % (method == b"POST")
    )
    await ended.wait()
    writer.close()


def test_first_connection_needs_no_import(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(name: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files", name)

    async def body(serving: Serving) -> None:
        monkeypatch.setattr("uvicorn.config.import_from_string", refuse)
        assert (await serving.answer(CLOSING)).startswith(b"HTTP/1.1 200")

    serve(body)

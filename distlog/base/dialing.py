"""Opens a TCP connection to whichever address of a host answers first (RFC 8305).

asyncio can do that too, but uvloop cannot.  Both resolve names in a pool of threads, which takes no
work while Python exits, and a client may have to connect then for its last records.
"""

import asyncio
import contextlib
import os
import socket
import threading
from concurrent.futures import Future
from random import Random
from typing import Any

# The next address gets its attempt after this time, or as soon as an attempt fails.
STAGGER_S = 0.25
# The next answer, by process id, host and port.  It serves all attempts that wait, because a name
# server may take longer than any one attempt does.
_LOOKUPS: dict[tuple[int, str, int], Future[list[Any]]] = {}


async def dial(
    protocol: asyncio.BaseProtocol,
    host: str,
    port: int,
    *,
    send_timeout_ms: int,
    random: Random | None = None,
    **tls: Any,
) -> None:
    """Connect a protocol.  Raises OSError.  The caller must limit the time.

    Args:
        send_timeout_ms: The kernel's timeout for unacknowledged data, where it has one.
        random: Shuffles the addresses; None keeps the resolver's order.
        tls: `ssl` and `server_hostname`, as for asyncio.
    """
    connected = await connected_socket(host, port, random)
    with contextlib.suppress(AttributeError, OSError):
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, send_timeout_ms)
    await asyncio.get_running_loop().create_connection(lambda: protocol, sock=connected, **tls)


async def connected_socket(host: str, port: int, random: Random | None = None) -> socket.socket:
    """As `dial`, but return the bare socket."""
    addresses = await _resolve(host, port)
    if random is not None:
        random.shuffle(addresses)
    return await _first_of(addresses)


def is_resolving(host: str, port: int) -> bool:
    """Tell whether an attempt's look-up is still unanswered.  The next attempt would share it."""
    return (os.getpid(), host, port) in _LOOKUPS


async def _resolve(host: str, port: int) -> list[Any]:
    with contextlib.suppress(socket.gaierror):
        return socket.getaddrinfo(
            host.encode(), port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
        )
    key = os.getpid(), host, port
    new = Future[list[Any]]()
    new.set_running_or_notify_cancel()
    found = _LOOKUPS.setdefault(key, new)

    def ask() -> None:
        try:
            addresses = socket.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM)
        except OSError as error:
            if waiting := _LOOKUPS.pop(key, None):
                waiting.set_exception(OSError(f"DNS resolution failed: {error.strerror}"))
        else:
            if waiting := _LOOKUPS.pop(key, None):
                waiting.set_result(addresses)

    try:
        threading.Thread(target=ask, name="distlog resolver", daemon=True).start()
    except RuntimeError:
        # The process is finalizing, or has reached its limit of threads.
        ask()
    return (await asyncio.wrap_future(found)).copy()


async def _first_of(addresses: list[Any]) -> socket.socket:
    running: set[asyncio.Task[socket.socket]] = set()
    failure = OSError("the name has no address")
    try:
        while addresses or running:
            if addresses:
                running.add(asyncio.create_task(_connect(*addresses.pop(0))))
            done, _ = await asyncio.wait(
                running, timeout=STAGGER_S, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                running.remove(task)
                try:
                    return task.result()
                except OSError as error:
                    failure = error
        raise failure
    finally:
        for task in running:
            if not (task.cancel() or task.cancelled() or task.exception()):
                task.result().close()


async def _connect(family: int, kind: int, proto: int, _name: str, address: Any) -> socket.socket:
    attempt = socket.socket(family, kind, proto)
    try:
        attempt.setblocking(False)
        attempt.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(attempt, address)
    except BaseException:
        attempt.close()
        raise
    return attempt

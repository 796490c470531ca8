"""The bridge's main program.  Its standard input is the control socket (launcher.py)."""

import asyncio
import contextlib
import logging
import os
import resource
import socket

import msgspec
import uvloop

from distlog.celery.bridge.brokers import Brokers
from distlog.celery.bridge.session import serve
from distlog.celery.protocol import SIZE, ClientSettings


def main() -> None:
    # The connections of all children add up here.
    _, descriptor_count_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (descriptor_count_max, descriptor_count_max))
    control = socket.socket(fileno=os.dup(0))
    control.setblocking(True)
    (size,) = SIZE.unpack(control.recv(SIZE.size, socket.MSG_WAITALL))
    settings = msgspec.msgpack.decode(control.recv(size, socket.MSG_WAITALL), type=ClientSettings)
    brokers = Brokers(settings)
    logging.getLogger().addHandler(brokers.logs)
    try:
        uvloop.run(_accept(control, brokers))
    finally:
        brokers.logs.print_rest()


async def _accept(control: socket.socket, brokers: Brokers) -> None:
    """Serve connections until no process has the control socket any more."""
    async with asyncio.TaskGroup() as sessions:
        while True:
            data, descriptors, _, _ = await asyncio.to_thread(socket.recv_fds, control, 1, 2)
            if not data:
                brokers.is_ending = True
                break
            sockets = [socket.socket(fileno=each) for each in descriptors]
            sessions.create_task(serve(brokers, sockets))
    await brokers.close()

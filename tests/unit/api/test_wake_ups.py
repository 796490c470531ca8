"""A busy event loop keeps up with gRPC's wake-ups."""

import asyncio
import socket
from collections import deque
from collections.abc import Iterator
from contextlib import closing
from select import select
from threading import Thread
from typing import Any

import grpc.aio
import pytest
import uvloop

from distlog.api.wake_ups import all_wake_ups_read, read_all


class NotingLoop(asyncio.SelectorEventLoop):
    """Records the reader callbacks."""

    def __init__(self) -> None:
        super().__init__()
        self.noted: list[Any] = []

    def add_reader(self, fd: Any, callback: Any, *args: Any) -> None:
        self.noted.append(callback)
        super().add_reader(fd, callback, *args)


class Events:
    """gRPC's queue: a wake-up follows each event, and the woken loop handles all queued events."""

    def __init__(self) -> None:
        self.reader, self._writer = socket.socketpair()
        self.reader.setblocking(False)
        self._waiting: deque[bool] = deque()
        self.handled_count = 0

    def send(self, *, is_loop_closed: bool = False) -> None:
        self._waiting.append(is_loop_closed)
        self._writer.send(b"1")

    def handle(self, name: str) -> None:
        assert (name, self.reader.recv(1)) == ("mine", b"1")
        while self._waiting:
            try:
                is_loop_closed = self._waiting.popleft()
            except IndexError:
                # Another thread took the wake-up.
                return
            self.handled_count += 1
            if is_loop_closed:
                raise RuntimeError("Event loop is closed")

    def close(self) -> None:
        self.reader.close()
        self._writer.close()


@pytest.fixture
def events() -> Iterator[Events]:
    with closing(Events()) as made:
        yield made


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_piled_up_wake_ups_drain_in_few_turns(new_loop: Any, events: Events) -> None:
    turns = []

    async def body() -> None:
        loop = asyncio.get_running_loop()
        done = asyncio.Event()

        def handle(name: str) -> None:
            turns.append(name)
            events.handle(name)
            if not select([events.reader], [], [], 0)[0]:
                done.set()

        for _ in range(200):
            events.send()
        with all_wake_ups_read():
            loop.add_reader(events.reader, handle, "mine")
        await done.wait()
        loop.remove_reader(events.reader)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(body())
    assert events.handled_count == 200
    assert len(turns) < 20


def test_events_of_closed_loops_block_no_others(events: Events) -> None:
    for number in range(100):
        events.send(is_loop_closed=number < 60)
    read_all(events.reader, events.handle, "mine")
    assert events.handled_count == 100


@pytest.mark.slow
def test_two_loops_leave_no_event_waiting(events: Events) -> None:
    count = 5000

    def read() -> None:
        while events.handled_count < count and select([events.reader], [], [], 5)[0]:
            read_all(events.reader, events.handle, "mine")

    threads = [Thread(target=read) for _ in range(2)]
    for thread in threads:
        thread.start()
    for number in range(count):
        events.send(is_loop_closed=number % 7 == 0)
    for thread in threads:
        thread.join()
    assert events.handled_count == count


def test_events_handled_elsewhere_are_skipped() -> None:
    reader, writer = socket.socketpair()
    with reader, writer:
        reader.setblocking(False)
        read_all(reader, pytest.fail, "there is nothing to handle")


def test_grpc_registers_socket_where_it_is_wrapped() -> None:
    async def body() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, NotingLoop)
        loop.noted.clear()
        with all_wake_ups_read():
            channel = grpc.aio.insecure_channel("127.0.0.1:1")
        assert loop.noted == [read_all]
        assert "add_reader" not in vars(loop)
        await channel.close()

    with asyncio.Runner(loop_factory=NotingLoop) as runner:
        runner.run(body())

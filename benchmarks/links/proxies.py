"""Slow links: TCP proxies on loopback that pass all bytes on after half a round trip.

They use threads and select(2), because event loops round their timers to whole milliseconds.
TCP's own handshake and congestion window see no delay.
"""

import select
import socket
import threading
import time
from collections import deque
from contextlib import ExitStack, suppress

from benchmarks.harness.cluster import HOST

READ_SIZE = 256 << 10
# A direction holds at most this many reads.  Then its sender waits.
READ_COUNT_MAX = 1024


class Links(ExitStack):
    """Proxies with a common round trip, which may change at any time."""

    def __init__(self) -> None:
        super().__init__()
        self.round_trip_s = 0.0

    def to(self, target: str) -> str:
        """Return a new address that leads to `target` over such a link."""
        # Not HOST, on which the nodes' ports are chosen but not yet taken.
        host = f"{HOST.rpartition('.')[0]}.1"
        listener = self.enter_context(socket.create_server((host, 0)))
        self.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self._accept, args=(listener, target), daemon=True).start()
        return f"{host}:{listener.getsockname()[1]}"

    def _accept(self, listener: socket.socket, target: str) -> None:
        with suppress(OSError):
            while True:
                near, _ = listener.accept()
                threading.Thread(target=self._connect, args=(near, target), daemon=True).start()

    def _connect(self, near: socket.socket, target: str) -> None:
        host, _, port = target.rpartition(":")
        with near, suppress(OSError), socket.create_connection((host, int(port))) as far:
            back = threading.Thread(target=self._pass_on, args=(far, near), daemon=True)
            back.start()
            self._pass_on(near, far)
            back.join()

    def _pass_on(self, source: socket.socket, sink: socket.socket) -> None:
        """Carry one direction until it ends, and then end the other one."""
        # The time at which each read is due, and its bytes.
        reads: deque[tuple[float, bytes]] = deque()
        is_open = True
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while is_open or reads:
                sources = [source] if is_open and len(reads) < READ_COUNT_MAX else []
                timeout_s = max(0, reads[0][0] - time.monotonic()) if reads else None
                if select.select(sources, [], [], timeout_s)[0]:
                    data = source.recv(READ_SIZE)
                    is_open = bool(data)
                    reads.append((time.monotonic() + self.round_trip_s / 2, data))
                while reads and reads[0][0] <= time.monotonic():
                    sink.sendall(reads.popleft()[1])
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

"""A child process of the node, and the messages on its socket.

A message consists of its size and then its bytes.
The child ends when its socket closes, so it does not outlive the node.
"""

import json
import os
import socket
import struct
import subprocess
import sys

# The child's program.  It imports distlog and its libraries from the same places as the node.
PROGRAM = """
import json, sys
sys.path[:] = json.loads(sys.argv[2])
from {module} import serve
serve(int(sys.argv[1]))
"""
SIZE = struct.Struct("<I")


def can_start_python() -> bool:
    """Tell whether `sys.executable` is an interpreter.

    In a frozen program or under uWSGI, running `sys.executable` would start the application again.
    """
    name = os.path.basename(sys.executable or "").lower()
    return name.startswith(("python", "pypy")) and not getattr(sys, "frozen", False)


class Child:
    """A process that runs `serve(descriptor)` of a module."""

    def __init__(self, module: str, timeout_s: float) -> None:
        """Start the process.  Raises OSError.

        Args:
            timeout_s: The limit of each wait on `connection`.
        """
        self.connection, theirs = socket.socketpair()
        self.connection.settimeout(timeout_s)
        program = PROGRAM.format(module=module)
        paths = json.dumps([each for each in sys.path if isinstance(each, str)])
        with theirs:
            try:
                self.process = subprocess.Popen(
                    [sys.executable, "-P", "-c", program, str(theirs.fileno()), paths],
                    pass_fds=[theirs.fileno()],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},
                    # Ctrl-C goes to the node alone.
                    start_new_session=True,
                )
            except OSError:
                self.connection.close()
                raise

    def close(self) -> None:
        """End the process, and wait for its exit status."""
        self.connection.close()
        self.process.kill()
        self.process.wait()


class OnDemandChild:
    """A child that starts at its first use, and again after each `release`."""

    def __init__(self, module: str, timeout_s: float) -> None:
        self._module = module
        self._timeout_s = timeout_s
        self._child: Child | None = None

    def started(self) -> Child:
        """Return the child, and start it if there is none.  Raises OSError."""
        if self._child is None:
            self._child = Child(self._module, self._timeout_s)
        return self._child

    @property
    def has_died(self) -> bool:
        """Whether the child has ended without a `release`."""
        return self._child is not None and self._child.process.poll() is not None

    def interrupt(self) -> None:
        """Kill the child, so that a thread which waits for it continues."""
        child = self._child
        if child is not None:
            child.process.kill()

    def release(self) -> None:
        """End the child."""
        child = self._child
        self._child = None
        if child is not None:
            child.close()


def send(connection: socket.socket, message: bytes) -> None:
    connection.sendall(SIZE.pack(len(message)) + message)


def receive(connection: socket.socket) -> bytearray | None:
    """Return the next message; None if the other side has ended."""
    head = _read(connection, SIZE.size)
    if head is None:
        return None
    (size,) = SIZE.unpack(head)
    return _read(connection, size)


def _read(connection: socket.socket, size: int) -> bytearray | None:
    data = bytearray(size)
    rest = memoryview(data)
    while rest:
        count = connection.recv_into(rest)
        if not count:
            return None
        rest = rest[count:]
    return data

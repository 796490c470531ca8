"""A cut at a relay affects only the chosen processes."""

import contextlib
import os
import socket
import threading

import pytest

from benchmarks.harness.cluster import HOST
from benchmarks.harness.relays import Relays
from tests.support.process_cluster import free_ports

TIMEOUT_S = 10


@pytest.fixture
def relayed():
    """The relays, the address of one of them, and the listening socket behind it."""
    (port,) = free_ports(HOST, 1)
    with socket.create_server(("127.0.0.1", 0)) as server, Relays() as relays:
        server.settimeout(TIMEOUT_S)
        relays.add(port, f"127.0.0.1:{server.getsockname()[1]}")
        yield relays, (HOST, port), server


def test_slow_search_holds_up_no_open_connection(relayed, monkeypatch):
    relays, address, server = relayed
    has_begun = threading.Event()
    may_end = threading.Event()

    def search_slowly(_pids):
        has_begun.set()
        may_end.wait(2 * TIMEOUT_S)
        return set()

    with (
        relays.cutting([os.getppid()]),
        socket.create_connection(address, TIMEOUT_S) as near,
        server.accept()[0] as far,
    ):
        monkeypatch.setattr("benchmarks.harness.relays._ports_of", search_slowly)
        with socket.create_connection(address, TIMEOUT_S):
            assert has_begun.wait(TIMEOUT_S)
            far.sendall(b"x")
            assert near.recv(1) == b"x"
            may_end.set()


def test_cut_connection_passes_no_bytes(relayed):
    relays, address, server = relayed
    with (
        relays.cutting([os.getpid()]),
        socket.create_connection(address, TIMEOUT_S) as near,
        contextlib.suppress(ConnectionError),
    ):
        near.sendall(b"a")
        assert near.recv(1) == b""
    with socket.create_connection(address, TIMEOUT_S) as near, server.accept()[0] as far:
        near.sendall(b"b")
        assert far.recv(1) == b"b"

"""`distlog doctor` and the console connect to the advertised addresses."""

import socket
import threading

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import TcpNetwork
from distlog.server.common import findings


@pytest.fixture
def address(monkeypatch):
    """A name that leads to a listener."""
    monkeypatch.setattr(findings, "PROBE_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"localhost:{listener.getsockname()[1]}"


def delay_lookups(monkeypatch, wait):
    resolve = socket.getaddrinfo

    def resolve_slowly(*arguments, **options):
        if "flags" not in options:
            wait()
        return resolve(*arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_slowly)


async def problems_of(address):
    member = log_pb2.MemberStatus(node_id="n1", client_address=address)
    status = log_pb2.StatusResponse(node_id="n1", members=[member])
    survey = findings.Survey({"n1": findings.NodeAnswer(status, 0, 0)})
    return await findings.unreachable_addresses(survey, TcpNetwork())


async def test_slow_lookup_makes_no_address_unreachable(address, monkeypatch):
    # The answer comes only after the first probe has given up.
    delay_lookups(monkeypatch, threading.Barrier(2, timeout=10).wait)
    assert await problems_of(address) == {}


async def test_silent_name_servers_are_named(address, monkeypatch):
    monkeypatch.setattr(findings, "SLOW_PROBE_TIMEOUT_S", 0.05)
    may_answer = threading.Event()
    delay_lookups(monkeypatch, may_answer.wait)
    try:
        assert await problems_of(address) == {address: "no name server answers in time"}
    finally:
        may_answer.set()

"""When a node opens its console's port."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from distlog.base.runtime import SystemClock
from distlog.errors import AddressUnavailable, ConfigurationInvalid
from distlog.node.config import load
from distlog.node.console_port import ConsoleInterfaces, ConsolePort

TLS = {"tls_cert": "cert.pem", "tls_key": "key.pem", "tls_ca": "ca.pem"}


def started(settings: dict[str, str], *, is_taken: bool = False) -> str:
    """Start a console on a network without sockets, and return its URL."""

    async def listen(_factory: Any, host: str, port: int) -> Any:
        if is_taken:
            raise OSError(98, "Address already in use")
        return SimpleNamespace(sockets=[SimpleNamespace(getsockname=lambda: (host, port))])

    log = SimpleNamespace(
        on_role_change=lambda _callback: None,
        reads=None,
        shards=SimpleNamespace(number=0, is_data_shard=False, is_controller=True),
    )
    parts: Any = SimpleNamespace(
        replicated_log=log,
        forwarder=SimpleNamespace(handlers={}),
        limits=SimpleNamespace(read_timeout_s=1),
        listen=listen,
    )
    port = ConsolePort(
        load(settings, {}), parts, parts, parts, ConsoleInterfaces(SystemClock(), parts, parts)
    )
    return asyncio.run(port.start(parts))


@pytest.mark.parametrize(
    ("settings", "url"),
    [
        ({}, "http://127.0.0.1:8405"),
        (
            {"listen": "0.0.0.0:1", "advertise": "n1.example:1", "insecure": "true"},
            "http://127.0.0.1:8405",
        ),
        ({"console_listen": "none"}, ""),
        (TLS, ""),
        ({**TLS, "console_listen": "127.0.0.1:8405"}, "https://127.0.0.1:8405"),
        (
            {**TLS, "console_listen": "0.0.0.0:9", "advertise": "n1.example:1"},
            "https://n1.example:9",
        ),
    ],
)
def test_default_is_loopback_without_tls(settings: dict[str, str], url: str) -> None:
    assert started(settings) == url


def test_only_a_named_port_must_be_free(caplog: pytest.LogCaptureFixture) -> None:
    assert started({}, is_taken=True) == ""
    assert "--console-listen" in caplog.text
    with pytest.raises(AddressUnavailable, match="--console-listen"):
        started({"console_listen": "127.0.0.1:8405"}, is_taken=True)


def test_other_machines_need_tls_or_insecure() -> None:
    with pytest.raises(ConfigurationInvalid, match="--console-listen"):
        started({"console_listen": "0.0.0.0:8405"})

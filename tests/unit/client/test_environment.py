"""`from distlog import Client`, and a `Client()` that finds its cluster by itself."""

import subprocess
import sys

import pytest

import distlog
import distlog.client
from distlog import Client
from distlog.base.addresses import DEFAULT_SERVERS
from distlog.errors import ConfigurationInvalid, InvalidRequest
from tests.support.fake_cluster import FakeCluster


def test_client_names_are_exported_at_top_level() -> None:
    assert distlog.__all__ == distlog.client.__all__
    assert all(getattr(distlog, name) is getattr(distlog.client, name) for name in distlog.__all__)
    assert {"Client", "__version__"} <= set(dir(distlog))
    with pytest.raises(AttributeError, match="module 'distlog' has no attribute 'Clinet'"):
        getattr(distlog, "Clinet")  # noqa: B009


def test_client_is_imported_lazily() -> None:
    program = (
        "import sys, distlog; assert not {'grpc', 'asyncio', 'distlog.client'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


async def test_addresses_default_to_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    async with FakeCluster() as cluster:
        monkeypatch.setenv("DISTLOG_SERVER", f" {cluster.addresses[0]} , {cluster.addresses[1]}")
        async with Client() as client:
            await client.produce(b"a")
        assert cluster.log == [b"a"]


def test_addresses_fall_back_to_localhost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("DISTLOG_SERVER", raising=False)
    assert ",".join(Client()._routing.addresses) == DEFAULT_SERVERS


def test_invalid_environment_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTLOG_SERVER", "localhost")
    with pytest.raises(InvalidRequest, match="DISTLOG_SERVER: 'localhost' is not HOST:PORT"):
        Client()
    monkeypatch.setenv("DISTLOG_SERVER", "localhost:1")
    monkeypatch.setenv("DISTLOG_TLS_CERT", "client.pem")
    with pytest.raises(ConfigurationInvalid, match="--tls-ca: is required"):
        Client()

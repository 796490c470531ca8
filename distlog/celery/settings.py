"""Reads the broker's URL, `broker_use_ssl` and `broker_transport_options`."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from kombu import Connection
from kombu.utils.url import parse_url

from distlog.celery.protocol import ClientSettings, Open, TlsFiles
from distlog.errors import InvalidRequest

DEFAULT_HOST = "127.0.0.1"
DEFAULT_PORT = 8400
DEFAULT_PREFIX = "celery"
# A prefix has no dot, so that the topics of two prefixes never have the same name.
PREFIX = re.compile(r"[A-Za-z0-9_-]{1,64}")
RETENTION_CONFIGS = frozenset(["cleanup.policy", "retention.bytes", "retention.ms"])


class Options(msgspec.Struct):
    """The transport options.  Others are ignored, because kombu keeps its own among them."""

    attempts: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 10
    lock_s: Annotated[float, msgspec.Meta(ge=1, le=43_200)] = 30.0
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 15.0
    partition_count: Annotated[int, msgspec.Meta(ge=1)] | None = None
    topic_configs: dict[str, str] = {}
    # A text or a path.
    token_file: Any = None
    insecure_passwords: bool = False


def settings_of(connection: Connection) -> tuple[ClientSettings, Open]:
    """Return the settings of the bridge, and those of this connection.  Raises InvalidRequest."""
    try:
        options = msgspec.convert(dict(connection.transport_options), Options)
    except msgspec.ValidationError as error:
        raise InvalidRequest("broker_transport_options", str(error)) from None
    if refused := sorted(RETENTION_CONFIGS & options.topic_configs.keys()):
        problem = f"a queue must keep its waiting tasks: remove {', '.join(refused)}"
        raise InvalidRequest("topic_configs", problem)
    urls = [parse_url(each if "://" in each else f"distlog://{each}") for each in connection.alt]

    def part(name: str) -> Any:
        # kombu moves on to the next URL after an error, but all URLs name the same cluster.
        given = (url[name] for url in urls if url.get(name))
        return next(given, getattr(connection, name))

    places = [(url["hostname"], url["port"]) for url in urls]
    places = places or [(connection.hostname, connection.port)]
    client = ClientSettings(
        addresses=tuple(_address(host, port) for host, port in places),
        timeout_s=options.timeout_s,
        tls=_tls_files(part("ssl")),
        user=part("userid") or "",
        password=part("password") or "",
        token_file=_path(options.token_file) or None,
        insecure_passwords=options.insecure_passwords,
    )
    prefix = part("virtual_host").strip("/") or DEFAULT_PREFIX
    if not PREFIX.fullmatch(prefix):
        raise InvalidRequest("broker_url", "its path must be 1 to 64 of A-Z, a-z, 0-9, _ and -")
    configs = tuple(options.topic_configs.items())
    return client, Open(prefix, options.attempts, options.lock_s, options.partition_count, configs)


def _address(host: str | None, port: int | None) -> str:
    host = host or DEFAULT_HOST
    if ":" in host:
        host = f"[{host}]"
    return f"{host}:{port or DEFAULT_PORT}"


def _tls_files(given: object) -> TlsFiles | None:
    """Read TLS settings by the names of Celery's RabbitMQ transport, or of its Redis transport."""
    if not given:
        return None
    items = given.items() if isinstance(given, Mapping) else ()
    files = {name.removeprefix("ssl_"): value for name, value in items}
    if not files.get("ca_certs"):
        problem = "needs `ca_certs`, the file with the authorities that sign the nodes"
        raise InvalidRequest("broker_use_ssl", problem)
    return TlsFiles(*(_path(files.get(name)) for name in ("ca_certs", "certfile", "keyfile")))


def _path(path: str | os.PathLike[str] | None) -> str:
    return os.path.abspath(path) if path else ""

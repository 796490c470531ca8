"""Reads the broker's URL, `broker_use_ssl` and `broker_transport_options`."""

import contextlib
import operator
import os
import re
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from celery.app.defaults import DEFAULTS
from kombu import Connection
from kombu.utils.url import parse_url

from distlog.base.https import system_authorities
from distlog.celery.protocol import (
    PRIORITY_MAX,
    PRIORITY_STEPS,
    BrokerSettings,
    ClientSettings,
    Open,
    TlsFiles,
)
from distlog.errors import InvalidRequest

DEFAULT_HOST = "127.0.0.1"
DEFAULT_PORT = 8400
DEFAULT_PREFIX = "celery"
# A prefix has no dot, so that the topics of two prefixes never have the same name.
PREFIX = re.compile(r"[A-Za-z0-9_-]{1,64}")
RETENTION_CONFIGS = frozenset(["cleanup.policy", "retention.bytes", "retention.ms"])
# The default of `broker_connection_timeout`.  It must not shorten `timeout_s`.
DEFAULT_CONNECT_TIMEOUT_S = 4
DEFAULT_RETRY_POLICY = dict(DEFAULTS["task_publish_retry_policy"])
WAIT_OPTIONS = frozenset(["timeout_s", "connect_retries_timeout"])
# Each step may need four topics, and a worker reads at most 100 topics of a queue.
STEP_COUNT_MAX = 20
TLS_FILES = ("ca_certs", "certfile", "keyfile")


class Options(msgspec.Struct):
    """The transport options.  Others are no error, because kombu keeps its own among them."""

    attempts: Annotated[int, msgspec.Meta(ge=1, le=1000)] | None = None
    lock_s: Annotated[float, msgspec.Meta(ge=1, le=43_200)] | None = None
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 15.0
    partition_count: Annotated[int, msgspec.Meta(ge=1)] | None = None
    topic_configs: dict[str, str] = {}
    # A text or a path.
    token_file: Any = None
    insecure_passwords: bool = False
    reverse_priorities: bool = False
    extra_topics: bool | None = None
    # For scheduler.py.
    schedule_name: str | None = None
    # The rest is from Celery's Redis and RabbitMQ transports.  An app may have any value there.
    priority_steps: Any = PRIORITY_STEPS
    socket_connect_timeout: Any = None
    socket_timeout: Any = None
    read_timeout: Any = None
    write_timeout: Any = None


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

    endpoints = [(url["hostname"], url["port"]) for url in urls]
    endpoints = endpoints or [(connection.hostname, connection.port)]
    client = ClientSettings(
        addresses=tuple(_address(host, port) for host, port in endpoints),
        timeout_s=options.timeout_s,
        tls=_tls_files(part("ssl")),
        user=part("userid") or "",
        password=_password(part("password")),
        token_file=_path(options.token_file) or None,
        insecure_passwords=options.insecure_passwords,
    )
    prefix = part("virtual_host").strip("/") or DEFAULT_PREFIX
    if not PREFIX.fullmatch(prefix):
        raise InvalidRequest("broker_url", "its path must be 1 to 64 of A-Z, a-z, 0-9, _ and -")
    broker = BrokerSettings(
        prefix=prefix,
        attempts=options.attempts,
        lock_s=options.lock_s,
        partition_count=options.partition_count,
        topic_configs=tuple(options.topic_configs.items()),
        priority_steps=steps_in(options.priority_steps) or PRIORITY_STEPS,
        reverse_priorities=options.reverse_priorities,
        extra_topics=options.extra_topics is not False,
    )
    connect_timeouts = [options.socket_connect_timeout]
    if connection.connect_timeout != DEFAULT_CONNECT_TIMEOUT_S:
        connect_timeouts.append(connection.connect_timeout)
    request_s = shortest_s(options.socket_timeout, options.read_timeout, options.write_timeout)
    return client, Open(broker, shortest_s(*connect_timeouts), request_s)


def has_default_waits(connection: Connection) -> bool:
    """Tell whether the app has left it to distlog how long a connection waits for the cluster."""
    options = connection.transport_options
    # kombu copies the retry policy of each send into the options.
    policy = {name: options.get(name, default) for name, default in DEFAULT_RETRY_POLICY.items()}
    return (
        policy == DEFAULT_RETRY_POLICY
        and WAIT_OPTIONS.isdisjoint(options)
        and connection.connect_timeout == DEFAULT_CONNECT_TIMEOUT_S
    )


def shortest_s(*timeouts: Any) -> float | None:
    """Return the shortest of an app's timeouts; None if none is a positive number."""
    found = []
    for each in filter(None, timeouts):
        with contextlib.suppress(TypeError, ValueError):
            found.append(float(each))
    return min((each for each in found if each > 0), default=None)


def steps_in(given: Any) -> tuple[int, ...]:
    """Return the option `priority_steps` in ascending order from 0; nothing if it is invalid."""
    try:
        steps = sorted({0, *map(operator.index, given)})
    except TypeError:
        return ()
    is_valid = steps[0] == 0 and steps[-1] <= PRIORITY_MAX and len(steps) <= STEP_COUNT_MAX
    return tuple(steps) if is_valid else ()


def _password(given: object) -> str:
    """Return the password of now.  Since kombu 5.7, an app may give a function."""
    password = (given() if callable(given) else given) or ""
    if not isinstance(password, str):
        raise InvalidRequest("broker_password", "must be a text, or a function that returns one")
    return password


def _address(host: str | None, port: int | None) -> str:
    host = host or DEFAULT_HOST
    if ":" in host:
        host = f"[{host}]"
    return f"{host}:{port or DEFAULT_PORT}"


def _tls_files(given: object) -> TlsFiles | None:
    """Read TLS settings by the names of Celery's RabbitMQ transport, or of its Redis transport."""
    if not given:
        return None
    files = tls_options(given)
    files["ca_certs"] = files.get("ca_certs") or _authorities_file()
    return TlsFiles(*(_path(files.get(name)) for name in TLS_FILES))


def tls_options(given: object) -> dict[str, Any]:
    """Return the items of `broker_use_ssl`, by the names of the RabbitMQ transport."""
    items = given.items() if isinstance(given, Mapping) else ()
    return {name.removeprefix("ssl_"): value for name, value in items}


def _authorities_file() -> str:
    """Return the file with the authorities that this machine trusts."""
    paths = system_authorities()
    # Debian's OpenSSL may name only the directory, which also has all authorities in one file.
    for path in paths.cafile, os.path.join(paths.capath or os.devnull, "ca-certificates.crt"):
        if path and os.path.isfile(path):
            return path
    problem = "this machine has no CA bundle: install one, or set `ca_certs`"
    raise InvalidRequest("broker_use_ssl", problem)


def _path(path: str | os.PathLike[str] | None) -> str:
    return os.path.abspath(path) if path else ""

"""Creates the clients of the source, and explains their errors without showing a secret.

librdkafka retries a failed connection for ever, and its calls only time out.  The cause is in its
log, which a client delivers when it is polled.  So poll each client every few seconds.
"""

import contextlib
import logging
import os
import re
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException
from confluent_kafka.admin import AdminClient

from distlog.base.addresses import PORT_MAX
from distlog.base.display import names_text, os_problem, printable
from distlog.errors import ConfigurationInvalid, DistlogError
from distlog.mirror.properties import (
    CONFIG_FLAG,
    CONNECTION_KEY,
    PEM_BEGIN,
    USUAL_KEYS,
    inline_pem_problem,
)
from distlog.mirror.token_command import TokenCommand
from distlog.mirror.values import ON_CONNECTION
from distlog.node.config import nearest

# `admin` waits this long for a connection and its login, unless the file says otherwise.
SETUP_TIMEOUT_KEY = "socket.connection.setup.timeout.ms"
SETUP_TIMEOUT_MS = 4000
ANSWER_TIMEOUT_S = 2.0
TLS_PROBE_TIMEOUT_S = 4.0
TLS_PROBE_STEP_S = 1.0
RETRY_PAUSE_S = 0.05
# librdkafka repeats a lasting failure in its log every 30 s.
FAILURE_AGE_MAX_S = 60.0
FAILURE_COUNT_MAX = 32
READ_ONLY = {"allow.auto.create.topics": False, "enable.metrics.push": False}
CONSUMER_DEFAULTS = {
    # The library requires a group.  A consumer that only assigns partitions never joins it.
    "group.id": "distlog-mirror",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "isolation.level": "read_committed",
}
ADDRESS = re.compile(r"(?:\w+://)?((?:[\w.-]+|\[[\w:.%]+\])(?::(\d{1,5}))?)/?", re.ASCII)
PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER", "GSSAPI")
SECRET_KEY = re.compile(r"password|passphrase|secret|\.pem$|\.config$")
# A JWT, or the login in a URL.
SECRET_TEXT = r"eyJ[\w.=-]+|(?<=://)[^/\s]+(?=@)"
# The errors that do not say why the source gave no answer.
VAGUE_CODES = (
    KafkaError._TIMED_OUT,
    KafkaError._TIMED_OUT_QUEUE,
    KafkaError._TRANSPORT,
    KafkaError._ALL_BROKERS_DOWN,
    KafkaError._WAIT_COORD,
)

# A broker with an id is ready for requests.  Bootstrap and coordinator connections fetch nothing.
CONNECTED = re.compile(r":\d+/\d+: Broker changed state \w+ -> UP$")
# The log names a broker as HOST:PORT/ID, and an address of the command line as HOST:PORT/bootstrap.
ADVERTISED = re.compile(r"(?:\w+://)?(\S+)/\d+: ")
NO_ANSWER = f"no answer in time: check the host, port and firewall, or raise {SETUP_TIMEOUT_KEY}"
NOT_KAFKA = "the port does not speak Kafka's protocol: give a Kafka port, usually 9092"
LOGIN_REFUSED = "authentication failed"
TLS_MISSING = f"the port requires TLS: set security.protocol to SSL or SASL_SSL in {CONFIG_FLAG}"
# Patterns in librdkafka's log, and what they mean before the first answer.  A host may fail
# differently at each of its addresses, so the later stages of a connection come first.
DIAGNOSES = {
    r"SASL authentication error: (.*) \(after": (
        rf"{LOGIN_REFUSED} (\1): check the user, password and sasl.mechanism, or the token"
    ),
    r"supported mechanisms: (\w\S*)": r"the port offers only \1: set sasl.mechanism to one of them",
    r"mechanism handshake failed": (
        "the port does not accept SASL authentication: give another port, or set security.protocol "
        "without SASL"
    ),
    r"Disconnected.* state UP": (
        "the port requires authentication: set security.protocol to SASL_SSL or SASL_PLAINTEXT, "
        f"and sasl.mechanism, sasl.username and sasl.password in {CONFIG_FLAG}"
    ),
    r"certificate verify failed": (
        "its certificate is untrusted, expired or for another host: set ssl.ca.location to its "
        "CA's file, and use a host name that the certificate lists"
    ),
    r"alert (.*certificate|unknown ca)": (
        "the port requires a client certificate that it trusts: check ssl.certificate.location "
        "and ssl.key.location"
    ),
    r"ssl://.*(Disconnected|Receive failed).* state APIVERSION_QUERY": (
        "the port closed the connection after the TLS handshake: give a Kafka port, and a client "
        "certificate that it trusts in ssl.certificate.location and ssl.key.location"
    ),
    r"(Disconnected|wrong version|length too long).* state SSL_HANDSHAKE": (
        "the port does not speak TLS: give a Kafka port with TLS, or change security.protocol"
    ),
    r"(Disconnected|Receive failed).* state APIVERSION_QUERY": NOT_KAFKA,
    r"Required feature not supported": "the port is not a broker's: it may be a controller's",
    r"Connection setup timed out": NO_ANSWER,
    r"Connect to \S+ failed: (.*) \(after": r"\1: check the host and port, and that Kafka runs",
    r"Failed to resolve '(.*):\d+'": r"the host \1 cannot be resolved: check its name",
}


@dataclass(eq=False)
class SourceUnusable(DistlogError):
    """The source cannot be reached, or refuses the login."""

    reason = "SOURCE_UNUSABLE"
    text = "cannot connect to the source {address}: {problem}"
    address: str
    problem: str


class SourceLogin:
    """The address and the login of the source.  Its methods block, and any thread may call them."""

    def __init__(
        self, address: str, properties: Mapping[str, str], token_command: str | None
    ) -> None:
        """Check the arguments without connecting.  Raises ConfigurationInvalid."""
        self._address = _bootstrap_servers(address)
        self._tokens = None if token_command is None else TokenCommand(token_command)
        self._properties = _login_properties(properties, has_tokens=self._tokens is not None)
        self._failures = FailureLog()

    def admin(self) -> AdminClient:
        """Return an admin client, once a broker has answered at its advertised address.

        Raises SourceUnusable or ConfigurationInvalid.
        """
        started_s = time.monotonic()
        setup_timeout_ms = self._properties.get(SETUP_TIMEOUT_KEY, SETUP_TIMEOUT_MS)
        admin = self._create(AdminClient, {SETUP_TIMEOUT_KEY: setup_timeout_ms})
        deadline_s = time.monotonic() + int(setup_timeout_ms) / 1000 + ANSWER_TIMEOUT_S
        while (left_s := deadline_s - time.monotonic()) > 0:
            with contextlib.suppress(KafkaException):
                # The first answer may come over the bootstrap connection, which has no broker id.
                if admin.list_topics(timeout=left_s).orig_broker_id >= 0:
                    return admin
            admin.poll(RETRY_PAUSE_S)
        # The error's traceback would keep the client, which would go on dialling.
        del admin
        failures = self._failures.since(started_s)
        problem = _diagnose(failures)
        advertised = sorted({match[1] for match in map(ADVERTISED.match, failures) if match})
        if advertised:
            problem = (
                "it answers, but not at the addresses that it advertises, "
                f"{names_text(advertised)} (see its advertised.listeners): {problem}"
            )
        elif problem == NOT_KAFKA and self._speaks_tls():
            problem = TLS_MISSING
        if problem.startswith(LOGIN_REFUSED):
            problem += _escape_hint(self._properties, "sasl.username", "sasl.password")
        raise SourceUnusable(self._address, self._redact(problem))

    def consumer(self, settings: Mapping[str, object]) -> Consumer:
        """Return a consumer that commits nothing.  `settings` win over the file's properties.

        Raises ConfigurationInvalid.
        """
        return self._create(Consumer, {**CONSUMER_DEFAULTS, **settings})

    def explain(self, error: KafkaException | KafkaError) -> str:
        """Return one line about a client's error.  Adds the probable cause of a timeout."""
        cause = error.args[0] if isinstance(error, KafkaException) else error
        if not isinstance(cause, KafkaError):
            return self._redact(str(cause))
        parts = [cause.str()]
        if cause.code() in VAGUE_CODES:
            parts += self._failures.since(time.monotonic() - FAILURE_AGE_MAX_S)[:1]
        if self._tokens and self._tokens.problem:
            parts.append(f"the token command {self._tokens.problem}")
        return self._redact("; ".join(parts))

    def _create[KafkaClient: (AdminClient, Consumer)](
        self, kind: Callable[[dict[str, Any]], KafkaClient], settings: Mapping[str, object]
    ) -> KafkaClient:
        config: dict[str, Any] = {**self._properties, **settings, **READ_ONLY}
        config["bootstrap.servers"] = self._address
        config["logger"] = self._failures
        if on_connection := config.pop(ON_CONNECTION, None):
            config["debug"] = "broker"
            config["logger"] = ConnectionLog(self._failures, on_connection)
        config["log.thread.name"] = False
        if self._tokens:
            # Get the first token here, because the library hides the errors of its callback.
            self._tokens.current()
            config["oauth_cb"] = self._tokens.current
        try:
            client = kind(config)
        except KafkaException as error:
            problem = _property_problem(error.args[0].str(), self._properties)
            raise ConfigurationInvalid(CONFIG_FLAG, self._redact(problem)) from None
        # Older versions of the library ask for a token only when they are polled.
        client.poll(0)
        return client

    def _speaks_tls(self) -> bool:
        """Tell whether the source answers a TLS handshake.  Sends no login."""
        failures = FailureLog()
        config: dict[str, Any] = {"bootstrap.servers": self._address, "logger": failures}
        probe = AdminClient({**config, **READ_ONLY, "security.protocol": "SSL"})
        started_s = time.monotonic()
        while not failures.since(started_s) and time.monotonic() < started_s + TLS_PROBE_TIMEOUT_S:
            with contextlib.suppress(KafkaException):
                probe.list_topics(timeout=TLS_PROBE_STEP_S)
                return True
            probe.poll(RETRY_PAUSE_S)
        signs = r"certificate|alert|state (APIVERSION_QUERY|UP)"
        return any(re.search(signs, failure) for failure in failures.since(started_s))

    def _redact(self, text: str) -> str:
        """Return a text as one line without secrets.  A broker may quote what it has refused."""
        secrets = [value for key, value in self._properties.items() if SECRET_KEY.search(key)]
        if self._tokens:
            secrets.append(self._tokens.token)
        secrets.sort(key=len, reverse=True)
        # Match only whole words, so that a password such as "password" spares "sasl.password".
        patterns = [rf"(?<![\w.]){re.escape(secret)}(?!\w)" for secret in secrets if secret]
        text = re.sub("|".join([*patterns, SECRET_TEXT]), "***", text)
        return printable(" ".join(text.split()))


class FailureLog:
    """Takes the place of librdkafka's logger: keeps the latest failures, and prints nothing."""

    def __init__(self) -> None:
        # The time and text of each failure, the newest first.
        self._lines: deque[tuple[float, str]] = deque(maxlen=FAILURE_COUNT_MAX)

    def log(self, level: int, _format: str, facility: str, _client: str, text: str) -> None:
        if facility in ("FAIL", "METADATA") or level >= logging.ERROR:
            self._lines.appendleft((time.monotonic(), text))

    def since(self, since_s: float) -> list[str]:
        """Return the failures since a time of the monotonic clock, the newest first."""
        return [text for at_s, text in self._lines.copy() if at_s >= since_s]


class ConnectionLog:
    """Finds new connections in librdkafka's debug log.  No other interface tells them in time.

    Statistics arrive after the records, `error_cb` omits disconnections, and Python cannot set
    interceptors.
    """

    def __init__(self, failures: FailureLog, on_connection: Callable[[], None]) -> None:
        self._failures = failures
        self._on_connection = on_connection

    def log(self, level: int, template: str, facility: str, client: str, text: str) -> None:
        if level > logging.DEBUG:
            self._failures.log(level, template, facility, client, text)
        elif facility == "STATE" and CONNECTED.search(text):
            self._on_connection()


def _bootstrap_servers(text: str) -> str:
    """Return the addresses in a text, without schemes such as SASL_SSL://."""
    addresses = []
    for entry in re.split(r"[,\s]+", text.strip(", \t\r\n")):
        match = ADDRESS.fullmatch(entry)
        if not match or (match[2] and not 0 < int(match[2]) <= PORT_MAX):
            # Do not quote the text: it may be a URL with a password.
            problem = (
                f"must be HOST:PORT, or several with commas; credentials belong in {CONFIG_FLAG}"
            )
            raise ConfigurationInvalid("SOURCE", problem)
        addresses.append(match[1])
    return ",".join(addresses)


def _login_properties(given: Mapping[str, str], *, has_tokens: bool) -> dict[str, str]:
    """Return the connection properties with their defaults.  Refuses an incomplete login."""
    properties = {key: value for key, value in given.items() if CONNECTION_KEY.fullmatch(key)}
    properties.setdefault("client.id", "distlog-mirror")
    if has_tokens:
        properties.setdefault("sasl.mechanism", "OAUTHBEARER")
    has_login = has_tokens or "sasl.username" in properties
    # A secret travels without TLS only if the file says so.
    properties.setdefault("security.protocol", "SASL_SSL" if has_login else "PLAINTEXT")
    protocol = properties["security.protocol"].upper()
    has_sasl = protocol.startswith("SASL")
    mechanism = properties.get("sasl.mechanism")
    has_issuer = properties.get("sasl.oauthbearer.method", "").lower() == "oidc"
    if protocol not in PROTOCOLS:
        problem = f"set security.protocol to one of {', '.join(PROTOCOLS)}"
    elif has_login and not has_sasl:
        problem = "for a password or a token, set security.protocol to SASL_SSL or SASL_PLAINTEXT"
    elif has_tokens and mechanism != "OAUTHBEARER":
        problem = "with --source-token-command, set sasl.mechanism to OAUTHBEARER"
    elif has_sasl and mechanism not in MECHANISMS:
        problem = f"set sasl.mechanism to one of {', '.join(MECHANISMS)}"
    elif has_sasl and mechanism == "OAUTHBEARER" and not has_tokens and not has_issuer:
        problem = "OAUTHBEARER needs --source-token-command"
    elif not re.fullmatch(r"[0-9]{1,9}", properties.get(SETUP_TIMEOUT_KEY, "0")):
        problem = f"set {SETUP_TIMEOUT_KEY} to a number of milliseconds"
    else:
        return properties
    raise ConfigurationInvalid(CONFIG_FLAG, problem)


def _diagnose(failures: list[str]) -> str:
    """Return why the source has not answered, and the remedy."""
    for pattern, diagnosis in DIAGNOSES.items():
        for failure in failures:
            if match := re.search(pattern, failure):
                return match.expand(diagnosis)
    return failures[0] if failures else NO_ANSWER


def _property_problem(text: str, properties: Mapping[str, str]) -> str:
    """Reword librdkafka's refusal of a property, which may quote the value."""
    for key, value in properties.items():
        if PEM_BEGIN in value:
            return f"{key} {inline_pem_problem(key)}"
    match = re.search(r'property:? "([\w.-]+)"', text)
    if match and text.startswith("No such"):
        return f"librdkafka has no property {match[1]}{nearest(match[1], USUAL_KEYS)}"
    if match:
        return f"{match[1]} has an invalid value"
    if "PKCS#12" in text or "ssl.keystore" in text:
        return _keystore_problem(text, properties)
    if match := re.search(r"(ssl\.\w+\.location) failed", text):
        key = match[1]
        problem = f"{key} must name a readable PEM file"
        if cause := _file_problem(properties, key):
            return f"{problem}: {cause}"
        if key == "ssl.key.location":
            problem += " with the certificate's key; check ssl.key.password"
            problem += _escape_hint(properties, "ssl.key.password")
        return problem
    return re.sub(r"^Failed to create [\w ]+: ", "", text)


def _keystore_problem(text: str, properties: Mapping[str, str]) -> str:
    key = "ssl.keystore.location"
    password = "ssl.keystore.password"
    if cause := _file_problem(properties, key):
        return f"{key} must name a PKCS#12 file: {cause}"
    if "is mandatory" in text:
        return f"the PKCS#12 file in {key} needs {password}"
    if "mac verify failure" in text:
        return f"{password} does not open the PKCS#12 file{_escape_hint(properties, password)}"
    if "unsupported" in text:
        return (
            f"the PKCS#12 file in {key} has an old cipher, such as RC2: run `openssl pkcs12 "
            "-legacy -in FILE -nodes -out login.pem`, and specify login.pem instead"
        )
    return (
        f"{key} must name a PKCS#12 file: convert a JKS file with `keytool -importkeystore "
        "-deststoretype PKCS12`"
    )


def _file_problem(properties: Mapping[str, str], key: str) -> str:
    """Return why the file of a property cannot be opened, or "".  The path may be a secret."""
    if key not in properties:
        return ""
    try:
        # Opening a named pipe must not wait for its writer.
        os.close(os.open(properties[key], os.O_RDONLY | os.O_NONBLOCK))
    except (OSError, ValueError) as error:
        return f"{os_problem(error)}{_escape_hint(properties, key)}"
    return ""


def _escape_hint(properties: Mapping[str, str], *keys: str) -> str:
    """Return the end of an error if one of these values may have an escape of Java, or ""."""
    for key in keys:
        if "\\" in properties.get(key, ""):
            return f"; {key} has a backslash: write the value itself, without Java's escapes"
    return ""

"""Creates the clients of the source, and explains their errors without showing a secret."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from confluent_kafka import Consumer, KafkaError, KafkaException
from confluent_kafka.admin import AdminClient

from distlog.errors import ConfigurationInvalid, DistlogError
from distlog.mirror.properties import CONNECTION_KEY, FLAG
from distlog.mirror.token_command import TokenCommand

KafkaClient = TypeVar("KafkaClient", AdminClient, Consumer)

CONNECT_TIMEOUT_S = 6.0
READ_ONLY = {"allow.auto.create.topics": False, "enable.metrics.push": False}
CONSUMER_DEFAULTS = {
    "group.id": "distlog-mirror",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "isolation.level": "read_committed",
}


@dataclass(eq=False)
class SourceUnusable(DistlogError):
    """The source cannot be reached, or refuses the login."""

    reason = "SOURCE_UNUSABLE"
    text = "cannot connect to the source {address}: {problem}"
    address: str
    problem: str


class SourceLogin:
    """The address and the login of the source.  All methods block."""

    def __init__(
        self, address: str, properties: Mapping[str, str], token_command: str | None
    ) -> None:
        self._address = address
        self._properties = {k: v for k, v in properties.items() if CONNECTION_KEY.fullmatch(k)}
        self._tokens = None if token_command is None else TokenCommand(token_command)
        self._failure = ""

    def admin(self) -> AdminClient:
        """Return an admin client, once the source has answered."""
        admin = self._create(AdminClient, {})
        try:
            admin.list_topics(timeout=CONNECT_TIMEOUT_S)
        except KafkaException as error:
            admin.poll(0)
            raise SourceUnusable(self._address, self.explain(error)) from None
        return admin

    def consumer(self, settings: Mapping[str, object]) -> Consumer:
        """Return a consumer.  `settings` win over the file's properties."""
        return self._create(Consumer, {**CONSUMER_DEFAULTS, **settings})

    def explain(self, error: KafkaException | KafkaError) -> str:
        """Return one line about an error."""
        cause = error.args[0] if isinstance(error, KafkaException) else error
        return f"{cause.str()} {self._failure}".strip()

    def log(self, _level: int, _format: str, facility: str, _client: str, text: str) -> None:
        """Receive a line of librdkafka's log."""
        if facility == "FAIL":
            self._failure = text

    def _create(
        self, kind: Callable[[dict[str, Any]], KafkaClient], settings: Mapping[str, object]
    ) -> KafkaClient:
        config = {**self._properties, **settings, **READ_ONLY}
        config |= {"bootstrap.servers": self._address, "logger": self}
        if self._tokens:
            self._tokens.current()
            config["oauth_cb"] = self._tokens.current
        try:
            return kind(config)
        except KafkaException:
            raise ConfigurationInvalid(FLAG, "has an invalid property") from None

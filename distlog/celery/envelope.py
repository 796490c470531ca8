"""A message as the value of a record: JSON, so that operators can read tasks and dead letters."""

import base64
from typing import Any

import msgspec
from amqp import Message
from kombu.utils import json

# Beyond this size, a short record is worth more than a readable body.
READABLE_SIZE_MAX = 1 << 19


class Envelope(msgspec.Struct):
    body: str
    # Only for a body that is not UTF-8, or that is large and needs many escapes.
    is_base64: bool = False
    content_type: str | None = None
    content_encoding: str | None = None
    headers: dict[str, Any] = {}
    properties: dict[str, Any] = {}
    exchange: str = ""
    routing_key: str = ""

    @classmethod
    def of(cls, body: str | bytes) -> Envelope:
        if isinstance(body, str):
            return cls(body)
        try:
            return cls(body.decode())
        except UnicodeDecodeError:
            return cls(base64.b64encode(body).decode(), is_base64=True)

    def raw_body(self) -> bytes:
        """Return the body as its serializer wrote it.  Raises ValueError."""
        return base64.b64decode(self.body) if self.is_base64 else self.body.encode()

    def encode(self) -> bytes:
        value = self._json()
        if len(value) > READABLE_SIZE_MAX and not self.is_base64:
            body = base64.b64encode(self.raw_body()).decode()
            packed = msgspec.structs.replace(self, body=body, is_base64=True)
            return min(value, packed._json(), key=len)
        return value

    def _json(self) -> bytes:
        # kombu's JSON keeps the dates, decimals and UUIDs that headers may have.
        fields = msgspec.structs.asdict(self)
        try:
            text: str = json.dumps(fields)
        except TypeError:
            # Each unknown option of a call becomes a property.  RabbitMQ's client ignores those.
            known = {name for name, *_ in Message.PROPERTIES} & self.properties.keys()
            fields["properties"] = {name: self.properties[name] for name in known}
            text = json.dumps(fields)
        return text.encode()


def decode_envelope(value: bytes) -> Envelope:
    """Parse the value of a record.  Raises ValueError."""
    try:
        return msgspec.convert(json.loads(value), Envelope)
    except Exception as error:
        # Programs register their own types with kombu, whose decoders may raise anything.
        raise ValueError(f"{type(error).__name__}: {error}") from error

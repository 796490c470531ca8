"""Converts records to JSON: one object per line, always with the same fields (docs/use/topics.md)."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from distlog.client import Batch, Record


def json_lines(topic: str) -> Callable[[Batch], list[bytes]]:
    """Return a function that converts the records of a batch.  topic: "" is the default one."""
    # Imported here, so that a mistake in the flags is reported without loading gRPC.
    from distlog.client.values import DEFAULT_TOPIC

    def lines_of(batch: Batch) -> list[bytes]:
        return [json_line(topic or DEFAULT_TOPIC, record) for record in batch.records()]

    return lines_of


def json_line(topic: str, record: Record) -> bytes:
    fields: dict[str, Any] = {
        "topic": topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp_ms": record.timestamp_ms,
        **text_fields("key", record.key),
        "headers": [
            {"name": name, **text_fields("value", _given(content))}
            for name, content in record.headers
        ],
        **text_fields("value", _given(record.value)),
    }
    return json.dumps(fields, ensure_ascii=False).encode()


def _given(content: bytes) -> bytes | None:
    """Return the value of a record, with None for Kafka's null, for which the client has a type of its own."""
    return content if type(content) is bytes else None


def text_fields(name: str, content: bytes | None) -> dict[str, str | None]:
    """Return bytes under `name` if they are UTF-8, otherwise in base64 under `name_base64`.  The null of a Kafka client stays null."""
    if content is None:
        return {name: None}
    try:
        return {name: content.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(content).decode("ascii")}

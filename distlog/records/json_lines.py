"""The fields of a record in a line of JSON.

`distlog produce --format json` reads such lines (docs/reference/files.md).
"""

import base64
from collections.abc import Iterable
from typing import Any


def record_fields(
    topic: str,
    partition: int,
    offset: int,
    timestamp_ms: int,
    key: dict[str, Any],
    headers: Iterable[tuple[str, bytes | None]],
    value: dict[str, Any],
) -> dict[str, Any]:
    """Return the JSON object of a record.

    Args:
        key, value: The JSON fields that show the key and the value, for example from `text_fields`.
    """
    return {
        "topic": topic,
        "partition": partition,
        "offset": offset,
        "timestamp_ms": timestamp_ms,
        **key,
        "headers": [{"name": name, **text_fields("value", content)} for name, content in headers],
        **value,
    }


def text_fields(name: str, content: bytes | None) -> dict[str, str | None]:
    """Return bytes under `name` if they are UTF-8, otherwise in base64 under `name_base64`.

    A null value from a Kafka client stays null.
    """
    if content is None:
        return {name: None}
    try:
        return {name: content.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(content).decode("ascii")}

"""The id that a client gives itself, in the metadata of each call or in an HTTP header.

Quotas can name this id, like Kafka's `client.id`.
"""

from collections.abc import Iterable

CLIENT_ID = "client-id"
# In the metadata of a ProduceBatch call: the client understands responses with `is_throttled`.
THROTTLE_NOTES = ("throttle-notes", "1")


def told_client_id(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """Return the client id of a call; "" if it has none."""
    for name, value in metadata:
        if name == CLIENT_ID and isinstance(value, str):
            return value
    return ""

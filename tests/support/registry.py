"""Small Avro schemas, and the commands that register them."""

import json
from typing import Any

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.schemas.registry import Offer
from distlog.schemas.source import fingerprint_of
from distlog.state.schemas import Reference, StoredSchema


def record(name: str = "Order", **types: str) -> str:
    """Return an Avro record.  A type that ends with `?` is optional."""
    fields = [
        {"name": field, "type": ["null", kind[:-1]], "default": None}
        if kind.endswith("?")
        else {"name": field, "type": kind}
        for field, kind in types.items()
    ]
    return json.dumps({"type": "record", "name": name, "fields": fields})


def stored(text: str, *references: Reference, schema_id: int = 0) -> StoredSchema:
    """Return a schema as the leader proposes it.  The state does not look at its text."""
    digest, source = (fingerprint_of(each, text, repr(references)) for each in "ab")
    return StoredSchema(schema_id, digest[:16], digest, source, "AVRO", text, b"", references)


async def add_schema(log: ReplicatedLog, schema_subject: str, text: str) -> int:
    """Register an Avro schema at the leader, and return its id."""
    offer = Offer(schema_subject, "AVRO", text)
    found = await log.schemas.register(offer, lambda command: log.writes.execute(lambda: command))
    return found.version.schema_id


def clashes(versions: list[dict[str, Any]]) -> list[tuple[str, str]]:
    """Return the subjects and fields whose types differ between the versions of `GET /schemas`."""
    types: dict[tuple[str, str], set[str]] = {}
    for each in versions:
        for field in json.loads(each["schema"])["fields"]:
            types.setdefault((each["subject"], field["name"]), set()).add(str(field["type"]))
    return [place for place, found in types.items() if len(found) > 1]

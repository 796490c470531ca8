"""Makes the registry skip the ids that the source may have given since the last import.

The registry never goes back below its highest id, even after a deletion.  So the command imports a
placeholder with a far higher id, and deletes it again.  Imports of lower ids still work afterwards.
A new history would skip ids too, but would fence all clients, even in a practice failover.
"""

from __future__ import annotations

from distlog.client import Client
from distlog.state.kinds.schemas import id_jump
from distlog.state.schemas import IMPORT

SUBJECT = "distlog-skipped-ids"
PLACEHOLDER = '{"type": "record", "name": "DistlogSkippedIds", "fields": []}'


async def skip_schema_ids(client: Client, now_ms: int) -> int:
    """Return the id beyond which new schemas get theirs.  Raises DistlogError."""
    ids = [
        schema_id
        for subject in await client.list_schemas()
        for schema_id in (*subject.versions.values(), *subject.deleted_versions.values())
    ]
    last_id = max(ids, default=0) + id_jump(1, now_ms)
    await client.configure_schemas(SUBJECT, mode=IMPORT, force=True)
    await client.register_schema(SUBJECT, PLACEHOLDER, schema_id=last_id)
    await client.delete_schemas(SUBJECT)
    await client.delete_schemas(SUBJECT, permanent=True)
    return last_id

"""Makes the registry skip the ids that the source may have given, but no import has shown.

The registry never goes back below its highest id, even after a deletion.  So the command imports a
placeholder with a far higher id, and deletes it again.  Imports of lower ids still work afterwards.
A new history would skip ids too, but would fence all clients, even in a practice failover.
"""

from distlog.client import Client
from distlog.errors import InvalidRequest
from distlog.mirror import target
from distlog.state.kinds.schemas import ID_JUMP, id_jump
from distlog.state.schemas import IMPORT, NUMBER_MAX

SUBJECT = "distlog-skipped-ids"
PLACEHOLDER = '{"type": "record", "name": "DistlogSkippedIds", "fields": []}'
# The ids above this one are left for new schemas and for restores.
SKIPPED_ID_MAX = NUMBER_MAX - 100 * ID_JUMP


async def skip_schema_ids(client: Client, now_ms: int) -> int:
    """Return the id beyond which new schemas get theirs.  Raises DistlogError."""
    last_id = await target.last_schema_id(client) + id_jump(1, now_ms)
    if last_id > SKIPPED_ID_MAX:
        raise InvalidRequest("schema ids", "too few are left to skip any")
    await client.configure_schemas(SUBJECT, mode=IMPORT, force=True)
    await client.register_schema(SUBJECT, PLACEHOLDER, schema_id=last_id)
    await client.delete_schemas(SUBJECT)
    await client.delete_schemas(SUBJECT, permanent=True)
    return last_id

"""Schemas in the cluster metadata: the data shards keep a copy of the controller's registry.

Records are useless without their schemas, so a shard that outlives the controller must have them.
The copy serves no client.  `distlog shard replace 0` reads it (cluster/shards/schema_merging.py).

An image has no schemas, because they may be far larger than all other metadata.  The whole registry
precedes an image instead: that of a new shard, of a replacement, and of a full metadata log that
has left out a change of schemas.  Below SHARD_SCHEMAS_LEVEL no schema is sent.
"""

from distlog.base.levels import SHARD_SCHEMAS_LEVEL
from distlog.state.schemas import SchemaTable, StoredSchema, StoredSubject, Version
from distlog.state.shards.records import PutSchemas
from distlog.state.shards.table import NEXT_IMAGE
from distlog.state.tables import State

# Every shard's log has this key until the shard has confirmed all changes of the registry.
# No client waits for it.
SCHEMAS = "schemas"
# Kafka's serializers name a subject by its topic and one of these endings.
TOPIC_ENDINGS = ("-key", "-value")


def version_key(version: Version) -> str:
    """Return the key for which a client waits before it learns the id of a version."""
    return f"schema {version.number} {version.schema_subject}"


def whole_registry(table: SchemaTable) -> PutSchemas:
    _, schemas, subjects = table.capture()
    return PutSchemas(table.last_id, table.generation, tuple(schemas), tuple(subjects), True)


def table_of(record: PutSchemas) -> SchemaTable:
    """Undo `whole_registry`.  Raises struct.error or ValueError."""
    table = SchemaTable()
    table.restore((), record.schemas, record.subjects)
    table.last_id = record.last_id
    table.generation = record.generation
    return table


# --- Shard 0 -------------------------------------------------------------------------------------


def _has_copies(state: State) -> bool:
    return state.level >= SHARD_SCHEMAS_LEVEL and bool(state.shards.metadata_logs)


def announce_registry(state: State) -> None:
    """Announce the schemas that are older than the cluster's level."""
    if _has_copies(state) and state.schemas.is_used:
        _announce(state, whole_registry(state.schemas))


def announce_subject(state: State, name: str, new_schemas: tuple[bytes, ...] = ()) -> None:
    """Announce a subject whose versions or settings have changed."""
    if _has_copies(state):
        table = state.schemas
        row = table.subject(name).encode()
        _announce(state, PutSchemas(table.last_id, table.generation, new_schemas, (row,), False))


def announce_version(state: State, version: Version) -> None:
    """Announce a new version, which the shards that may store its records must apply."""
    if not _has_copies(state):
        return
    schema = state.schemas.schema_of(version)
    announce_subject(state, version.schema_subject, (schema.encode(),))
    for shard, log in state.shards.metadata_logs.items():
        if _may_store(state, shard, version.schema_subject):
            log.awaited[version_key(version)] = log.awaited[SCHEMAS]


def _may_store(state: State, shard: int, subject: str) -> bool:
    """Tell whether a shard may take records with a subject's schemas.

    A shard that gets a partition of the subject's topic later has applied the schema by then.
    """
    topic_name, _, _ = subject.rpartition("-")
    topic = state.topic_by_name(topic_name) if subject.endswith(TOPIC_ENDINGS) else None
    return topic is None or shard in topic.shards


def _announce(state: State, record: PutSchemas) -> None:
    state.shards.announce(record, SCHEMAS, awaited_by=state.shards.metadata_logs)


def send_registry(state: State, shard: int) -> None:
    """Replace a shard's copy of the registry.  An image must follow."""
    if _has_copies(state):
        state.shards.send(shard, whole_registry(state.schemas), SCHEMAS)


def has_missed_schemas(state: State, shard: int) -> bool:
    """Tell whether a shard's full log has left out a change of the registry."""
    return state.shards.metadata_logs[shard].awaited.get(SCHEMAS) == NEXT_IMAGE


# --- All shards ----------------------------------------------------------------------------------


def apply_record(state: State, record: PutSchemas) -> None:
    if record.is_whole:
        if record != whole_registry(state.schemas):
            state.schemas = table_of(record)
        return
    table = state.schemas
    for schema in map(StoredSchema.decode, record.schemas):
        if not table.uses(schema.schema_id):
            table.add_schema(schema)
    for subject in map(StoredSubject.decode, record.subjects):
        table.copy_subject(subject)
    table.last_id = record.last_id
    table.generation = record.generation

"""The table of the schema registry: schemas by id, and subjects with their versions and settings.

The table never parses a schema, because nodes may have different libraries.
The leader does that (cluster/schemas/).
Rows stay encoded, so a checkpoint only joins them, and the garbage collector has nothing to visit.

Invariants
- A schema exists as long as a version has the schema's id.
- A version exists as long as a schema refers to that version.
"""

import struct
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from typing import NamedTuple

from distlog.errors import SchemaNotFound
from distlog.state.fields import BYTES_SIZE, FieldReader, encode_text
from distlog.state.image import StableRows

# The limits are low, because every checkpoint writes all rows.
SIZE_MAX = 32 << 20
VERSION_COUNT_MAX = 50_000
# Ids and versions are signed 32-bit numbers in all clients.
NUMBER_MAX = (1 << 31) - 1
# The next two constants may stand in place of a version number.
ALL = 0
LATEST = -1
# The subject whose settings apply to all others.
DEFAULTS = ""
BACKWARD = "BACKWARD"
LEVELS = (
    "NONE",
    BACKWARD,
    "BACKWARD_TRANSITIVE",
    "FORWARD",
    "FORWARD_TRANSITIVE",
    "FULL",
    "FULL_TRANSITIVE",
)
READWRITE = "READWRITE"
READONLY = "READONLY"
READONLY_OVERRIDE = "READONLY_OVERRIDE"
IMPORT = "IMPORT"
MODES = (READWRITE, READONLY, READONLY_OVERRIDE, IMPORT)
# The error codes of Confluent's API.
NO_SUBJECT = 40401
NO_VERSION = 40402
NO_SCHEMA = 40403
SUBJECT_DELETED = 40404
SUBJECT_NOT_DELETED = 40405
VERSION_DELETED = 40406
VERSION_NOT_DELETED = 40407
BAD_VERSION = 42202
BAD_LEVEL = 42203
BAD_MODE = 42204
NOT_PERMITTED = 42205
REFERENCED = 42206
BAD_SUBJECT = 42208

# id, GUID, fingerprint, digest of the source, number of references
SCHEMA_HEAD = struct.Struct("<I16s32s32sH")
# version, id
REFERENCE = struct.Struct("<II")
REVISION = struct.Struct("<Q")
# version, id, is_deleted
VERSION = struct.Struct("<II?")
# last id, generation
COUNTER = struct.Struct("<QQ")


class Reference(NamedTuple):
    """A name that a schema imports, and the version of a subject that the name stands for."""

    name: str
    schema_subject: str
    version: int
    schema_id: int


class StoredSchema(NamedTuple):
    """One schema, which several subjects may share."""

    schema_id: int
    guid: bytes
    # Equal for schemas that mean the same.
    # Another version of a parsing library may compute a different fingerprint.
    fingerprint: bytes
    # A digest that is equal for requests with the same type, text and references.
    source: bytes
    schema_type: str
    text: str
    # For Protobuf, the serialized FileDescriptorProto.
    descriptor: bytes
    references: tuple[Reference, ...]

    def is_same(self, other: StoredSchema) -> bool:
        """Tell whether one id may stand for both schemas."""
        return self.fingerprint == other.fingerprint or self.source == other.source

    def encode(self) -> bytes:
        text = self.text.encode()
        head = SCHEMA_HEAD.pack(
            self.schema_id, self.guid, self.fingerprint, self.source, len(self.references)
        )
        parts = [head, encode_text(self.schema_type)]
        for each in self.references:
            parts += (encode_text(each.name), encode_text(each.schema_subject))
            parts.append(REFERENCE.pack(each.version, each.schema_id))
        parts += BYTES_SIZE.pack(len(text)), text, self.descriptor
        return b"".join(parts)

    @classmethod
    def decode(cls, row: bytes) -> StoredSchema:
        """Decode the result of `encode`.  Raises struct.error or ValueError."""
        schema_id, guid, fingerprint, source, count = SCHEMA_HEAD.unpack_from(row)
        fields = FieldReader(row, SCHEMA_HEAD.size)
        schema_type = fields.text()
        references = tuple(
            Reference(fields.text(), fields.text(), *fields.unpack(REFERENCE)) for _ in range(count)
        )
        text = fields.data().decode()
        return cls(
            schema_id, guid, fingerprint, source, schema_type, text, fields.rest(), references
        )


class Version(NamedTuple):
    """One version of a subject."""

    schema_subject: str
    number: int
    schema_id: int
    is_deleted: bool = False


class StoredSubject(NamedTuple):
    """A subject.  An unknown subject has neither settings nor versions."""

    name: str
    # The raft index of the subject's last change.
    revision: int = 0
    # For these two settings, "" means that the default applies.
    compatibility: str = ""
    mode: str = ""
    # A VERSION for each version, in ascending order.
    packed: bytes = b""

    def encode(self) -> bytes:
        texts = map(encode_text, (self.name, self.compatibility, self.mode))
        return b"".join((REVISION.pack(self.revision), *texts, self.packed))

    @classmethod
    def decode(cls, row: bytes) -> StoredSubject:
        """Decode the result of `encode`.  Raises struct.error or ValueError."""
        fields = FieldReader(row)
        (revision,) = fields.unpack(REVISION)
        return cls(fields.text(), revision, fields.text(), fields.text(), fields.rest())

    def rows(self) -> Iterator[tuple[int, int, bool]]:
        """Yield the number, the id and the deletion mark of each version, the oldest first."""
        return VERSION.iter_unpack(self.packed)

    def newest_first(self, *, with_deleted: bool = False) -> Iterator[Version]:
        for position in range(len(self.packed) - VERSION.size, -1, -VERSION.size):
            found = self._at(position)
            if with_deleted or not found.is_deleted:
                yield found

    @property
    def next_number(self) -> int:
        return self._at(len(self.packed) - VERSION.size).number + 1 if self.packed else 1

    def find(self, number: int) -> Version | None:
        """Return a version, even a deleted one."""
        position = self._position(number)
        found = self._at(position) if position < len(self.packed) else None
        return found if found and found.number == number else None

    def require(self, number: int, *, with_deleted: bool = False) -> Version:
        """Return the version with this number, which may be LATEST.  Raises SchemaNotFound."""
        latest = next(self.newest_first(with_deleted=with_deleted), None)
        if latest is None:
            raise SchemaNotFound(f"Subject '{self.name}' not found.", NO_SUBJECT)
        found = latest if number == LATEST else self.find(number)
        if found is None or (found.is_deleted and not with_deleted):
            problem = f"Version {number} not found in subject '{self.name}'."
            raise SchemaNotFound(problem, NO_VERSION)
        return found

    def with_version(self, version: Version) -> StoredSubject:
        """Return the subject with one more version."""
        position = self._position(version.number)
        row = VERSION.pack(version.number, version.schema_id, version.is_deleted)
        return self._replace(packed=self.packed[:position] + row + self.packed[position:])

    def _at(self, position: int) -> Version:
        return Version(self.name, *VERSION.unpack_from(self.packed, position))

    def _position(self, number: int) -> int:
        """Return where the version with this number is in `packed`, or where it belongs."""
        positions = range(0, len(self.packed), VERSION.size)
        return VERSION.size * bisect_left(positions, number, key=lambda each: self._at(each).number)


class SchemaTable:
    """All schemas and subjects.  kinds/schemas.py checks the changes."""

    def __init__(self) -> None:
        self._schemas: dict[int, bytes] = {}
        self._subjects: dict[str, bytes] = {}
        # The highest schema id so far.
        self.last_id = 0
        # The number of restores for which `last_id` has jumped ahead (see ID_JUMP).
        self.generation = 0
        # The bytes of all rows.
        self.size = 0
        self.version_count = 0
        # GUID, fingerprint or source -> the ids of the schemas that have it.
        self._ids: dict[bytes, tuple[int, ...]] = {}
        # Schema id -> the (subject, number) of each version with that id.
        self._uses: dict[int, tuple[tuple[str, int], ...]] = {}
        # (subject, number) -> the ids of the schemas that refer to that version.
        self._referrers: dict[tuple[str, int], set[int]] = {}
        # The rows of schemas and of subjects at the last capture.
        # Every change ends in `put`, which drops this cache.
        self._captured: tuple[StableRows, StableRows] | None = None

    # --- Lookups ---------------------------------------------------------------------------------

    @property
    def is_used(self) -> bool:
        """Tell whether the table has settings, or has ever had a schema."""
        return bool(self.last_id or self._subjects)

    def schema(self, schema_id: int) -> StoredSchema | None:
        row = self._schemas.get(schema_id)
        return None if row is None else StoredSchema.decode(row)

    def schema_of(self, version: Version | Reference) -> StoredSchema:
        return StoredSchema.decode(self._schemas[version.schema_id])

    def size_of(self, reference: Reference) -> int:
        return len(self._schemas[reference.schema_id])

    def ids_of(self, digest: bytes) -> list[int]:
        """Return the ids of the schemas with this GUID, fingerprint or source.

        There is more than one id only after imports.
        """
        return sorted(self._ids.get(digest, ()))

    def uses(self, schema_id: int) -> Sequence[tuple[str, int]]:
        """Return the subject and the number of each version with this id, in no fixed order."""
        return self._uses.get(schema_id, ())

    def referring_to(self, name: str, number: int) -> list[tuple[str, int]]:
        """Return the subject and the number of each version whose schema refers to this version."""
        return [use for each in self._referrers.get((name, number), ()) for use in self.uses(each)]

    def names(self) -> Collection[str]:
        """Return a live view of the subjects' names, including DEFAULTS if it has a row."""
        return self._subjects.keys()

    def subject(self, name: str) -> StoredSubject:
        row = self._subjects.get(name)
        return StoredSubject(name) if row is None else StoredSubject.decode(row)

    def version(self, name: str, number: int) -> Version:
        """Return a version that is known to exist, because `uses` or `referring_to` named it."""
        found = self.subject(name).find(number)
        assert found is not None, "the indexes follow the rows"
        return found

    def version_with(
        self, name: str, ids: Sequence[int], *, with_deleted: bool = False
    ) -> Version | None:
        """Return the highest version of a subject that has one of these ids."""
        numbers = [
            number
            for schema_id in ids
            for subject_name, number in self.uses(schema_id)
            if subject_name == name
        ]
        versions = (self.version(name, each) for each in sorted(numbers, reverse=True))
        return next((each for each in versions if with_deleted or not each.is_deleted), None)

    def level_of(self, name: str) -> str:
        return self.subject(name).compatibility or self.subject(DEFAULTS).compatibility or BACKWARD

    def mode_of(self, name: str) -> str:
        default = self.subject(DEFAULTS).mode or READWRITE
        if default == READONLY_OVERRIDE:
            return default
        return self.subject(name).mode or default

    def revision_of(self, name: str) -> int:
        """Return a number that changes with a subject's versions and its effective settings."""
        return max(self.subject(name).revision, self.subject(DEFAULTS).revision)

    def dependencies(self, references: Sequence[Reference]) -> list[Reference]:
        """Return these references and the indirect ones, each once.

        A reference comes after all references that it needs.
        """
        found: dict[Reference, None] = {}
        # Many references may name the same large schema, so decode each schema only once.
        references_of = cache(lambda each: StoredSchema.decode(self._schemas[each]).references)

        def visit(each: Reference) -> None:
            # The depth is limited, because the leader has counted the dependencies of every stored
            # schema.
            if each not in found:
                for inner in references_of(each.schema_id):
                    visit(inner)
                found[each] = None

        for reference in references:
            visit(reference)
        return list(found)

    # --- Changes ---------------------------------------------------------------------------------

    def add_schema(self, schema: StoredSchema) -> None:
        """Store a new schema.  The caller must give it a version in the same command."""
        row = schema.encode()
        self._schemas[schema.schema_id] = row
        self.size += len(row)
        self.last_id = max(self.last_id, schema.schema_id)
        for digest in (schema.guid, schema.fingerprint, schema.source):
            _add(self._ids, digest, schema.schema_id)
        for each in schema.references:
            target = each.schema_subject, each.version
            self._referrers.setdefault(target, set()).add(schema.schema_id)

    def add_version(self, version: Version, revision: int) -> None:
        self.put(self.subject(version.schema_subject).with_version(version), revision)
        _add(self._uses, version.schema_id, (version.schema_subject, version.number))
        self.version_count += 1

    def delete(self, name: str, numbers: Collection[int], revision: int) -> None:
        """Mark these versions as deleted, and remove those of them that are marked already.

        The subject loses its settings if no unmarked version is left.
        """
        subject = self.subject(name)
        kept = []
        for number, schema_id, is_deleted in subject.rows():
            if number in numbers and is_deleted:
                self._remove_use(schema_id, (name, number))
            else:
                kept.append((number, schema_id, is_deleted or number in numbers))
        if all(is_deleted for _, _, is_deleted in kept):
            # An import may delete the first versions before it adds the next ones.
            keeps_importing = subject.mode == IMPORT and bool(kept)
            subject = StoredSubject(name, mode=IMPORT if keeps_importing else "")
        self.put(subject._replace(packed=b"".join(VERSION.pack(*each) for each in kept)), revision)

    def copy_subject(self, subject: StoredSubject) -> None:
        """Replace a subject by that of another table.  Its schemas must be stored already."""
        old = {(number, schema_id) for number, schema_id, _ in self.subject(subject.name).rows()}
        new = {(number, schema_id) for number, schema_id, _ in subject.rows()}
        for number, schema_id in sorted(new - old):
            _add(self._uses, schema_id, (subject.name, number))
            self.version_count += 1
        for number, schema_id in sorted(old - new):
            self._remove_use(schema_id, (subject.name, number))
        self.put(subject, subject.revision)

    def put(self, subject: StoredSubject, revision: int) -> None:
        """Replace the row of a subject.

        A subject without versions and settings loses its row.  DEFAULTS keeps its row, because its
        revision must never fall.
        """
        self._captured = None
        self.size -= len(self._subjects.pop(subject.name, b""))
        if subject.packed or subject.compatibility or subject.mode or subject.name == DEFAULTS:
            row = subject._replace(revision=revision).encode()
            self._subjects[subject.name] = row
            self.size += len(row)

    def _remove_use(self, schema_id: int, use: tuple[str, int]) -> None:
        _remove(self._uses, schema_id, use)
        self.version_count -= 1
        if schema_id not in self._uses:
            row = self._schemas.pop(schema_id)
            self.size -= len(row)
            schema = StoredSchema.decode(row)
            for digest in (schema.guid, schema.fingerprint, schema.source):
                _remove(self._ids, digest, schema_id)
            for target in {(each.schema_subject, each.version) for each in schema.references}:
                self._referrers[target].remove(schema_id)
                if not self._referrers[target]:
                    del self._referrers[target]

    # --- Checkpoint ------------------------------------------------------------------------------

    def capture(self) -> tuple[list[bytes], list[bytes], list[bytes]]:
        counter = [COUNTER.pack(self.last_id, self.generation)] if self.last_id else []
        if self._captured is None:
            self._captured = StableRows(self._schemas.values()), StableRows(self._subjects.values())
        return counter, *self._captured

    def restore(
        self, counter: Sequence[bytes], schemas: Sequence[bytes], subjects: Sequence[bytes]
    ) -> None:
        """Fill the empty table.  Raises struct.error or ValueError."""
        for row in counter:
            self.last_id, self.generation = COUNTER.unpack(row)
        for row in schemas:
            self.add_schema(StoredSchema.decode(row))
        uses: dict[int, list[tuple[str, int]]] = {}
        for subject in map(StoredSubject.decode, subjects):
            self.put(subject, subject.revision)
            for number, schema_id, _ in subject.rows():
                uses.setdefault(schema_id, []).append((subject.name, number))
        self._uses = {schema_id: tuple(each) for schema_id, each in uses.items()}
        self.version_count = sum(map(len, uses.values()))
        if uses.keys() != self._schemas.keys():
            raise ValueError("a version lacks its schema, or a schema has no version")


def _add[Key, Item](index: dict[Key, tuple[Item, ...]], key: Key, item: Item) -> None:
    index[key] = (*index.get(key, ()), item)


def _remove[Key, Item](index: dict[Key, tuple[Item, ...]], key: Key, item: Item) -> None:
    items = index.pop(key)
    position = items.index(item)
    if len(items) > 1:
        index[key] = items[:position] + items[position + 1 :]

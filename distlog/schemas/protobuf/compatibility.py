"""Decides whether one .proto file can read the records of another.

The rules are those for updating a message in Protobuf's language guide.  As in Confluent's
registry, the package and all messages must also stay, because a record may hold any message and
readers find that message by name.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field

from distlog.schemas.source import INCOMPATIBILITIES_MAX, Incompatibility

# The types of one group read each other's values.  A number that does not fit is truncated.
GROUPS = (
    {"int32", "uint32", "int64", "uint64", "bool", "enum"},
    {"sint32", "sint64"},
    {"fixed32", "sfixed32"},
    {"fixed64", "sfixed64"},
    {"string", "bytes"},
)
# Repeated fields of these types are never packed.
UNPACKED = ("string", "bytes", "message", "group")
Found = Iterator[Incompatibility]


def compare(
    reader: Any, writer: Any, reader_proto: Any, writer_proto: Any
) -> list[Incompatibility]:
    """Return why one FileDescriptor cannot read the records of another.

    The FileDescriptorProtos of both files are needed, because only they have the reserved numbers.
    """
    if reader.package != writer.package:
        reason = f"the writer's is {writer.package!r}, and the reader's {reader.package!r}"
        return [Incompatibility("package", reason)]
    comparison = _Comparison()
    for proto in (reader_proto, writer_proto):
        comparison.note_reserved(proto.message_type, f"{proto.package}." if proto.package else "")
    found = comparison.messages(reader.message_types_by_name, writer.message_types_by_name.values())
    return list(islice(found, INCOMPATIBILITIES_MAX))


class _Comparison:
    def __init__(self) -> None:
        self._compared: set[tuple[str, str]] = set()
        # The ranges that either side reserves, by the full name of the message.
        self._reserved: dict[str, list[range]] = {}

    def note_reserved(self, messages: Iterable[Any], scope: str) -> None:
        for message in messages:
            ranges = self._reserved.setdefault(scope + message.name, [])
            ranges += [range(each.start, each.end) for each in message.reserved_range]
            self.note_reserved(message.nested_type, f"{scope}{message.name}.")

    def messages(self, readers: Any, writers: Iterable[Any]) -> Found:
        for writer in writers:
            if writer.GetOptions().map_entry:
                continue
            if writer.name not in readers:
                yield Incompatibility(writer.full_name, "the reader does not have this message")
                continue
            reader = readers[writer.name]
            yield from self._fields(reader, writer)
            yield from self.messages(reader.nested_types_by_name, writer.nested_types)

    def _fields(self, reader: Any, writer: Any) -> Found:
        if (reader.full_name, writer.full_name) in self._compared:
            return
        self._compared.add((reader.full_name, writer.full_name))
        for field in reader.fields:
            written = writer.fields_by_number.get(field.number)
            if field.is_required and not (written is not None and written.is_required):
                yield Incompatibility(
                    field.full_name, "the reader requires it, and the writer does not"
                )
            if written is not None:
                yield from self._field(field, written)
            else:
                yield from self._renumbered(field, reader, writer)
        for oneof in reader.oneofs:
            yield from _oneof(oneof, writer)

    def _renumbered(self, field: Any, reader: Any, writer: Any) -> Found:
        """Report a field of the reader that has another number in the writer."""
        moved = writer.fields_by_name.get(field.name)
        if moved is None or moved.number in reader.fields_by_number:
            return
        reserved = self._reserved.get(reader.full_name, ())
        if not any(field.number in each or moved.number in each for each in reserved):
            reason = (
                f"the writer's number is {moved.number}, and the reader's {field.number}: keep "
                "it, or reserve the old one"
            )
            yield Incompatibility(field.full_name, reason)

    def _field(self, reader: Any, writer: Any) -> Found:
        read = _type_of(reader)
        written = _type_of(writer)
        is_readable = read == written or (read, written) == ("bytes", "message")
        if not is_readable and not any({read, written} <= group for group in GROUPS):
            yield Incompatibility(
                reader.full_name,
                f"the writer's {written} (number {writer.number}) cannot be read as {read}",
            )
        elif writer.is_repeated and not reader.is_repeated and written not in UNPACKED:
            yield Incompatibility(
                reader.full_name, f"the writer's repeated {written} cannot be read as a single one"
            )
        elif reader.message_type is not None:
            yield from self._fields(reader.message_type, writer.message_type)
        elif reader.is_required and read == "enum" and reader.enum_type.is_closed:
            known = reader.enum_type.values_by_number
            if written != "enum" or any(
                each.number not in known for each in writer.enum_type.values
            ):
                yield Incompatibility(
                    reader.full_name,
                    "the reader requires it, and its enum is missing values of the writer",
                )


def _oneof(oneof: Any, writer: Any) -> Found:
    """Report a oneof of the reader if the writer can set several of its fields at once."""
    written = writer.fields_by_number
    shared = [written[field.number] for field in oneof.fields if field.number in written]
    # The writer can set one field of each of its oneofs, and every field outside them.
    slots = {
        each.containing_oneof.name if each.containing_oneof else each.number for each in shared
    }
    if len(slots) > 1:
        names = ", ".join(field.name for field in shared)
        reason = f"the writer can set several of {names}, and the reader's oneof keeps only one"
        yield Incompatibility(oneof.full_name, reason)


def _type_of(field: Any) -> str:
    return str(Field.Type.Name(field.type)).removeprefix("TYPE_").lower()

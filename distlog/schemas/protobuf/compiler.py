"""Compiles .proto text with protoc, in this process.

Also supplies the files that clients import without a reference.
"""

import os
import re
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module, resources
from typing import IO, Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from distlog.schemas.source import invalid_schema

# The name of the file that is compiled.  Confluent's clients use it, too.
ROOT = "default"
# Confluent's registry prints the entry of a map as a message with this option, which protoc
# refuses.  So `compiled` swaps it for another option, and restores it in the descriptor.
MAP_ENTRY = re.compile(r"\boption\s+map_entry\s*=\s*true\s*;")
MAP_ENTRY_MARK = "option no_standard_descriptor_accessor = true;"
IMPORT = re.compile(r"""\bimport\s*(?:(?:public|weak|option)\s*)?["']([\w./-]+)["']""")
GOOGLE = re.compile(r"google/(protobuf|type)/[a-z_]+\.proto")
# The files that Confluent's serializers expect, with the same field numbers.
CONFLUENT = {
    "confluent/meta.proto": """syntax = "proto3"; package confluent;
        import "google/protobuf/descriptor.proto";
        message Meta {
            string doc = 1; map<string, string> params = 2; repeated string tags = 3;
            repeated Rule rules = 4;
        }
        message Rule { string name = 1; string doc = 2; string expr = 3; string sql = 4; }
        extend google.protobuf.FileOptions { Meta file_meta = 1088; }
        extend google.protobuf.MessageOptions { Meta message_meta = 1088; }
        extend google.protobuf.FieldOptions { Meta field_meta = 1088; }
        extend google.protobuf.EnumOptions { Meta enum_meta = 1088; }
        extend google.protobuf.EnumValueOptions { Meta enum_value_meta = 1088; }""",
    "confluent/type/decimal.proto": """syntax = "proto3"; package confluent.type;
        message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }""",
    "confluent/type/variant.proto": """syntax = "proto3"; package confluent.type;
        message Variant { bytes metadata = 1; bytes value = 2; }""",
    "confluent/types/decimal.proto": """syntax = "proto3";
        import public "confluent/type/decimal.proto";""",
}
# protoc reports errors only on the standard error of the process.
_STANDARD_ERROR = threading.Lock()


def imports_of(text: str) -> list[str]:
    """Return the files that a text may import.  Imports in comments are among them."""
    return IMPORT.findall(text)


def built_in(name: str) -> Any:
    """Return the descriptor of a file that needs no reference, or None."""
    if name not in CONFLUENT and not GOOGLE.fullmatch(name):
        return None
    try:
        return FileDescriptorProto.FromString(_built_in(name))
    except OSError:
        return None


@cache
def _built_in(name: str) -> bytes:
    text = CONFLUENT.get(name)
    if text is None:
        try:
            module = import_module(name.removesuffix(".proto").replace("/", ".") + "_pb2")
            return bytes(module.DESCRIPTOR.serialized_pb)
        except ImportError:
            # The features of other languages have no Python module.
            text = (resources.files("grpc_tools") / "_proto" / name).read_text()
    file = compiled(text, [built_in(each) for each in imports_of(text)])
    file.name = name
    return bytes(file.SerializeToString())


def compiled(text: str, imported: Iterable[Any]) -> Any:
    """Return the FileDescriptorProto of a text.

    Raises SchemaInvalid.

    Args:
        imported: The descriptors of all files that the text imports, also indirectly.
    """
    from grpc_tools import protoc

    text, entry_count = MAP_ENTRY.subn(MAP_ENTRY_MARK, text)
    known = FileDescriptorSet(file=imported).SerializeToString()
    with _file(text.encode()) as source, _file(known) as inputs, _file() as out, _file() as errors:
        arguments = [
            # This maps one name to one file, so protoc can import no other.
            f"--proto_path={ROOT}={_path_of(source)}",
            f"--descriptor_set_in={_path_of(inputs)}",
            f"--descriptor_set_out={_path_of(out)}",
        ]
        with _STANDARD_ERROR:
            saved = os.dup(2)
            try:
                os.dup2(errors.fileno(), 2)
                status = protoc.main(["protoc", *arguments, ROOT])
            finally:
                os.dup2(saved, 2)
                os.close(saved)
        if status:
            errors.seek(0)
            report = errors.read().decode(errors="replace")
            raise invalid_schema(_first_error(report.replace(_path_of(source), ROOT)))
        (file,) = FileDescriptorSet.FromString(out.read()).file
    if entry_count:
        for message in messages_of(file.message_type):
            if message.options.no_standard_descriptor_accessor:
                message.options.ClearField("no_standard_descriptor_accessor")
                message.options.map_entry = True
    return file


@contextmanager
def _file(content: bytes = b"") -> Iterator[IO[bytes]]:
    """Make a temporary file, in memory if possible.

    Containers may have no writable directory, and a killed process would leave a file on disk.
    """
    with (
        os.fdopen(os.memfd_create("protoc"), "w+b")
        if hasattr(os, "memfd_create")
        else tempfile.NamedTemporaryFile(prefix="distlog-")
    ) as file:
        file.write(content)
        file.seek(0)
        yield file


def _path_of(file: IO[bytes]) -> str:
    return file.name if isinstance(file.name, str) else f"/proc/self/fd/{file.fileno()}"


def messages_of(messages: Iterable[Any]) -> Iterator[Any]:
    """Yield these DescriptorProtos and all messages that are nested in them."""
    for message in messages:
        yield message
        yield from messages_of(message.nested_type)


def _first_error(report: str) -> str:
    for found in re.finditer(rf"^{ROOT}:(\d+):(\d+): (?!warning)(.*)", report, re.MULTILINE):
        remedy = " Add a reference with this name." if found[3].startswith("Import") else ""
        return f"line {found[1]}, column {found[2]}: {found[3]}{remedy}"
    return report.strip().rpartition("\n")[2].removeprefix(f"{ROOT}: ")

"""The names that other releases and users' scripts depend on, whatever the code calls them."""

import importlib
import json
import re
from pathlib import Path

import msgspec.inspect

import distlog
from distlog.cluster.shards.links import Method
from distlog.offline.journal_survey import operation_json, operation_line
from distlog.state.commands import (
    ApplyMetadata,
    RegisterShards,
    RemoveShard,
    ReplaceShards,
    Retire,
    TruncateMetadata,
    encode_entry,
)
from distlog.state.shards.records import Image, Part, encode_metadata
from distlog.storage.journal.format import Operation, OperationKind
from tests.support.entries import CHANGES, REPLACEMENT

PACKAGE = Path(distlog.__file__).parent
DECLARATION = re.compile(r"^(\w+) = Method\(", re.MULTILINE)


def link_methods():
    for path in PACKAGE.rglob("*.py"):
        for name in DECLARATION.findall(path.read_text()):
            module = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
            yield getattr(importlib.import_module(module), name)


def keys_of(kind):
    """Return the keys of a message that is encoded as a map."""
    info = msgspec.inspect.type_info(kind)
    is_map = isinstance(info, msgspec.inspect.StructType) and not info.array_like
    return [each.encode_name for each in info.fields] if is_map else []


def method_line(method: Method):
    request = " ".join(keys_of(method.request_type))
    response = " ".join(keys_of(method.response_type))
    return f"{method.name}({request}) -> ({response})"


def inspected(command):
    fields = {"kind": OperationKind.ENTRY, "payload": encode_entry([command], 0)}
    operation = Operation(**dict.fromkeys(Operation._fields, 1) | fields)
    yield operation_line(operation).rpartition("Z: ")[2]
    yield json.dumps(operation_json("journal", operation)["commands"])


def require_recorded(request, name, lines):
    path = Path(__file__).with_name(name)
    text = "".join(f"{each}\n" for each in lines)
    if request.config.getoption("--rewrite"):
        path.write_text(text)
    assert text == path.read_text(), "only add names; then run this test with --rewrite"


def test_link_methods_keep_their_names_and_keys(request):
    require_recorded(request, "link_methods.txt", sorted(map(method_line, link_methods())))


def test_inspect_keeps_the_names_of_commands(request):
    records = (*CHANGES, Image(1, CHANGES), Part(b"", True))
    commands = [
        RegisterShards((CHANGES[0].info,)),
        TruncateMetadata(1, 2, 3),
        ReplaceShards(REPLACEMENT),
        RemoveShard(1),
        Retire("group"),
        *(ApplyMetadata(1, encode_metadata(2, each)) for each in records),
    ]
    lines = [line for each in commands for line in inspected(each)]
    require_recorded(request, "inspected.txt", lines)

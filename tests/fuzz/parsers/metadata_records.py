"""The parsers of metadata records, of the checkpoint's sections of shards, and of placements."""

import struct
import zlib
from typing import Any

import msgspec

from distlog.cluster.shards.merging import WaitingGroup
from distlog.cluster.shards.registration import RegistrationRequest
from distlog.errors import InvalidRequest
from distlog.state.kinds.replacing import REPLACE, ReplaceShards
from distlog.state.metadata.schema_metadata import table_of, whole_registry
from distlog.state.schemas import Reference, SchemaTable, Version
from distlog.state.shards.placement_text import parse_placement
from distlog.state.shards.records import Image, Part, PutSchemas, decode_metadata, encode_metadata
from distlog.state.shards.table import RIGHTS, MetadataLog, ShardTable, decode_stored
from tests.fuzz.parsers.parser import Parser, changed_bytes, text_field
from tests.support.entries import CHANGES, REPLACEMENT
from tests.support.registry import stored


def read_metadata(packed: bytes) -> None:
    fields = dict.fromkeys(RegistrationRequest.__struct_fields__)
    fields.update(group=REPLACEMENT.groups[0], metadata=packed)
    WaitingGroup(RegistrationRequest(**fields), uploads=None)


def read_schemas(data: bytes) -> None:
    table_of(decode_stored(data, PutSchemas))


def metadata_parsers() -> list[Parser[Any]]:
    schemas = SchemaTable()
    for number, references in enumerate([(), (Reference("a", "s", 1, 1),)], 1):
        schemas.add_schema(stored(str(number))._replace(schema_id=number, references=references))
        schemas.add_version(Version("s", number, number), revision=9)
    registry = whole_registry(schemas)
    records = [*CHANGES, registry, Image(1, CHANGES), Part(b"data", is_last=True)]
    table = ShardTable()
    table.put(CHANGES[0].info)
    table.metadata_logs[1] = MetadataLog()
    table.send(1, CHANGES[0], RIGHTS)
    heads, lists = table.capture()
    return [
        Parser(
            "uploaded schemas of a shard",
            [msgspec.msgpack.encode(registry)],
            read_schemas,
            (struct.error, ValueError),
            changed_bytes,
        ),
        Parser(
            "cluster metadata of a registration request",
            [zlib.compress(msgspec.msgpack.encode(CHANGES))],
            read_metadata,
            (InvalidRequest,),
            lambda data, source: zlib.compress(changed_bytes(zlib.decompress(data), source)),
        ),
        Parser(
            "order for a shard",
            [encode_metadata(7, each) for each in records],
            decode_metadata,
            (ValueError,),
            changed_bytes,
        ),
        Parser(
            "checkpoint section of shards",
            heads,
            lambda row: ShardTable().restore([row], []),
            (ValueError,),
            changed_bytes,
        ),
        Parser(
            "checkpoint section of orders",
            lists,
            lambda row: ShardTable().restore([], [row]),
            (ValueError,),
            changed_bytes,
        ),
        Parser(
            "replacement of shards",
            [REPLACE.encode(ReplaceShards(REPLACEMENT))[1]],
            lambda body: REPLACE.decode(0, body),
            (ValueError,),
            changed_bytes,
        ),
        Parser(
            "placement", ["all", "2", "0, 15"], parse_placement, (InvalidRequest,), text_field(",")
        ),
    ]

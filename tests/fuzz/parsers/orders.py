"""The parsers of orders, of the checkpoint's sections of shards, and of placements."""

from __future__ import annotations

import zlib
from typing import Any

import msgspec

from distlog.cluster.shards.merging import WaitingGroup
from distlog.cluster.shards.petitions import Petition
from distlog.errors import InvalidRequest
from distlog.state.kinds.replacing import REPLACE, ReplaceShards
from distlog.state.shards.orders import Image, Part, decode_order, encode_order
from distlog.state.shards.placement_text import parse_placement
from distlog.state.shards.table import RIGHTS, OrderList, ShardTable
from tests.fuzz.parsers.parser import Parser, changed_bytes, text_field
from tests.support.entries import CHANGES, REPLACEMENT


def read_catalogue(packed: bytes) -> None:
    fields = dict.fromkeys(Petition.__struct_fields__)
    fields.update(group=REPLACEMENT.groups[0], catalogue=packed)
    WaitingGroup(Petition(**fields))


def order_parsers() -> list[Parser[Any]]:
    orders = [*CHANGES, Image(1, CHANGES), Part(b"data", is_last=True)]
    table = ShardTable()
    table.put(CHANGES[0].info)
    table.lists[1] = OrderList()
    table.send(1, CHANGES[0], RIGHTS)
    heads, lists = table.capture()
    return [
        Parser(
            "catalogue of a petition",
            [zlib.compress(msgspec.msgpack.encode(CHANGES))],
            read_catalogue,
            (InvalidRequest,),
            lambda data, source: zlib.compress(changed_bytes(zlib.decompress(data), source)),
        ),
        Parser(
            "order for a shard",
            [encode_order(7, each) for each in orders],
            decode_order,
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

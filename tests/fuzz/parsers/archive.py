"""The parsers of tiered storage: segment objects, keys, the checkpoint's section, store URLs."""

import struct
from functools import partial
from typing import Any

from distlog.base.object_store.urls import parse_url
from distlog.cluster.archive.archiver import describe_segment
from distlog.cluster.archive.heartbeats import parse_heartbeat
from distlog.errors import CorruptBatch, InvalidRequest
from distlog.records.block import Block
from distlog.state.archive import Archive, ArchivedSegment, decode_archives, encode_archives
from distlog.storage.batch_table import ROW_SIZE
from distlog.storage.log import Log
from distlog.storage.remote_segment import remote_segment
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.segment_object import object_chunks, object_key, parse_key
from tests.fuzz.parsers.files import sealed_rows
from tests.fuzz.parsers.parser import Parser, changed_bytes, sealed, text_field
from tests.support.kafka_batches import kafka_batch
from tests.support.simulated_disk import SimulatedDisk


def read_section(row: bytes) -> object:
    archives = decode_archives([row])
    assert encode_archives(archives) == [row]
    return archives


def read_object(archived: ArchivedSegment, data: bytes) -> object:
    """Read and search an object whose table nobody has compared with its checksum."""
    segment = remote_segment(
        "key", archived.listing, archived.ahead_s, lambda _, at, size: data[at : at + size]
    )
    batches = [segment.read(offset, 1 << 20) for offset in range(archived.listing.next_offset)]
    return batches, segment.find_time(archived.last_ms)


def archive_parsers() -> list[Parser[Any]]:
    disk = SimulatedDisk()
    log = Log.create(disk, "/log", SegmentLimits(store_size_max=4096, row_count_max=16))
    blocks = Block.from_records([b"one", b"two"]), Block.from_kafka(kafka_batch([b"a", b"b"]))
    for number in range(30):
        log.append(blocks[number % 2], timestamp_ms=number, raft_index=number + 2, term=1)
    segments = [describe_segment(disk, "/log", each, "cluster") for each in log.sealed_above(0)]
    listing = segments[0].listing
    table_size = listing.batch_count * ROW_SIZE
    return [
        Parser(
            "checkpoint section of archives",
            [Archive(1, segments).row(7)],
            read_section,
            (struct.error, ValueError),
            changed_bytes,
        ),
        Parser(
            "object of a segment",
            [b"".join(object_chunks(disk, "/log", listing))],
            partial(read_object, segments[0]),
            (CorruptBatch,),
            sealed(lambda data: sealed_rows(ROW_SIZE)(data[:table_size]) + data[table_size:]),
            15,
        ),
        Parser(
            "key of an object",
            [object_key("cluster", 7, listing)],
            partial(parse_key, "cluster"),
            (),
            text_field("/-?&="),
        ),
        Parser(
            "heartbeat of a leader",
            [
                b'{"leader":"n1 at host:8400","number":7,"interval_s":60.0,"seen":["1-a","2-b"],'
                b'"term":3,"commit_index":90}  '
            ],
            parse_heartbeat,
            (),
            changed_bytes,
        ),
        Parser(
            "URL of a store",
            [
                "s3://logs/a/b?endpoint=http://127.0.0.1:1&region=eu-1",
                "az://logs/a?account=team&credentials=machine",
                "gs://logs",
                "file:///a%20b",
                "/store",
            ],
            parse_url,
            (InvalidRequest,),
            text_field("/-?&="),
        ),
    ]

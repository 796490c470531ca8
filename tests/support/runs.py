"""Small batches of every format, for the tests of runs."""

from collections.abc import Sequence
from random import Random

from distlog import NewRecord
from distlog.client.records import block_of, stored_form
from distlog.records.block import Block
from distlog.records.kafka.packing import packed
from distlog.storage.stored_batch import StoredBatch
from tests.support.gaps import numbered_block

KINDS = ("plain", "keyed", "nulls", "packed", "x", "xx", "r", "-", "--", "-r-r-")


def small_blocks(random: Random, block_count: int) -> list[Block]:
    """Return the blocks of a log.  The value of each record is its offset."""
    blocks = []
    first = 0
    for kind in random.choices(KINDS, k=block_count):
        offsets = range(first, first + random.choice((1, 1, 1, 2, 5, 30)))
        blocks.append(_block(kind, offsets))
        first += blocks[-1].record_count
    return blocks


def alike_blocks(random: Random, kinds: Sequence[str], block_count: int) -> list[Block]:
    """Like `small_blocks`, with 20 records in each block, unless its kind says otherwise."""
    blocks = []
    first = 0
    for kind in random.choices(kinds, k=block_count):
        blocks.append(_block(kind, range(first, first + 20)))
        first += blocks[-1].record_count
    return blocks


def _block(kind: str, offsets: range) -> Block:
    values = [b"%d" % offset for offset in offsets]
    if kind == "plain":
        return Block.from_records(values)
    if kind not in ("keyed", "nulls", "packed"):
        return numbered_block(offsets.start, [kind])
    headers = [("h", None if kind == "nulls" else bytes(200))]
    block = block_of(*stored_form([NewRecord(value, value[1:], headers) for value in values]))
    return packed(block, "zstd") if kind == "packed" else block


def stored_batches(blocks: Sequence[Block]) -> list[StoredBatch]:
    """Return blocks as a log stores them from offset 0 on, each with another time."""
    batches: list[StoredBatch] = []
    for number, block in enumerate(blocks):
        batch = StoredBatch(
            base_offset=batches[-1].next_offset if batches else 0,
            record_count=block.record_count,
            attributes=block.attributes,
            timestamp_ms=1000 + number,
            raft_index=number,
            term=1,
            data_crc32c=block.data_crc32c,
            frames=bytes(block.frames),
        )
        batches.append(batch)
    return batches

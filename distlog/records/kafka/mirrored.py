"""Checks the batches that a client has copied from another cluster for a mirror topic.

They have the form of a clean log's batches (sparse.py), so every reader handles them already.
"""

from distlog.records.block import Block
from distlog.records.kafka.checking import check_batch
from distlog.records.kafka.control import control_batch
from distlog.records.kafka.header import (
    ATTRIBUTES,
    CONTROL,
    HEADER,
    HEADER_SIZE,
    LAST_DELTA,
    OFFSET_COUNT_MAX,
)
from distlog.records.kafka.refusals import BatchMalformed

# The most batches in one call.  With LogAppendTime, each time needs a batch of its own.
BATCH_COUNT_MAX = 1024
# The id, the epoch and the sequence in a batch without a producer.
NO_PRODUCER = (-1, -1, -1)


def mirrored_block(batch: bytes, size_max: int) -> Block:
    """Check one batch, and return it as a block.  Raises a BatchRefused, and nothing else.

    No rule of the topic applies, because the source has accepted the records.
    """
    if len(batch) < HEADER_SIZE:
        raise BatchMalformed(f"it has {len(batch)} bytes, less than its header")
    header = HEADER.unpack_from(batch)
    offset_count = header[LAST_DELTA] + 1
    if not 1 <= offset_count <= OFFSET_COUNT_MAX:
        raise BatchMalformed(f"it covers {offset_count} offsets")
    if header[ATTRIBUTES] & CONTROL:
        # Any other marker could end a transaction for a consumer, or stop that consumer.
        if batch != control_batch(offset_count):
            raise BatchMalformed("a control batch may only cover a gap")
        return Block.from_kafka(batch)
    checked = check_batch(batch, size_max=size_max, is_mirrored=True)
    if (checked.producer_id, checked.producer_epoch, checked.base_sequence) != NO_PRODUCER:
        raise BatchMalformed("it has a producer, but the source's producers are unknown here")
    return Block.from_kafka(checked.data)

"""Control batches: they take up offsets, and every Kafka client skips them.

A batch without records would do the same in theory.  But librdkafka reports an error after ten
responses with only such batches, and other clients stop reading.
"""

from distlog.records.block import crc32c
from distlog.records.kafka.encoding import encode_record
from distlog.records.kafka.header import (
    ATTRIBUTES_POSITION,
    CONTROL,
    HEADER,
    HEADER_SIZE,
    MAGIC,
    SIZE_START,
    TRANSACTIONAL,
)
from distlog.records.kafka.records import read_records

# The record of Kafka's commit marker.
# Its key is version 0 and type 1; its value is version 0 and the coordinator's epoch.
COMMIT_KEY = b"\0\0\0\1"
COMMIT_VALUE = bytes(6)
NO_TIME = -1


def control_batch(offset_count: int, payload: bytes = b"") -> bytes:
    """Return a commit marker that covers `offset_count` offsets, with its record at the last one.

    Clients ignore the payload.
    """
    delta = offset_count - 1
    record = encode_record(delta, COMMIT_VALUE + payload, COMMIT_KEY)
    before_crc = (0, HEADER_SIZE - SIZE_START + len(record), 0, MAGIC)
    # The batch has producer id 0, epoch 0, no sequence, and one record.
    after_crc = (CONTROL | TRANSACTIONAL, delta, NO_TIME, NO_TIME, 0, 0, -1, 1)
    crc = crc32c(HEADER.pack(*before_crc, 0, *after_crc)[ATTRIBUTES_POSITION:] + record)
    return HEADER.pack(*before_crc, crc, *after_crc) + record


def control_payload(batch: bytes) -> bytes:
    """Return the payload of a control batch with one offset."""
    (record,), _ = read_records(batch, HEADER_SIZE, 1, 0, 0, 0)
    return (record.value or b"")[len(COMMIT_VALUE) :]

"""Parse batches with the Kafka clients' own readers."""

from typing import Any

from aiokafka.record.memory_records import MemoryRecords as AiokafkaReader
from kafka.record.memory_records import MemoryRecords as KafkaPythonReader

from distlog.records.block import Block
from distlog.storage.stored_batch import StoredBatch

READERS = {"aiokafka": AiokafkaReader, "kafka-python": KafkaPythonReader}


def stored(block: Block, base_offset: int = 100) -> StoredBatch:
    """Return a block as it is read from a log, at time 9,000 and in term 7."""
    return StoredBatch(
        base_offset=base_offset,
        record_count=block.record_count,
        attributes=block.attributes,
        timestamp_ms=9_000,
        raft_index=1,
        term=7,
        data_crc32c=block.data_crc32c,
        frames=bytes(block.frames),
    )


def seen(reader: Any, data: bytes) -> list[tuple[object, ...]]:
    """Parse the records of a fetch response with a client's own reader."""
    records = reader(data)
    found = []
    while (batch := records.next_batch()) is not None:
        assert batch.validate_crc()
        found += [
            (each.offset, each.value, each.key, tuple(each.headers), each.timestamp)
            for each in batch
        ]
    return found

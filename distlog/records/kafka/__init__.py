"""Record batches of Kafka (format 2, since version 0.11): checked, stored as they came, read and made.

    check_batch          a producer's batch before it is stored: every record in it, so that no consumer ever stops at it
    kafka_frames         what a Kafka consumer gets of a stored batch, also of records that came by gRPC (`fetching`)
    records_of           the records of a stored batch, for readers that are no Kafka clients
    first_at_or_after    the search by time inside a stored batch

    header      the 61 bytes before the records        refusals    why a batch is refused, each with Kafka's error code
    records     the format of a record, one by one     columns     the same for many records at once
    unpacking   gzip, snappy, lz4 and zstd             encoding    records as an uncompressed batch
    packing     records of distlog's own clients as batches: compressed, with nulls or with times

Everything here is a pure function of bytes, so it may run in any thread.

Invariants
- What `check_batch` returns can be read by every client: Java's, librdkafka and what rests on it, aiokafka, kafka-python.
- A stored batch keeps its producer's bytes.  Only the 16 bytes before its checksum's range are written anew for each reader.
- Nodes with the same records send the same bytes.

Deliberately absent: transactions, and the formats of Kafka before 0.11.
"""

from distlog.records.kafka.checking import CheckedBatch, check_batch, is_large
from distlog.records.kafka.reading import first_at_or_after, records_of
from distlog.records.kafka.records import KafkaRecord
from distlog.records.kafka.refusals import BatchRefused

__all__ = [
    "BatchRefused",
    "CheckedBatch",
    "KafkaRecord",
    "check_batch",
    "first_at_or_after",
    "is_large",
    "records_of",
]

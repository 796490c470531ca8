"""Compacted topics: settings, records in every stored form, and passes on a bare state machine."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from distlog.api.log.v1 import log_pb2
from distlog.cluster.compaction.cleaner import CleanBatch, PassEnd, clean
from distlog.cluster.compaction.compaction import plan_pass
from distlog.records.block import ATTRIBUTE_KAFKA, ATTRIBUTE_STRUCTURED, Block
from distlog.records.kafka import KafkaRecord, records_of
from distlog.records.kafka.fetching import kafka_frames
from distlog.state.checkpoint import Role
from distlog.state.commands import AppendCleaned, BeginCleaning, Command, FinishCleaning
from distlog.state.configs import NO_CONFIGS
from distlog.state.settings import TopicSettings
from distlog.state.topics import Partition
from distlog.state.transactions.aborted import Aborted
from distlog.storage.stored_batch import StoredBatch
from tests.support.node_files import NodeFiles
from tests.support.states import Replica


def compacted(policy: str = "compact", **configs: object) -> TopicSettings:
    """Return settings; `delete_retention_ms=5` sets delete.retention.ms."""
    pairs = [(name.replace("_", "."), str(value)) for name, value in configs.items()]
    return TopicSettings(configs=NO_CONFIGS.changed([("cleanup.policy", policy), *pairs]))


def keyed(key: bytes | None, value: bytes | None, timestamp_ms: int = 1_000) -> KafkaRecord:
    return KafkaRecord(0, value, key, (), timestamp_ms)


def kafka_block(
    records: Sequence[KafkaRecord], codec: int = 0, producer: tuple[int, int, int] | None = None
) -> Block:
    """Return the records as a client encodes them.

    producer: the id, epoch and sequence of a transactional producer.
    """
    builder = DefaultRecordBatchBuilder(
        2, codec, bool(producer), *producer or (-1, -1, -1), 1 << 30
    )
    for number, each in enumerate(records):
        builder.append(number, each.timestamp_ms, each.key, each.value, list(each.headers))
    return Block.from_kafka(bytes(builder.build()))


def native_block(records: Sequence[KafkaRecord]) -> Block:
    """Return the records as distlog's own producer encodes them.

    That form has no nulls and no times.
    """
    messages = [
        log_pb2.Record(
            key=each.key,
            value=each.value,
            headers=[log_pb2.Header(name=name, value=value) for name, value in each.headers],
        ).SerializeToString()
        for each in records
    ]
    return Block.from_records(messages, ATTRIBUTE_STRUCTURED)


def records_in(batches: Sequence[StoredBatch], offset: int) -> list[KafkaRecord]:
    """Return the records of a read at `offset`."""
    return [
        record
        for batch in batches
        for record in records_of(
            batch if batch.attributes & ATTRIBUTE_KAFKA else _as_fetched(batch)
        )
        if record.offset >= offset
    ]


def _as_fetched(batch: StoredBatch) -> StoredBatch:
    """Return the records of gRPC clients as a Kafka consumer gets them."""
    block = Block.from_kafka(b"".join(kafka_frames(batch, batch.base_offset, 0)))
    return replace(batch, attributes=ATTRIBUTE_KAFKA, frames=bytes(block.frames))


def pass_commands(
    replica: Replica | NodeFiles, partition: Partition, tombstone_horizon: int = 0, **job: Any
) -> Iterator[Command]:
    """Yield the commands of a pass up to the last stable offset.

    Apply each command as an entry before taking the next.
    """
    machine = replica.machine
    partition_id = partition.partition_id
    end = machine.stable_offset(partition)
    offset = partition.start_offset
    aborted = Aborted(machine.transactions.partitions.aborted(partition_id), offset, end)
    planned = plan_pass(partition, end, tombstone_horizon, aborted)._replace(**job)
    log_id = 0
    with partition.logs[0].hold(0, end), partition.log.hold(0, end):
        for step in clean(replica.disk, planned):
            if isinstance(step, CleanBatch):
                if not log_id:
                    yield BeginCleaning(partition_id, offset)
                    log_id = partition.hidden[Role.CLEANING].log_id
                yield AppendCleaned(partition_id, log_id, offset, *step[1:], step.block)
                offset += step.block.record_count
            elif isinstance(step, PassEnd) and log_id:
                yield FinishCleaning(partition_id, log_id, step.end_offset, step.tombstone_offset)

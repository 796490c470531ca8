"""Fetch gives a Kafka client the right records from a log with every kind of batch."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random

import pytest

from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.records.kafka.header import CONTROL
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.commands import Append, ProducerStamp
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    TransactionalProducer,
)
from tests.support.batch_readers import READERS
from tests.support.gaps import sparse_batch
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values
from tests.support.kafka_server import Client, Serving, serve
from tests.support.mixed_blocks import block_of, drawn_records
from tests.support.one_node import OneNode
from tests.support.record_batches import ENCODERS, InputRecord, encoded
from tests.support.running import run_by

PRODUCER = TransactionalProducer("app", 7, 0)


class Writer:
    """Appends drawn batches, and notes what a reader of committed records must get."""

    def __init__(self, node: OneNode, source: Random) -> None:
        self._node = node
        self._source = source
        self._sequences = count()
        self.expected: dict[int, InputRecord] = {}

    def _note(self, base_offset: int, records: Sequence[InputRecord]) -> None:
        self.expected.update(enumerate(records, base_offset))

    async def native(self) -> None:
        is_plain = self._source.random() < 0.3
        record_count = self._source.choice((1, 2, 70, 260))
        records = drawn_records(self._source, record_count, is_plain=is_plain)
        self._node.clock.now_ms += 5
        base_offset = await self._node.append_block(block_of(records, is_plain=is_plain))
        time_ms = self._node.batches()[-1].timestamp_ms
        self._note(base_offset, [replace(record, timestamp_ms=time_ms) for record in records])

    async def nulls(self) -> None:
        records = [InputRecord(5, b"k", None, [("n", None)]), InputRecord(3, None, b"")]
        block = Block.from_kafka(encoded(ENCODERS["aiokafka"], records))
        self._note(await self._node.append_block(block), records)

    async def gaps(self) -> None:
        block = Block.from_kafka(sparse_batch({4: (b"k", b"kept")}, 9))
        self._note(await self._node.append_block(block) + 4, [InputRecord(1_000, b"k", b"kept")])

    async def transaction(self) -> None:
        propose = self._node.log.writes.propose
        sequence = next(self._sequences)
        if not sequence:
            await propose(OpenTransactionalProducer(TransactionalProducer("app"), 900_000, 7))
        await propose(BeginTransaction(PRODUCER))
        batch = kafka_batch([b"t"], producer=(7, 0, sequence), is_transactional=True)
        stamp = ProducerStamp(7, 0, sequence, is_kafka=True, is_transactional=True)
        topic_id = self._node.log.reads.topic_id("default")
        result = await propose(Append(topic_id, Block.from_kafka(batch), stamp))
        await self.native()
        is_commit = self._source.random() < 0.5
        await propose(EndTransaction(PRODUCER, is_commit))
        if is_commit:
            self._note(result.base_offset, [InputRecord(1_000, None, b"t")])


async def read(client: Client, offset: int, end: int, size_max: int) -> list[object]:
    """Return the offsets and the records, as kafka-python parses them."""
    found: list[object] = []
    while offset < end:
        values = fetch_values(
            {"default": {0: offset}}, partition_max_bytes=size_max, isolation_level=1
        )
        partition = (await client.call(Key.FETCH, 12, values)).responses[0].partitions[0]
        assert partition.error_code == Code.NONE
        assert partition.records
        batches = READERS["kafka-python"](partition.records)
        while (batch := batches.next_batch()) is not None:
            assert batch.validate_crc()
            found += [
                (each.offset, InputRecord(each.timestamp, each.key, each.value, each.headers or ()))
                for each in batch
                if each.offset >= offset and not batch.attributes & CONTROL
            ]
            offset = batch.base_offset + batch.last_offset_delta + 1
    return found


@pytest.mark.seeds(40, sample=4)
def test_fetch_returns_the_written_records(seed: int) -> None:
    serve(partial(write_and_read, Random(seed)))


async def write_and_read(source: Random, server: Serving) -> None:
    writer = Writer(server.node, source)
    writes = [writer.native, writer.nulls, writer.gaps, writer.transaction] * 3
    source.shuffle(writes)
    for write in writes:
        await write()
    client = await server.connect()
    end = server.node.high_watermark()
    for start, size_max in ((0, 8 << 20), (source.randrange(end), source.choice((1, 200_000)))):
        assert await read(client, start, end, size_max) == [
            (offset, replace(record, headers=record.headers or ()))
            for offset, record in sorted(writer.expected.items())
            if offset >= start
        ]


@run_by(serve)
async def test_malformed_block_among_good_ones_is_refused(server: Serving) -> None:
    good = Block.from_records([b"\x0a\x01k"] * 200, ATTRIBUTE_STRUCTURED)
    await server.node.append_block(good)

    async def read_malformed(*_arguments: object, **_options: object) -> list[object]:
        [batch] = server.node.batches()
        return [batch, replace(batch, base_offset=200, frames=batch.frames[:-1])]

    server.node.calls["reads.read"].instead = read_malformed
    client = await server.connect()
    answer = await client.call(Key.FETCH, 12, fetch_values({"default": {0: 0}}))
    partition = answer.responses[0].partitions[0]
    assert partition.error_code == Code.KAFKA_STORAGE_ERROR
    assert not partition.records

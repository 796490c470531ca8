"""A transactional Kafka producer whose requests a test sends one by one."""

from collections import Counter

from distlog.server.kafka.wire.error_codes import Code
from tests.compat.kafka_parity.scenarios import fetching, instance, producing
from tests.compat.kafka_parity.transaction_scenarios import adding
from tests.simulation.shards.kafka_client import Kafka, code_in
from tests.simulation.transactions.transactional_workers import values_in
from tests.support.kafka_batches import kafka_batch


class Producer:
    """Writes to the topic t, whose partition N is on shard N.  Its methods return error codes."""

    def __init__(self, kafka, version, name="x"):
        self.kafka = kafka
        self._is_version_2 = version == 2
        self.fields = {"transactional_id": name}
        self.sequences = Counter()

    async def open(self, timeout_ms=600_000):
        values = self.fields | {"transaction_timeout_ms": timeout_ms}
        return self._take_epoch(await self.kafka.ask(0, "InitProducerId", 4, **values))

    def _take_epoch(self, answer):
        if not code_in(answer):
            self.fields |= instance(answer)
            self.sequences.clear()
        return code_in(answer)

    async def add(self, partition):
        if self._is_version_2:
            return Code.NONE
        added = adding(self.fields, {"t": [partition]})
        return await self.kafka.code(0, "AddPartitionsToTxn", 3, **added)

    async def send(self, partition, value, shard=None, sequence=None):
        name, producer_id, epoch = self.fields.values()
        stamp = producer_id, epoch, self.sequences[partition] if sequence is None else sequence
        batch = kafka_batch([value], producer=stamp, is_transactional=True)
        values = producing({"t": [partition]}, batch) | {"transactional_id": name}
        version = 12 if self._is_version_2 else 9
        shard = partition if shard is None else shard
        code = await self.kafka.code(shard, "Produce", version, **values)
        if not code:
            self.sequences[partition] += 1
        return code

    async def write(self, partition, value, shard=None):
        return await self.add(partition) or await self.send(partition, value, shard)

    async def end(self, *, commit):
        version = 5 if self._is_version_2 else 3
        answer = await self.kafka.ask(0, "EndTxn", version, **self.fields, committed=commit)
        return self._take_epoch(answer) if self._is_version_2 else code_in(answer)

    async def read(self, partition, shard=None):
        """Return the committed values; None while a transaction holds readers back."""
        values = fetching({"t": [partition]}) | {"isolation_level": 1}
        answer = await self.kafka.ask(shard or partition, "Fetch", 11, **values)
        assert not code_in(answer)
        (found,) = answer["responses"][0]["partitions"]
        is_stable = found["last_stable_offset"] == found["high_watermark"]
        return values_in(found["records"]) if is_stable else None


async def begun(shards, version, **options):
    """Return a producer whose open transaction has written "a" to shards 0 and 1."""
    producer = Producer(Kafka(shards), version)
    await producer.kafka.create("t", 0, 1)
    assert not await producer.open(**options)
    assert not await producer.write(1, b"a")
    assert not await producer.write(0, b"a")
    return producer

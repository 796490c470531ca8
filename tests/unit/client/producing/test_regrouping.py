"""A record goes to its key's partition, although the topic has changed behind its producer."""

from random import Random

import pytest

from distlog import Client, NewRecord, partition_of
from distlog.errors import InvalidRequest, ProducerFenced
from distlog.records.partitions import partition_of_key

FORMS = [{}, {}, {"headers": [("h", b"1")]}, {"headers": [("h", None)]}, {"timestamp_ms": 5}]


async def recreate(log, topic, partition_count):
    await log.delete_topic(topic)
    await log.create_topic(topic, partition_count=partition_count)


async def stored(log, topic):
    async with log.consume(topic, end="latest") as records:
        return [record async for record in records]


@pytest.mark.parametrize(("before", "after"), [(1, 8), (3, 8), (8, 3), (5, 1)])
@pytest.mark.parametrize("is_used", [False, True])
async def test_keys_follow_a_recreated_topic(distlog, before, after, is_used):
    random = Random(before * after)
    topic = distlog.topic
    async with Client(distlog.address) as log:
        await recreate(log, topic, before)
        producer = await log.producer(topic, batch_record_count=40)
        if is_used:
            await producer.produce_many([b"old"] * 20)
            await producer.flush()
        await recreate(log, topic, after)
        wanted = {}
        futures = {}
        for number in range(400):
            key = random.choice((None, b"", b"%d" % random.randrange(30)))
            named = random.choice((None, None, None, 0))
            options = random.choice(FORMS)
            futures[number] = await producer.produce(
                b"%d" % number, key=key, partition=named, **options
            )
            wanted[number] = named
            if named is None and key is not None:
                wanted[number] = partition_of_key(key, after)
        await producer.close()
        records = await stored(log, topic)
    assert sorted(int(record.value) for record in records) == list(range(400))
    for record in records:
        offset = futures[int(record.value)].result()
        assert (record.partition, record.offset) == (partition_of(offset), offset)
        assert wanted[int(record.value)] in (None, record.partition)
    for partition in range(after):
        numbers = [int(record.value) for record in records if record.partition == partition]
        assert numbers == sorted(numbers)
    assert not producer.pipeline.named_serials
    assert producer.complete_count == producer.acknowledged_count


async def test_batches_stay_whole_in_added_partitions(distlog):
    async with Client(distlog.address) as log, log.producer(distlog.topic) as producer:
        await log.add_partitions(distlog.topic, partition_count=7)
        batch = await producer.produce_batch([NewRecord(b"1", b"k"), b"2", NewRecord(None, b"k")])
        await producer.produce_many([b"plain"] * 50)
        assert len(await batch) == 3
        await producer.flush()
        records = await stored(log, distlog.topic)
    assert len(records) == 53
    partitions = {record.partition for record in records if record.value != b"plain"}
    assert partitions == {partition_of_key(b"k", 7)}


async def test_batch_fails_if_its_keys_are_separated(distlog):
    async with Client(distlog.address) as log:
        producer = await log.producer(distlog.topic, stop_on_failure=False)
        await recreate(log, distlog.topic, 8)
        batch = await producer.produce_batch([NewRecord(b"", b"%d" % key) for key in range(9)])
        with pytest.raises(InvalidRequest, match="several of now 8 partitions"):
            await producer.flush()
        assert isinstance(batch.exception(), InvalidRequest)
        offset = await (await producer.produce(b"later", key=b"k"))
        assert partition_of(offset) == partition_of_key(b"k", 8)
        assert len(await stored(log, distlog.topic)) == 1


async def test_lookup_lets_no_record_overtake(distlog):
    async with Client(distlog.address) as log:
        producer = await log.producer(distlog.topic, linger_s=600)
        await recreate(log, distlog.topic, 8)
        await producer.produce(b"1", key=b"k")
        await producer.produce(b"named", partition=7)
        await producer.produce(b"2", key=b"k")
        await producer.close()
        keyed = [record for record in await stored(log, distlog.topic) if record.key]
    partition = partition_of_key(b"k", 8)
    assert [(each.value, each.partition) for each in keyed] == [
        (b"1", partition),
        (b"2", partition),
    ]


async def test_fenced_producer_does_not_take_its_id_back(distlog):
    async with Client(distlog.address) as log:
        old = await log.producer(distlog.topic)
        new = await log.producer(distlog.topic, producer_id=old.producer_id)
        await log.add_partitions(distlog.topic, partition_count=2)
        with pytest.raises(ProducerFenced):
            await (await old.produce(b"old"))
        await new.produce(b"new")
        await new.close()
        assert [record.value for record in await stored(log, distlog.topic)] == [b"new"]

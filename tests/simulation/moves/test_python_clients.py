"""The Python client follows partitions that move."""

import asyncio
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from distlog import partition_of
from distlog.client.admin import routing_of
from distlog.client.producing import opening, pipeline
from distlog.client.shard_admin import remove_shard
from distlog.client.transport import placement
from distlog.client.transport.attempts import Deadline
from distlog.errors import (
    OutcomeUnknown,
    ProducerFenced,
    ProducerUnknown,
    RecordTooLarge,
    ShardUnavailable,
)
from distlog.server.grpc.log.produce import ProduceCalls
from distlog.state.producers import HEAD, ProducerTable
from distlog.state.shards.records import MovePhase
from tests.simulation.keys.keyed import INDEXED
from tests.simulation.moves import moving
from tests.simulation.shards.python_clients import (
    any_client,
    records_in,
    released_client,
    values_in,
)
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

three_shards = run_by(sharded, 3, node_count=1)
KEYS = [b"%d" % number for number in range(12)]


@contextmanager
def losing_responses(is_lost):
    """Let nodes write, and then answer OutcomeUnknown if `is_lost()`."""

    def lossy(write):
        async def call(*arguments):
            result = await write(*arguments)
            if is_lost():
                raise OutcomeUnknown("the response is lost")
            return result

        return call

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ProduceCalls, "acknowledged", lossy(ProduceCalls.acknowledged))
        yield


async def writer(client, way):
    """Return a function that writes one value to the topic t."""
    producer = await client.producer("t")
    offsets = count()

    async def write(value):
        match way:
            case "producer":
                await (await producer.produce(value))
            case "batch":
                await (await producer.produce_batch([value]))
            case "single":
                await client.produce("t", value)
            case "conditional":
                await client.produce("t", value, expected_offset=next(offsets))
            case _:
                async with client.transaction() as transaction:
                    transaction.produce("t", value)

    return write


each_way = pytest.mark.parametrize(
    "way", ["producer", "batch", "single", "conditional", "transaction"]
)


async def in_doubt_during(change, write):
    """Await `write`, which gets no acknowledgement until `change` is made."""
    with losing_responses(lambda: True):
        writing = asyncio.create_task(write)
        await asyncio.sleep(0.2)
        await change
    return await writing


async def retire(shards, number):
    async with any_client(shards, 0) as admin:
        await remove_shard(routing_of(admin), number, Deadline(30))
    shards[number].kill_all()


@run_by(sharded, 2, node_count=1)
async def test_redirects_until_the_timeout_are_an_outage(shards, *, monkeypatch):
    async with any_client(shards, timeout_s=1.5) as client:
        await client.create_topic("t", configs=INDEXED)
        await client.produce("t", b"first", key=b"k", if_offset=-1)
        await moving.move(shards, "t", to=1)
        outdated = routing_of(client).shards.placements["t"]

        async def ask(*_arguments):
            return outdated._replace(asked_at=asyncio.get_running_loop().time())

        monkeypatch.setattr(placement, "_ask", ask)
        for call in (
            lambda: client.history("t", b"k"),
            lambda: client.produce("t", b"v", key=b"k", if_offset=0),
            lambda: client.produce("t", b"v"),
            lambda: anext(client.consume("t", partition=0, start=0)),
        ):
            with pytest.raises(ShardUnavailable, match="partition 0 of t is moving"):
                await call()


@run_by(sharded, 2, node_count=1)
async def test_redirects_of_a_record_in_doubt_are_an_outage(shards, *, monkeypatch):
    async with any_client(shards) as client:
        await client.create_topic("t")
        producer = await client.producer("t", delivery_timeout_s=30, stop_on_failure=True)
        outdated = routing_of(client).shards.placements["t"]

        async def ask(*_arguments):
            return outdated._replace(asked_at=asyncio.get_running_loop().time())

        async def write():
            await (await producer.produce(b"in doubt"))

        monkeypatch.setattr(placement, "_ask", ask)
        with pytest.raises(OutcomeUnknown, match="partition 0 of t is moving"):
            await in_doubt_during(moving.move(shards, "t", to=1), write())
        assert isinstance(producer.failure, ShardUnavailable)


@each_way
@run_by(sharded, 1, node_count=1)
async def test_write_in_doubt_is_stored_once(shards, *, way):
    async with any_client(shards) as client:
        await client.create_topic("t")
        write = await writer(client, way)
        await write(b"first")
        await shards.add()
        for number, target in enumerate((1, 0, 1)):
            await in_doubt_during(moving.move(shards, "t", to=target), write(KEYS[number]))
        await write(b"last")
        assert await values_in(client) == [b"first", *KEYS[:3], b"last"]


@pytest.mark.parametrize("way", ["producer", "single"])
@three_shards
async def test_write_in_doubt_stays_out_of_a_new_topic(shards, *, way):
    async def create_again():
        await client.delete_topic("t")
        await client.create_topic("t", shards=2)

    async with any_client(shards) as client:
        await client.create_topic("t", shards=1)
        write = await writer(client, way)
        with pytest.raises(OutcomeUnknown):
            await in_doubt_during(create_again(), write(b"old"))
        assert await values_in(client) == []


@pytest.mark.parametrize("way", ["producer", "single"])
@three_shards
async def test_write_in_doubt_follows_a_topic_that_was_created_again(shards, *, way):
    async with any_client(shards) as client, any_client(shards) as admin:
        await admin.create_topic("t", shards=1)
        write = await writer(client, way)
        await write(b"deleted")
        await admin.delete_topic("t")
        await admin.create_topic("t", shards=1)
        await write(b"first")
        await in_doubt_during(moving.move(shards, "t", to=2), write(b"second"))
        assert await values_in(client) == [b"first", b"second"]


@pytest.mark.sampled
@each_way
@three_shards
async def test_released_client_follows(shards, *, way):
    async with released_client(shards[0].leader()) as client:
        await client.create_topic("t", shards=0)
        write = await writer(client, way)
        for number, target in enumerate((1, 2, 1, 0)):
            with moving.held(MovePhase.SEALED):
                await moving.start(shards, "t", to=target)
                await moving.reach(shards, MovePhase.SEALED)
                writing = asyncio.create_task(write(KEYS[number]))
                await asyncio.sleep(0.5 * number)
            await writing
            await moving.finish(shards)
        await in_doubt_during(moving.move(shards, "t", to=1), write(KEYS[4]))
        assert await values_in(client) == KEYS[:5]


@three_shards
async def test_transactions_in_doubt(shards):
    async def transact(*topics, offsets=None):
        async with client.transaction() as transaction:
            for topic in topics:
                transaction.produce(topic, b"x")
            if offsets:
                transaction.commit_offsets("g", offsets)

    async with any_client(shards) as client:
        await client.create_topic("t", shards=0)
        await client.create_topic("u", shards=0)
        with_offsets = transact("t", "u", offsets={("t", 0): 0})
        await in_doubt_during(moving.move(shards, "t", "u", to=1), with_offsets)
        with pytest.raises(OutcomeUnknown, match="separated"):
            await in_doubt_during(moving.move(shards, "t", to=2), transact("t", "u"))
        assert await values_in(client) == await values_in(client, "u") == [b"x", b"x"]


@pytest.mark.sampled
@pytest.mark.parametrize("idle_s", [0, 40])
@pytest.mark.parametrize("way", ["producer", "single", "transaction"])
@run_by(sharded, 2, node_count=1)
async def test_idle_clients_outlast_their_shard(shards, *, way, idle_s):
    async with any_client(shards, 1) as client, any_client(shards, 1) as reader:
        await client.create_topic("t", shards=1)
        write = await writer(client, way)
        await write(b"before")
        consumer = reader.consume("t")
        assert (await anext(consumer)).value == b"before"
        await shards.add()
        await moving.move(shards, "t", to=2)
        await retire(shards, 1)
        await asyncio.sleep(idle_s)
        async with asyncio.timeout(0.5):
            await write(b"after")
            assert (await reader.read("t", 1)).value == b"after"
            assert (await anext(consumer)).value == b"after"


@run_by(sharded, 2, node_count=1)
async def test_new_shard_takes_the_number_of_a_removed_one(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", shards=1)
        writers = [await writer(client, way) for way in ("producer", "single")]
        await asyncio.gather(*(write(b"before") for write in writers))
        await moving.move(shards, "t", to=0)
        await retire(shards, 1)
        await asyncio.sleep(10)
        await shards.add(number=1, names=("new",))
        await moving.move(shards, "t", to=1)
        await asyncio.gather(*(write(b"after") for write in writers))
        assert await values_in(client) == [b"before", b"before", b"after", b"after"]


@pytest.mark.parametrize("ends_with", [moving.finish, moving.cancel])
@three_shards
async def test_calls_end_with_the_cutover(shards, *, ends_with):
    async with any_client(shards) as client:
        await client.create_topic("t", shards=1)
        writers = [await writer(client, way) for way in ("producer", "single", "transaction")]
        await writers[0](b"x")
        with moving.held(MovePhase.SEALED):
            await moving.start(shards, "t", to=2)
            await moving.reach(shards, MovePhase.SEALED)
            reads = client.describe_topic("t"), client.read("t", 0), values_in(client)
            calls = asyncio.gather(*reads, *(write(b"x") for write in writers))
            await asyncio.sleep(0.45)
            if ends_with is moving.cancel:
                await moving.cancel(shards)
        if ends_with is moving.finish:
            await moving.finish(shards)
        async with asyncio.timeout(0.15):
            await calls
        assert await values_in(client) == [b"x"] * 4


@pytest.mark.parametrize("has_rule", [True, False])
@three_shards
async def test_fence_moves_with_the_partition(shards, *, has_rule, monkeypatch):
    if not has_rule:
        monkeypatch.setattr(ProducerTable, "fences", lambda table: [])
    async with any_client(shards) as client:
        await client.create_topic("t", shards=1)
        old = await client.producer("t")
        new = await client.producer("t", producer_id=old.producer_id)
        await moving.move(shards, "t", to=2)
        await retire(shards, 1)
        with suppress(ProducerFenced, OutcomeUnknown):
            await (await old.produce(b"zombie"))
        await (await new.produce(b"new"))
        assert isinstance(old.failure, ProducerFenced) == has_rule
        assert await values_in(client) == ([b"new"] if has_rule else [b"zombie", b"new"])


@pytest.mark.parametrize("has_rule", [True, False])
@three_shards
async def test_takeover_after_the_seal_fences_at_the_target(shards, *, has_rule, monkeypatch):
    if not has_rule:
        monkeypatch.setattr(opening, "require_served", lambda *_: asyncio.sleep(0))
    async with any_client(shards) as client:
        await client.create_topic("t", shards=1)
        old = await client.producer("t")
        await (await old.produce(b"old"))
        with moving.held(MovePhase.SEALED):
            await moving.start(shards, "t", to=2)
            await moving.reach(shards, MovePhase.SEALED)
            takeover = asyncio.ensure_future(client.producer("t", producer_id=old.producer_id))
            await asyncio.sleep(2)
        new = await takeover
        with suppress(ProducerFenced):
            await (await old.produce(b"zombie"))
        await (await new.produce(b"new"))
        zombies = [] if has_rule else [b"zombie"]
        assert await values_in(client) == [b"old", *zombies, b"new"]


@three_shards
async def test_id_lives_as_long_as_its_home(shards, *, monkeypatch):
    def last_used_ms():
        (row,) = shards[1].leader().replica.state_machine.producers.capture()
        return HEAD.unpack_from(row)[1]

    monkeypatch.setattr(pipeline, "KEEP_ALIVE_INTERVAL_S", 5)
    async with any_client(shards) as client:
        await client.create_topic("t", partition_count=2, shards=1)
        producer = await client.producer("t", partition=1)
        first_id = producer.producer_id
        opened_ms = last_used_ms()
        await moving.move(shards, "t", to=2)
        await (await producer.produce(b"moved"))
        await asyncio.sleep(11)
        assert last_used_ms() - opened_ms == pytest.approx(10_000, abs=500)
        await retire(shards, 1)
        with pytest.raises(ProducerUnknown):
            await client.producer("t", producer_id=first_id)
        # After a refused record the producer needs a new epoch, which only its home could give.
        await client.configure_topic("t", record_size_max=100)
        with pytest.raises(RecordTooLarge):
            await (await producer.produce(bytes(200)))
        assert await (await producer.produce(b"small")) == 1
        assert producer.producer_id != first_id
        await producer.abort()


@three_shards
async def test_down_shard_does_not_delay_a_moved_partition(shards):
    async with any_client(shards) as client:
        await client.create_topic("t", partition_count=2, shards=[1, 2])
        at = {each.shard: each.partition for each in (await client.describe_topic("t")).partitions}
        producer = await client.producer("t")
        await (await producer.produce(b"x", partition=at[2]))
        await moving.move(shards, "t", to=0, partitions=(at[1],))
        shards[2].kill_all()
        held = await producer.produce(b"x", partition=at[2])
        async with asyncio.timeout(0.5):
            assert await (await producer.produce(b"x", partition=at[1])) == 0
        await shards.restart_all()
        assert await held == 1


async def move_with_a_fault(shards, client):
    """Move some partitions of t, or all of u.  A leader may crash, or the move be cancelled."""
    random = shards.random
    topic = random.choice("ttu")
    placement = [each.shard for each in (await client.describe_topic(topic)).partitions]
    source = random.choice(placement)
    target = random.choice([each for each in range(3) if each != source])
    partitions = [number for number, each in enumerate(placement) if each == source]
    if topic == "t":
        partitions = random.sample(partitions, random.randint(1, len(partitions)))
    phase = random.choice((MovePhase.SEALED, MovePhase.COMMITTED))
    with moving.held(phase):
        await moving.start(shards, topic, to=target, partitions=tuple(sorted(partitions)))
        await moving.reach(shards, phase)
        await asyncio.sleep(random.choice((0, 0, 1.5)))
        if phase is MovePhase.SEALED and random.random() < 0.3:
            await moving.cancel(shards)
            return
    if random.random() < 0.6:
        shards[random.choice((0, source, target))].leader().crash()
    await moving.finish(shards)
    await shards.restart_all()
    await shards.ready()


async def work_through_moves(shards):
    random = shards.random
    written = {}
    transacted = []
    is_over = False

    async def pipelined():
        offsets = {}
        async with client.producer("t", batch_record_count=2) as producer:
            identity = producer.producer_id, producer.epoch
            while not is_over:
                for key in random.sample(KEYS, 4):
                    value = b"p%06d" % len(offsets)
                    offsets[value] = await producer.produce(value, key=key)
                await asyncio.sleep(random.choice((0.001, 0.3)))
        assert (producer.producer_id, producer.epoch) == identity
        written.update({value: offset.result() for value, offset in offsets.items()})

    async def single(name):
        numbers = count()
        while not is_over:
            value = b"%s%06d" % (name, next(numbers))
            written[value] = await client.produce("t", value, key=random.choice(KEYS))
            await asyncio.sleep(0.15)

    async def transact():
        while not is_over:
            transacted.append(b"%d" % len(transacted))
            async with client.transaction() as transaction:
                transaction.produce("u", transacted[-1], partition=0)
                transaction.produce("u", transacted[-1], partition=1)
            await asyncio.sleep(0.15)

    async def follow(found, **options):
        async with client.consume("t", **options) as records:
            async for record in records:
                found.append(record.value)

    async with any_client(shards, timeout_s=120) as client, any_client(shards) as admin:
        await admin.create_topic("t", partition_count=3, shards=random.randrange(3))
        await admin.create_topic("u", partition_count=2, shards=random.randrange(3))
        table = await client.table("t")
        alone = []
        in_group = []
        readers = asyncio.gather(follow(alone), follow(in_group, group="g"))
        writers = asyncio.gather(pipelined(), single(b"a"), single(b"b"), transact())
        with losing_responses(lambda: random.random() < 0.25):
            for _ in range(6):
                await asyncio.sleep(random.uniform(0, 1))
                await move_with_a_fault(shards, admin)
        is_over = True
        await writers
        records = await records_in(admin)
        stored = sorted((each.value, each.partition, each.offset) for each in records)
        assert stored == sorted((value, partition_of(at), at) for value, at in written.items())
        for partition in range(3):
            offsets = [at for value, each, at in stored if each == partition and value[:1] == b"p"]
            assert offsets == sorted(offsets)
        for partition in range(2):
            assert await values_in(admin, "u", partition=partition) == transacted
        newest = {each.key: each.value for each in records}
        await shards.wait_until(lambda: set(alone) == set(in_group) == set(written), "all is read")
        await shards.wait_until(lambda: dict(table) == newest, "the table is current")
        assert not readers.done(), readers.exception()
        assert sorted(alone) == sorted(set(in_group)) == sorted(written)
        assert dict(table) == newest
        readers.cancel()
        with suppress(asyncio.CancelledError):
            await readers


@pytest.mark.seeds(20, sample=1)
def test_moves_lose_and_repeat_no_record(seed):
    sharded(work_through_moves, 3, seed)

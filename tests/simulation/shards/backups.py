"""Backs simulated shards up, and restores them beside the old ones."""

from dataclasses import replace
from random import Random

from distlog.api.log.v1 import log_pb2
from distlog.backup.repository import Repository
from distlog.backup.restore import Target, restore
from distlog.backup.shared_instant import SharedInstant
from distlog.backup.upload import Upload
from distlog.client.admin import routing_of
from distlog.records.block import Block
from distlog.state.commands import ProducerStamp
from distlog.state.transaction_commands import Participant, TransactionalProducer
from distlog.storage.segment_object import decode_segments
from tests.simulation.backups.instants import Instant, Replay, ignore
from tests.simulation.shards.python_clients import any_client
from tests.support.faulty_store import FaultyStore
from tests.support.kafka_batches import kafka_batch
from tests.support.simulated_shards import SimulatedShards
from tests.support.stories import wait_for_leader


async def instants_of(shards):
    """Pull one instant from a random node of each shard.  Raises NodeFailed."""
    async with any_client(shards) as client:
        routing = routing_of(client)
        routings = {each: routing.of_shard(each) for each in await routing.shard_numbers()}
        sources = {each: shards.random.choice(shards[each].used()).address for each in routings}
        return [await _pull(call) for call in await SharedInstant(routings).open(sources)]


async def _pull(call):
    async def ask(step, segment=0):
        return await call.ask(log_pb2.BackupRequest(step=step, segment=segment), 5)

    head = await ask(log_pb2.BACKUP_STEP_CHECKPOINT)
    instant = Instant(head.cluster_id, head.raft_index, head.time_ms, head.data, {})
    for number, segment in enumerate(decode_segments((await ask(log_pb2.BACKUP_STEP_LIST)).data)):
        instant.objects[segment] = (await ask(log_pb2.BACKUP_STEP_READ, number)).data
    call.cancel()
    return replace(instant, shard=call.shard, shard_ids=dict(head.shard_ids))


async def back_up(shards, absent=None):
    """Return a new repository with one backup, which may lack a shard."""
    repository = Repository(FaultyStore())
    streams = [Replay(each) for each in await instants_of(shards) if each.shard != absent]
    Upload(repository, ignore).take(*streams)
    return repository


def copy_out(disk, path, target):
    if disk.is_directory(path):
        target.mkdir(parents=True)
        for name in disk.list_directory(path):
            copy_out(disk, f"{path}/{name}", target / name)
    else:
        file = disk.open(path, writable=False)
        target.write_bytes(file.read_at(0, file.size()))
        file.close()


def second_cluster(shards):
    """Return another cluster on the same network, which has no shards yet."""
    new = SimulatedShards(shards.loop, shards.random.getrandbits(64))
    new.network = shards.network
    new.groups = shards.groups
    return new


def restore_group(new, repository, number, name, **options):
    """Create a stopped group of one node from the newest backup.  `options` are for `Target`."""
    stores = {name: options["history"]} if "history" in options else {}
    group = new.create(number, names=(name,), stores=stores)
    machine = group.machines[name]
    target = Target(machine.disk, "data", name, clock=machine.clock, **options)
    contents = repository.contents(repository.choose(None), number)
    restore(repository, contents, target, Random(new.random.getrandbits(64)), ignore)
    return group


async def restored(shards, repository, numbers=None, prefix="r", **options):
    """Restore all shards, or some, and wait until they have applied all metadata."""
    new = second_cluster(shards)
    for number in numbers or shards.by_number:
        await restore_group(new, repository, number, f"{prefix}{number}", **options).start()
    await new.ready()
    for group in new:
        await group.leader().ask(lambda log: log.shards.catch_up())
    return new


class Transactions:
    """A Kafka producer that writes each value to all partitions of a topic."""

    def __init__(self, shards, topic):
        self._shards = shards
        self._topic = topic
        self._producer = None
        self._sequence = 0

    async def write(self, value):
        first = await wait_for_leader(self._shards[0])
        if self._producer is None:
            opened = await first.transactions.open_producer(TransactionalProducer("id"), 600_000, 1)
            self._producer = TransactionalProducer("id", opened.producer_id, opened.epoch)
        topic = self._shards[0].leader().replica.state_machine.topic_by_name(self._topic)
        added = [Participant(*each.name) for each in topic.partitions]
        await first.transactions.begin(self._producer, 1, added)
        header = (self._producer.producer_id, self._producer.epoch, self._sequence)
        self._sequence += 1
        block = Block.from_kafka(kafka_batch([value], producer=header, is_transactional=True))
        stamp = ProducerStamp(*header, is_kafka=True, is_transactional=True)
        for each in topic.partitions:
            log = await wait_for_leader(self._shards[each.shard])
            await log.writes.propose_append(each.name, block, stamp)

    async def end(self, *, commit):
        first = await wait_for_leader(self._shards[0])
        await first.transactions.end(self._producer, 1, commit=commit)

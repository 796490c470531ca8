"""Faults hit the entry and the target of relayed calls.  No record is lost, doubled or moved."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.errors import NoLeader, NotLeader, NotRelayed, OutcomeUnknown, ShuttingDown
from tests.simulation.relaying.entries import Entries
from tests.support.simulated_shards import sharded

# These errors promise that the node has written nothing.
NOT_WRITTEN = (NotRelayed, NotLeader, NoLeader, ShuttingDown, ConnectionRefusedError)
SIZES = (0, 0, 0, 0, 0, 0, 5000, 70_000)
STREAM_LENGTH = 4


class Clients:
    """An idempotent writer, a writer that repeats only refused records, and a reader."""

    def __init__(self, shards, entries):
        self._shards = shards
        self._entries = entries
        self.is_over = False
        self.entry = None
        self.choose_entry()
        # The records by their acknowledged offsets.
        self.acknowledged = {}
        self.sequence = 0
        self.read = []
        self.unknown_count = 0

    def choose_entry(self):
        machines = self._shards[len(self._shards) - 1].machines.values()
        others = [each for each in machines if each is not self._shards[0].leader()]
        self.entry = self._shards.random.choice(others)

    async def _call(self, method, requests, take):
        """Return whether the call may have had an effect."""
        try:
            await self._entries.call(self.entry, "leader", method, requests, take)
        except NOT_WRITTEN:
            return False
        except OutcomeUnknown:
            self.unknown_count += 1
        finally:
            await asyncio.sleep(0.1)
        return True

    def _acknowledge(self, record, data):
        offset = log_pb2.ProduceResponse.FromString(data).offset
        assert self.acknowledged.setdefault(offset, record) == record

    async def write_streams(self):
        opened = log_pb2.OpenProducerResponse()
        while not opened.producer_id:
            await self._call(
                "OpenProducer", [log_pb2.OpenProducerRequest()], opened.ParseFromString
            )
        stamp = {"producer_id": opened.producer_id, "producer_epoch": opened.epoch}

        def take(data):
            self._acknowledge(streamed(self.sequence), data)
            self.sequence += 1

        while not self.is_over:
            requests = [
                log_pb2.ProduceRequest(record=streamed(each), sequence=each, **stamp)
                for each in range(self.sequence, self.sequence + STREAM_LENGTH)
            ]
            await self._call("ProduceStream", requests, take)

    async def write_singly(self):
        number = 0
        while not self.is_over:
            record = b"single %d" % number
            requests = [log_pb2.ProduceRequest(record=record)]
            if await self._call("Produce", requests, partial(self._acknowledge, record)):
                number += 1

    async def follow(self):
        def take(data):
            response = log_pb2.ConsumeResponse.FromString(data)
            assert response.offset == len(self.read)
            self.read.append(response.record)

        while True:
            await self._call("ConsumeStream", [log_pb2.ConsumeRequest(offset=len(self.read))], take)


def streamed(sequence):
    return b"stream %d" % sequence + bytes(SIZES[sequence % len(SIZES)])


async def strike(shards, clients, role, fault):
    """Hit one end while the entry relays a write."""
    clients.choose_entry()
    entry = clients.entry
    begun = entry.node.pipes.begun_counts
    wanted = begun["entry"] + shards.random.randint(3, 8)
    assert await shards.wait_until(lambda: begun["entry"] >= wanted, "writes", step_s=0.002)
    await asyncio.sleep(shards.random.uniform(0, 0.01))
    victim = entry if role == "entry" else shards[0].leader()
    if fault == "isolate":
        shards.network.partition([victim.name], shards.machines.keys() - {victim.name})
    else:
        getattr(victim, fault)()
    await asyncio.sleep(shards.random.choice((0.1, 2, 8) if fault == "isolate" else (0.1, 1)))
    shards.heal()
    await shards.restart_all()
    await shards.ready()


@pytest.mark.seeds(20, sample=1)
@pytest.mark.parametrize("shard_count", [1, 2], ids=["through a follower", "through a shard"])
def test_records_survive_faults_of_both_ends(seed, shard_count):
    async def story(shards):
        entries = Entries(shards)
        for _ in range(shard_count):
            await entries.add_shard()
        clients = Clients(shards, entries)
        following = asyncio.create_task(clients.follow())
        async with asyncio.timeout(600), asyncio.TaskGroup() as writers:
            writers.create_task(clients.write_streams())
            writers.create_task(clients.write_singly())
            for fault in shards.random.sample(["kill", "crash", "isolate"], 3):
                for role in ("entry", "target"):
                    await strike(shards, clients, role, fault)
            clients.is_over = True
        await asyncio.sleep(15)
        following.cancel()
        with suppress(asyncio.CancelledError):
            await following
        await asyncio.sleep(1)

        assert clients.sequence >= STREAM_LENGTH
        assert clients.unknown_count >= 2
        assert clients.acknowledged.items() <= dict(enumerate(clients.read)).items()
        assert len(set(clients.read)) == len(clients.read)
        in_order = [each for each in clients.read if each.startswith(b"stream")]
        assert in_order == [streamed(each) for each in range(len(in_order))]
        for machine in shards.machines.values():
            assert not machine.node.pipes.held_size
            assert not any(machine.node.pipes.open_counts.values())

    sharded(story, 0, seed)

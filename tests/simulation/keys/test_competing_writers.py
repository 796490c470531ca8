"""Conditional writers compete during faults, elections, moves and Kafka's batches.

Only the leader checks a condition.  So each record carries the offset that its writer expected, and
the log shows whether that was its key's last record.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from distlog.client.producing import conditional_records
from distlog.cluster.keys import conditions
from distlog.errors import DistlogError, KeyChanged, OutcomeUnknown
from tests.simulation.faults import Faults
from tests.simulation.keys.keyed import INDEXED, kafka_write
from tests.simulation.moves import moving
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated

CONTESTED = (b"a", b"b", b"c")
# Each of these keys has one writer.
OWN = (b"own", b"shares-1", b"shares-2")
WRITER_COUNT = 4
FAULTS_S = 8


@pytest.fixture(autouse=True)
def share_despite_conflicts(monkeypatch):
    monkeypatch.setattr(conditional_records, "ALONE_COUNT", 0)


class Competition:
    def __init__(self, groups):
        self.groups = groups
        self.random = groups[0].random
        # By the name of a write: "written", "refused" or "unknown".
        self.outcomes = {}
        self.conflict_count = 0
        self.is_over = False

    async def run(self, disturb):
        services = {}
        async with client_of(self.groups[0], services=services) as client:
            await client.create_topic("t", segment_size_max=4096, configs=INDEXED)
            async with asyncio.TaskGroup() as tasks:
                for number in range(WRITER_COUNT):
                    tasks.create_task(self._write(number, services))
                tasks.create_task(self._write_together(services))
                tasks.create_task(self._write_batches())
                await disturb()
                await asyncio.sleep(1)
                self.is_over = True
            await self._check(client)

    async def _write(self, number, services):
        # Writer 0 has a key of its own.
        choices = CONTESTED if number else OWN[:1]
        async with client_of(self.groups[0], services=services, timeout_s=20) as client:
            for turn in count():
                if self.is_over:
                    return
                await asyncio.sleep(self.random.uniform(0, 0.2))
                keys = set(self.random.choices(choices, k=self.random.choice((1, 1, 2))))
                name = b"%d.%d" % (number, turn)
                with suppress(DistlogError):
                    lasts = await self._last_offsets(client, sorted(keys))
                    with self._noting_outcome(keys, name):
                        async with client.transaction() as writes:
                            for key, seen in lasts.items():
                                writes.produce(
                                    "t", b"%d %s" % (seen, name), key=key, if_offset=seen
                                )

    async def _write_together(self, services):
        """Let concurrent calls of one client share transactions, sometimes with a contested key."""

        async def produce(key, seen, name):
            with suppress(DistlogError), self._noting_outcome([key], name):
                await client.produce("t", b"%d %s" % (seen, name), key=key, if_offset=seen)

        async with client_of(self.groups[0], services=services, timeout_s=20) as client:
            for turn in count():
                if self.is_over:
                    return
                await asyncio.sleep(self.random.uniform(0, 0.4))
                keys = [*OWN[1:], *self.random.sample(CONTESTED, self.random.randrange(2))]
                with suppress(DistlogError):
                    lasts = await self._last_offsets(client, keys)
                    await asyncio.gather(*(produce(*each, b"%d" % turn) for each in lasts.items()))

    async def _last_offsets(self, client, keys):
        address = self.random.choice(list(self.groups[0].machines.values())).address
        lasts = {key: await client.last_record("t", key, prefer=address) for key in keys}
        return {key: -1 if last is None else last.offset for key, last in lasts.items()}

    @contextmanager
    def _noting_outcome(self, keys, name):
        outcome = "refused"
        try:
            yield
            outcome = "written"
        except OutcomeUnknown:
            outcome = "unknown"
        except KeyChanged:
            self.conflict_count += 1
            is_contested = set(keys).isdisjoint(OWN)
            assert is_contested or "unknown" in self.outcomes.values(), "a false conflict"
        finally:
            self.outcomes |= {(key, name): outcome for key in keys}

    async def _write_batches(self):
        while not self.is_over:
            await asyncio.sleep(self.random.uniform(0, 0.15))
            keys = [b"other", self.random.choice((*CONTESTED, None))]
            for leader in filter(None, (group.leader() for group in self.groups)):
                with suppress(DistlogError, ConnectionError, TimeoutError):
                    async with asyncio.timeout(1):
                        await leader.ask(lambda log, keys=keys: kafka_write(log, keys))

    async def _check(self, client):
        histories = {key: [] for key in (*CONTESTED, *OWN)}
        copies = Counter()
        async for record in client.consume("t", end="latest"):
            history = histories.get(record.key, [])
            if record.value != b"kafka":
                seen, name = record.value.split()
                assert int(seen) == (history[-1].offset if history else -1), "a lost update"
                copies[record.key, name] += 1
            history.append(record)
        allowed = {"written": (1,), "refused": (0,), "unknown": (0, 1)}
        for write, outcome in self.outcomes.items():
            assert copies[write] in allowed[outcome], (write, outcome)
        for machine in self.groups[0].machines.values():
            for key, history in histories.items():
                assert await client.history("t", key, prefer=machine.address) == history
        assert copies.total() > WRITER_COUNT


async def compete_under_faults(cluster):
    async def disturb():
        faults = Faults(cluster)
        await faults.run(cluster.loop.time() + FAULTS_S)
        await faults.heal()
        await asyncio.sleep(2)

    await Competition([cluster]).run(disturb)


@pytest.mark.seeds(60, sample=4)
def test_no_update_is_lost_under_faults(seed):
    simulated(compete_under_faults, seed=seed)


@pytest.mark.seeds(20, sample=1)
def test_no_update_is_lost_during_moves(seed):
    async def story(shards):
        async def crash_a_leader():
            await asyncio.sleep(shards[0].random.uniform(0, 2))
            if leader := shards[shards[0].random.randrange(2)].leader():
                leader.crash()
            await asyncio.sleep(1)
            await shards.restart_all()

        async def disturb():
            for target in 1, 0:
                await asyncio.sleep(1)
                await moving.start(shards, "t", to=target)
                await crash_a_leader()
                await moving.finish(shards)

        await Competition(list(shards)).run(disturb)

    sharded(story, seed=seed)


def test_simulation_finds_a_leader_that_ignores_its_proposals(monkeypatch):
    monkeypatch.setattr(conditions, "appended_blocks", lambda _command: ())

    async def story(cluster):
        for machine in cluster.machines.values():
            machine.slow_disk = True
        with pytest.raises(AssertionError, match="a lost update"):
            await Competition([cluster]).run(lambda: asyncio.sleep(4))

    simulated(story)

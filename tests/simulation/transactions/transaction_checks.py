"""Reads the output of transactional workers, and checks that each input has one result."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from distlog.cluster.reads.status import Consistency
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import DistlogError
from distlog.records.kafka.fetching import kafka_frames
from distlog.records.partitions import TopicPartition
from tests.simulation.transactions.transactional_workers import (
    OUTPUT,
    PARTITIONS,
    Outcomes,
    group_of,
    values_in,
)
from tests.support.simulated_cluster import Machine, PowerCut, SimulatedCluster
from tests.support.stories import log_of, wait_for_leader


class Reader:
    """Follows one output partition, at one node after the other."""

    def __init__(self, partition: int) -> None:
        self.name = TopicPartition(OUTPUT, partition)
        self.offset = 0
        self.values: list[bytes] = []

    async def follow(self, cluster: SimulatedCluster) -> None:
        while True:
            await asyncio.sleep(0.03)
            with suppress(DistlogError, OSError, PowerCut):
                async with asyncio.timeout(0.3):
                    await cluster.random.choice(cluster.used()).ask(self.read)

    async def read(self, log: ReplicatedLog) -> None:
        await log.reads.wait_for(self.name, self.offset)
        batches = await log.reads.read(
            self.name, self.offset, size_max=999, consistency=Consistency.LOCAL
        )
        for batch in batches:
            self.values += values_in(b"".join(kafka_frames(batch, self.offset, 1 << 20)))
            self.offset = batch.next_offset

    async def read_all(self, machine: Machine) -> list[bytes]:
        while self.offset < log_of(machine).reads.extent(self.name).stable_offset:
            await machine.ask(self.read)
        return self.values


async def check_results(
    cluster: SimulatedCluster, outcomes: Outcomes, followed: Sequence[list[bytes]]
) -> None:
    """Compare the values of the output partitions with the offsets and the known outcomes."""
    fail = cluster.watch.fail
    log = await wait_for_leader(cluster)
    for partition in PARTITIONS:
        found = await log.groups.offsets.committed(group_of(partition))
        offset = sum(each.offset for each in found.values())
        for values in followed:
            inputs = [n for source, n, _ in map(_numbers, values) if source == partition]
            if inputs != list(range(offset)):
                fail(f"not exactly once: {offset} inputs were consumed, the output has {inputs}")
    visible = [{_numbers(value)[2] for value in values} for values in followed]
    for problem, numbers in {
        "aborted read": set.union(*visible) - outcomes.commit_sent,
        "lost": outcomes.committed - set.union(*visible),
        "torn": set.union(*visible) - set.intersection(*visible),
    }.items():
        if numbers:
            fail(f"{problem}: transactions {sorted(numbers)}")


def _numbers(value: bytes) -> tuple[int, ...]:
    """Return the input's partition and offset, and the number of the transaction."""
    return tuple(map(int, value.split()))

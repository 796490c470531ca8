"""Producers without idempotence flood a busy node.

While no connection breaks, each record is stored once, and in its order.
"""

import asyncio
import heapq
from collections import Counter, deque
from random import Random

import pytest

from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import Overloaded
from distlog.records.kafka.fetching import kafka_frames
from distlog.records.partitions import TopicPartition
from distlog.security.authorizer import Authorizer
from distlog.server.kafka.wire.error_codes import Code
from distlog.storage.segment_files import SegmentLimits
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.scenarios import producing
from tests.compat.kafka_parity.wire import decoded, encoded
from tests.simulation.transactions.transactional_workers import values_in
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_recorder import Connection, Port
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, followers, simulated, wait_for_leader

TOPIC = "t"
PRODUCER_COUNT = 3
RECORD_COUNT = 60
# A few large records fill the proposals, and a few dozen the journal.
SMALL = ReplicatedLogSettings(proposals_size_max=60_000, journal_size_max=300_000)
SIZES = (10, 10, 3000, 20_000)
IN_FLIGHT_COUNT = 12


class Producer:
    """Writes numbers to one partition, as librdkafka does.

    It repeats a refused batch, and does not wait for the later batches.
    """

    def __init__(self, port: Port, partition: int, random: Random, timeout_ms: int) -> None:
        self._port = port
        self._partition = partition
        self._timeout_ms = timeout_ms
        self._sizes = [random.choice(SIZES) for _ in range(RECORD_COUNT)]
        # A heap of the numbers that are neither acknowledged nor in flight.
        self._unsent = list(range(RECORD_COUNT))
        self.codes: Counter[int] = Counter()

    async def run(self) -> None:
        while self._unsent:
            connection = await self._port.connect()
            await self._use(connection)
            connection.close()

    async def _use(self, connection: Connection) -> None:
        in_flight: deque[int] = deque()
        while self._unsent or in_flight:
            if len(in_flight) <= IN_FLIGHT_COUNT // 2 and self._unsent:
                # One write, so that the node receives several requests at once.
                count = min(IN_FLIGHT_COUNT // 2, len(self._unsent))
                numbers = [heapq.heappop(self._unsent) for _ in range(count)]
                in_flight += numbers
                connection.send(b"".join(map(self._request, numbers)))
            if not (frame := await connection.receive()):
                self._unsent = sorted([*self._unsent, *in_flight])
                return
            (topic,) = decoded(SCHEMAS["Produce"], 8, frame)["responses"]
            code = topic["partition_responses"][0]["error_code"]
            number = in_flight.popleft()
            self.codes[code] += 1
            if code:
                heapq.heappush(self._unsent, number)

    def _request(self, number: int) -> bytes:
        batch = kafka_batch([(b"%d" % number).ljust(self._sizes[number])])
        values = producing({TOPIC: [self._partition]}, batch) | {"timeout_ms": self._timeout_ms}
        return encoded(SCHEMAS["Produce"], 8, values)


async def started(cluster: SimulatedCluster, timeout_ms: int) -> list[Producer]:
    await (await wait_for_leader(cluster)).admin.create_topic(
        TOPIC, SegmentLimits(), partition_count=PRODUCER_COUNT
    )
    port = Port(cluster.leader(), Authorizer.open_to_all())
    await port.start()
    return [Producer(port, each, cluster.random, timeout_ms) for each in range(PRODUCER_COUNT)]


async def check_order(log: ReplicatedLog) -> None:
    for number in range(PRODUCER_COUNT):
        name = TopicPartition(TOPIC, number)
        values = []
        while len(values) < log.reads.extent(name).high_watermark:
            for batch in await log.reads.read(name, len(values), size_max=1 << 20):
                values += values_in(b"".join(kafka_frames(batch, len(values), 1 << 24)))
        assert list(map(int, values)) == list(range(RECORD_COUNT))


def codes_of(producers: list[Producer]) -> set[int]:
    return {code for each in producers for code in each.codes}


@pytest.mark.seeds(12, sample=2)
def test_busy_node_slows_producers_down(seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        producers = await started(cluster, 30_000)
        log = await wait_for_leader(cluster)
        flood = asyncio.gather(*(each.run() for each in producers))
        refusals = 0
        while not flood.done():
            # The other ports refuse at once.
            try:
                await log.writes.propose_append(DEFAULT, block(bytes(20_000)))
            except Overloaded:
                refusals += 1
            await asyncio.sleep(0.01)
        await flood
        await check_order(log)
        assert (refusals > 0, codes_of(producers)) == (True, {Code.NONE})

    simulated(story, seed=seed, replicated_log=SMALL)


@pytest.mark.seeds(12, sample=2)
@pytest.mark.parametrize("code", [Code.NOT_ENOUGH_REPLICAS, Code.KAFKA_STORAGE_ERROR])
def test_no_batch_overtakes_a_refused_one(seed: int, code: Code) -> None:
    """Room returns just after the first refusal, while later batches are on their way."""

    async def story(cluster: SimulatedCluster) -> None:
        producers = await started(cluster, 4000)
        log = await wait_for_leader(cluster)
        machine = cluster.machines["n1"]
        flood = asyncio.gather(*(each.run() for each in producers))
        await cluster.loop.until(lambda: producers[0].codes[Code.NONE] > 5)
        if code == Code.KAFKA_STORAGE_ERROR:
            machine.fill_disk(0)
        else:
            log.proposals.size_max = 1000
        await cluster.wait_until(lambda: code in codes_of(producers), "a refusal")
        machine.disk.capacity = None
        log.proposals.size_max = SMALL.proposals_size_max
        await flood
        await check_order(log)
        assert codes_of(producers) == {Code.NONE, code}

    simulated(story, ("n1",), seed, replicated_log=SMALL)


@run_by(simulated, ("n1",))
async def test_requests_behind_a_refusal_do_not_wait_again(cluster: SimulatedCluster) -> None:
    """The client would drop the connection, and repeat batches that the node may still store."""
    log = await wait_for_leader(cluster)
    port = Port(cluster.leader(), Authorizer.open_to_all())
    await log.admin.create_topic(TOPIC, SegmentLimits(), partition_count=PRODUCER_COUNT)
    await port.start()
    log.proposals.size_max = 1000
    connection = await port.connect()
    began_s = cluster.loop.time()
    batch = kafka_batch([bytes(2000)])
    timeout = {"timeout_ms": 4000}
    requests = (producing({TOPIC: [each]}, batch) | timeout for each in range(PRODUCER_COUNT))
    connection.send(b"".join(encoded(SCHEMAS["Produce"], 8, each) for each in requests))
    for _ in range(PRODUCER_COUNT):
        assert await connection.receive()
    assert cluster.loop.time() - began_s < 3
    assert not await connection.receive()


@run_by(simulated)
async def test_batches_wait_until_a_new_leader_is_ready(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic(TOPIC, SegmentLimits(), partition_count=PRODUCER_COUNT)
    successor = followers(cluster)[0]
    port = Port(successor, Authorizer.open_to_all())
    await port.start()
    for other in cluster.machines.keys() - {successor.name}:
        cluster.network.set_delay(successor.name, other, 0.05, 0.05)
    transfer = asyncio.ensure_future(log.admin.transfer_leadership(successor.name))
    await cluster.loop.until(lambda: port.log.is_elected)
    assert not port.log.is_leader
    producers = [Producer(port, each, cluster.random, 30_000) for each in range(PRODUCER_COUNT)]
    await asyncio.gather(transfer, *(each.run() for each in producers))
    await check_order(port.log)
    assert codes_of(producers) == {Code.NONE}

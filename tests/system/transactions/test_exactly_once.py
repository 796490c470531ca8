"""Kafka workers on three real nodes give each input exactly one result.

Meanwhile workers, the leader and all nodes are killed.

CI does each kind of kill once.  `--rounds 60` kills more often.
"""

import asyncio
import signal
import subprocess
import sys
from collections import Counter
from itertools import cycle, islice

import pytest
from confluent_kafka import Consumer, KafkaError, TopicPartition

from distlog import Client
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.paths import ROOT
from tests.support.process_cluster import ProcessCluster, until

PARTITION_COUNT = 4
INPUTS_PER_ROUND = 400
WORKERS = ("a", "b")


def read_committed(addresses: str) -> list[bytes]:
    """Return all results as a Kafka consumer gets them."""
    settings = {"isolation.level": "read_committed", "enable.partition.eof": True, "log_level": 0}
    consumer = Consumer({"bootstrap.servers": addresses, "group.id": "reader", **settings})
    consumer.assign([TopicPartition("results", number, 0) for number in range(PARTITION_COUNT)])
    values = []
    ended = set[int]()
    while len(ended) < PARTITION_COUNT:
        message = consumer.poll(TIMEOUT_S)
        assert message is not None, f"only the partitions {ended} have ended"
        if message.error() is None:
            values.append(message.value())
        elif message.error().code() == KafkaError._PARTITION_EOF:
            ended.add(message.partition())
    consumer.close()
    return values


class Pipeline:
    """The workers, their inputs, and the results that a gRPC reader of the topic has seen."""

    def __init__(self, client: Client, addresses: str) -> None:
        self._client = client
        self._addresses = addresses
        self.workers: dict[str, subprocess.Popen[bytes]] = {}
        self.inputs: list[bytes] = []
        self.results: list[bytes] = []

    def start(self, name: str) -> None:
        command = [
            sys.executable,
            "-m",
            "tests.system.transactions.transactional_worker",
            self._addresses,
            name,
        ]
        self.workers[name] = subprocess.Popen(command, cwd=ROOT)

    def kill(self, name: str) -> None:
        worker = self.workers.pop(name)
        worker.kill()
        worker.wait()

    def restart_hung(self) -> None:
        for name, worker in tuple(self.workers.items()):
            if worker.poll() is not None:
                assert worker.returncode == -signal.SIGALRM, f"worker {name} has failed"
                print(f"worker {name} hung in send_offsets_to_transaction")
                self.start(name)

    async def add_inputs(self) -> None:
        values = [b"%d" % (len(self.inputs) + number) for number in range(INPUTS_PER_ROUND)]
        async with self._client.transaction() as transaction:
            for value in values:
                transaction.produce("inputs", value, key=value)
        self.inputs += values

    async def follow(self) -> None:
        async for record in self._client.consume("results"):
            self.results.append(record.value)

    async def has_results(self, count: int) -> None:
        async def reached() -> bool:
            self.restart_hung()
            return len(set(self.results)) >= count

        await until(reached, f"{count} inputs have results", describe=self.describe)

    async def describe(self) -> str:
        group = await self._client.describe_group("workers")
        return f"{len(self.results)} have; {await self._client.list_transactions()}; {group}"


async def kill(what: str, cluster: ProcessCluster, pipeline: Pipeline) -> None:
    """Kill a worker, the leader or all nodes, and start them again."""
    if what in WORKERS:
        pipeline.kill(what)
        pipeline.start(what)
        return
    cluster.kill(*([await cluster.leader_of_any()] if what == "leader" else []))
    cluster.start_missing()


@pytest.mark.torture
@pytest.mark.full
def test_each_input_has_exactly_one_result(cluster: ProcessCluster, rounds: int) -> None:
    async def story(client: Client, pipeline: Pipeline) -> None:
        for topic in ("inputs", "results"):
            await client.create_topic(topic, partition_count=PARTITION_COUNT)
        for name in WORKERS:
            pipeline.start(name)
        following = asyncio.create_task(pipeline.follow())
        for what in islice(cycle(("a", "leader", "all", "b")), max(3, rounds // 2)):
            await pipeline.add_inputs()
            # The workers are in the middle of the new inputs.
            await pipeline.has_results(len(pipeline.inputs) - INPUTS_PER_ROUND + 1)
            await kill(what, cluster, pipeline)
        await pipeline.has_results(len(pipeline.inputs))

        async def is_finished() -> bool:
            pipeline.restart_hung()
            group = await client.describe_group("workers")
            return sum(each.offset or 0 for each in group.partitions) == len(pipeline.inputs)

        await until(is_finished, "the group has committed all inputs")
        wanted = Counter(pipeline.inputs)
        assert Counter(await asyncio.to_thread(read_committed, addresses)) == wanted
        assert (
            Counter([each.value async for each in client.consume("results", end="latest")])
            == wanted
        )
        assert Counter(pipeline.results) == wanted
        stored = (await client.describe_topic("results")).partitions
        assert sum(each.high_watermark for each in stored) > len(wanted), "nothing was aborted"
        following.cancel()

    async def run() -> None:
        cluster.start()
        await cluster.leader()
        async with Client(cluster.addresses) as client:
            pipeline = Pipeline(client, addresses)
            try:
                await story(client, pipeline)
            finally:
                for name in tuple(pipeline.workers):
                    pipeline.kill(name)

    addresses = cluster.serve_kafka()
    asyncio.run(run())

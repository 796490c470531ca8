"""Other clients bear the answers about groups that librdkafka needs.

`make test-with PROGRAM=clients` runs this.

monitor    for each line of stdin, print the group's state and its offset in partition 0
"""

import asyncio
from contextlib import asynccontextmanager
from urllib.request import urlopen

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition

from distlog.client import Client
from tests.clients.installing import INSTALLERS
from tests.support.process_cluster import until
from tests.system.kafka_tools import in_cluster

ANSWER_TIMEOUT_S = 90


async def prepare(client):
    await client.set_user("alice", "secret")
    await client.create_topic("words")
    for number in range(4):
        await client.produce("words", b"%d" % number)
    await client.reset_group("words", 1, topic="words")


@asynccontextmanager
async def running(program, cluster, *command):
    arguments = cluster["n1"].kafka_address, "secret", "words", *command
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*program, *arguments, stdin=pipe, stdout=pipe)
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@pytest.mark.parametrize("name", ["franz-go", "ibm-sarama", "shopify-sarama", "kafkajs"])
def test_monitor_outlives_changes_of_the_leader(make_cluster, name):
    program = INSTALLERS[name]()

    async def story(cluster, _):
        async with Client(cluster.addresses) as client:
            await prepare(client)
            async with running(program, cluster, "monitor") as process:
                for offset in range(4):
                    await client.transfer_leadership()
                    await cluster.leader()
                    await client.reset_group("words", offset, topic="words")
                    process.stdin.write(b"\n")
                    assert await process.stdout.readline() == b"Empty %d\n" % offset

    in_cluster(make_cluster, story)


@pytest.mark.parametrize("name", INSTALLERS)
async def test_consumer_starts_while_its_offset_is_unstable(make_cluster, name):
    program = INSTALLERS[name]()
    cluster = make_cluster()
    brokers = cluster.serve_kafka()
    for node in cluster:
        node.arguments += ["--http-listen", node.http_address]
    cluster.start()
    leader = cluster[await cluster.leader()]

    def answers():
        with urlopen(f"http://{leader.http_address}/metrics") as page:
            lines = page.read().decode().splitlines()
        counters = [each for each in lines if 'requests_total{api="OffsetFetch"' in each]
        return "".join(each for each in counters if float(each.split()[-1])) or None

    async with Client(cluster.addresses) as client:
        await prepare(client)
    async with AIOKafkaProducer(bootstrap_servers=brokers, transactional_id="t") as producer:
        await producer.begin_transaction()
        await producer.send_offsets_to_transaction({TopicPartition("words", 0): 2}, "words")
        async with running(program, cluster, "consume", "2") as process:
            # Only some clients ask for stable offsets.
            waits = name in ("franz-go", "ibm-sarama", "java")
            found = await until(lambda: asyncio.to_thread(answers), "an OffsetFetch")
            assert ("UNSTABLE_OFFSET_COMMIT" in found) == waits
            await producer.commit_transaction()
            assert await process.stdout.readline() == (b"2\n" if waits else b"1\n")

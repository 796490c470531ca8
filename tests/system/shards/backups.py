"""Backups of real shards: transactions to run meanwhile, and the commands."""

import asyncio
import itertools
import json
import threading

from confluent_kafka import Producer

from distlog import Client
from tests.support.backup_load import PARTITION_COUNT
from tests.support.process_cluster import until
from tests.system.commands import run

TIMEOUT_S = 60


async def transact(addresses, committed):
    """Write each number to all partitions of the ledger, and abort every fourth."""
    stopping = threading.Event()

    def work():
        settings = {"transactional.id": "billing", "log_level": 0}
        producer = Producer({"bootstrap.servers": addresses, **settings})
        producer.init_transactions(TIMEOUT_S)
        for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
            producer.begin_transaction()
            for partition in range(PARTITION_COUNT):
                producer.produce("ledger", b"%d" % number, partition=partition)
            assert producer.flush(TIMEOUT_S) == 0
            if number % 4:
                producer.commit_transaction(TIMEOUT_S)
                committed.append(b"%d" % number)
            else:
                producer.abort_transaction(TIMEOUT_S)

    working = asyncio.create_task(asyncio.to_thread(work))
    try:
        await asyncio.shield(working)
    finally:
        stopping.set()
        await working


async def back_up(cluster, url, *flags, status=0):
    done = await run("backup", url, "--server", cluster.shards[1].addresses, "--json", *flags)
    assert done.status == status, done
    return json.loads(done.output)


async def restore(new, url):
    """Restore a cluster with one node in each shard, and start it."""
    for shard, node in enumerate(new):
        flags = ("--node-id", node.node_id, "--data-dir", str(node.data_dir))
        restored = await run("restore", url, "--shard", str(shard), *flags)
        assert restored.status == 0, restored
        assert (await run("verify", str(node.data_dir))).status == 0
    new.start()
    await new.all_ready()
    async with Client(new.addresses) as client:

        async def is_settled():
            return not await client.list_transactions()

        await until(is_settled, "the aborts reach all shards")

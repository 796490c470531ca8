"""Real clusters with short journals: fill them, watch snapshot transfers, and compare nodes."""

import os
from pathlib import Path
from random import Random

from distlog.api.log.v1 import log_pb2
from distlog.client.client import Client
from tests.support.process_cluster import ProcessCluster, until
from tests.system.commands import run

JOURNAL = (
    *("--journal-size-max", "8MiB", "--checkpoint-journal-size", "1MiB"),
    *("--checkpoint-interval-s", "0.5", "--disk-reserve-size", "40MiB"),
)
RECORD_SIZE = 100_000


async def load(cluster: ProcessCluster, size: int, topic: str = "") -> None:
    """Append distinct records of about this total size."""
    random = Random(size)
    async with Client(cluster.addresses, random=Random()) as client:
        producer = await client.producer(topic)
        async with producer:
            for _ in range(0, size, RECORD_SIZE):
                await producer.produce(random.randbytes(RECORD_SIZE))


async def copy_of(cluster: ProcessCluster, node_id: str) -> log_pb2.CopyStatus | None:
    status = await cluster.status(node_id)
    return status.copy if status is not None and status.HasField("copy") else None


async def copies(cluster: ProcessCluster, node_id: str, done_size: int = 1) -> log_pb2.CopyStatus:
    """Wait until a node has copied the given amount."""

    async def has_begun() -> log_pb2.CopyStatus | None:
        copy = await copy_of(cluster, node_id)
        return copy if copy is not None and copy.done_size >= done_size else None

    return await until(has_begun, f"{node_id} copies {done_size} bytes", describe=cluster.describe)


async def check_equal(cluster: ProcessCluster, *node_ids: str) -> None:
    """Stop these nodes, or all.

    Fail unless `distlog verify` finds no faults and the same bytes everywhere.
    """
    high_watermark = await cluster.high_watermark(await cluster.leader(*node_ids))
    assert high_watermark is not None
    await cluster.reach(high_watermark, *node_ids)
    await cluster.terminate(*node_ids)
    first, *others = [str(cluster[node_id].data_dir) for node_id in node_ids or cluster.nodes]
    for other in others:
        compared = await run("verify", "--compare", first, other)
        assert compared.status == 0, compared


def flip(path: Path, position: int) -> None:
    """Flip a bit in a file that the node has open."""
    descriptor = os.open(path, os.O_RDWR)
    try:
        os.pwrite(descriptor, bytes([os.pread(descriptor, 1, position)[0] ^ 1]), position)
    finally:
        os.close(descriptor)

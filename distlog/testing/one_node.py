"""Reads and writes records at one node, and never at another."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from distlog.api.log.v1 import log_pb2
from distlog.client import Client, PartitionRange, Record, SyncClient
from distlog.client.admin import routing_of
from distlog.client.node_admin import produce_at_node
from distlog.errors import NoLeader, Unreachable

START_TIMEOUT_S = 30.0
CATCH_UP_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.02


def own_records(address: str, shard: int, topic: str, *, catches_up: bool) -> list[Record]:
    """Return a topic's records at the node of this address, one partition after the other.

    Args:
        shard: The node's shard.
        catches_up: Whether to wait until the node has all acknowledged records.
    """
    records: list[Record] = []
    with SyncClient(address) as log:
        _await_start(log, address)
        if catches_up:
            _catch_up(log, address, shard, topic)
        for each in _own_partitions(log, address, shard, topic):
            consumer = log.consume(
                topic,
                partition=each.partition,
                start=each.start_offset,
                end=each.stable_offset,
                local=True,
                prefer=address,
            )
            for batch in consumer.batches():
                # `prefer` is only a preference: the client leaves a node that fails.
                source_address, _, _remark = batch.source.partition(" ")
                if source_address != address:
                    raise Unreachable(address, "it stopped answering during the read")
                records += batch.records()
    return records


def write_once(address: str, request: log_pb2.ProduceRequest, timeout_s: float) -> int:
    """Send one Produce call to the node at this address; return the offset, or raise its error."""

    async def attempt() -> int:
        async with Client(address) as client:
            node = await routing_of(client).node_meant_by(address)
            return await produce_at_node(node, request, timeout_s)

    with SyncClient(address) as log:
        _await_start(log, address)
    # The test's own thread may run an event loop already.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, attempt()).result()


def _await_start(log: SyncClient, address: str) -> None:
    """Wait until a node answers, and has opened its files."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        # A node raises NoLeader until it has read its access rules.
        with suppress(Unreachable, NoLeader):
            if log.node_status(address).state != "starting":
                return
        time.sleep(POLL_INTERVAL_S)
    raise Unreachable(address, f"it did not answer within {START_TIMEOUT_S:g} s")


def _catch_up(log: SyncClient, address: str, shard: int, topic: str) -> None:
    wanted = [each for each in log.describe_topic(topic).partitions if each.shard == shard]
    deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
    while time.monotonic() < deadline:
        own = _own_partitions(log, address, shard, topic)
        ends = {each.partition: each.high_watermark for each in own}
        if all(ends.get(each.partition, 0) >= each.high_watermark for each in wanted):
            return
        time.sleep(POLL_INTERVAL_S)
    raise Unreachable(address, f"it did not catch up within {CATCH_UP_TIMEOUT_S:g} s")


def _own_partitions(log: SyncClient, address: str, shard: int, topic: str) -> list[PartitionRange]:
    for found in log.node_status(address).topics:
        if found.name == topic:
            return [each for each in found.partitions if each.shard == shard]
    return []

"""Reads the records that one node has, and never those of another node."""

from __future__ import annotations

import time

from distlog.client import PartitionRange, Record, SyncClient
from distlog.errors import Unreachable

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

"""Reads and writes records at one node, and never at another."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.client import Client, Record, SyncClient
from distlog.client.admin import routing_of
from distlog.client.node_admin import confirm_topic_at_node, partitions_of_node, produce_at_node
from distlog.client.transport.attempts import RETRIED
from distlog.client.transport.nodes import RemoteNode
from distlog.errors import NoLeader, Unreachable

START_TIMEOUT_S = 30.0
CATCH_UP_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.02


def own_records(address: str, topic: str, *, catches_up: bool) -> list[Record]:
    """Return a topic's records at the node of this address, one partition after the other.

    Args:
        catches_up: Whether to wait until the node has all acknowledged records.
    """
    records: list[Record] = []
    with SyncClient(address) as log:
        _await_start(log, address)
        if catches_up:
            _catch_up(address, topic)
        for each in _call_node(address, partial(partitions_of_node, topic=topic)):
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
    with SyncClient(address) as log:
        _await_start(log, address)
    return _call_node(address, lambda node: produce_at_node(node, request, timeout_s))


def _call_node[Result](address: str, call: Callable[[RemoteNode], Awaitable[Result]]) -> Result:
    async def attempt() -> Result:
        async with Client(address) as client:
            return await call(await routing_of(client).node_meant_by(address))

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


def _catch_up(address: str, topic: str) -> None:
    """Wait until a node has all acknowledged records of its shard.  Raises TopicNotFound."""
    deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(*RETRIED):
            _call_node(address, partial(confirm_topic_at_node, topic=topic))
            return
        time.sleep(POLL_INTERVAL_S)
    raise Unreachable(address, f"it did not catch up within {CATCH_UP_TIMEOUT_S:g} s")

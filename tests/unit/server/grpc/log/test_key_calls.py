"""ConsumeKey counts against the read budget, and a new cluster takes an indexed topic."""

import asyncio
from contextlib import suppress

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.base.config_names import KEY_INDEX
from distlog.base.levels import KEYS_LEVEL
from distlog.errors import NoLeader, Overloaded
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.context import CallIn, Origin
from distlog.server.grpc.handling.read_budget import ReadBudget
from distlog.server.grpc.log.key_calls import KeyCalls
from distlog.state.configs import TopicConfigs
from distlog.state.settings import TopicSettings
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.keys.keyed import kafka_write
from tests.support.one_node import one_node

SETTINGS = TopicSettings(configs=TopicConfigs(((KEY_INDEX, "true"),)))


class Connection:
    def peer(self):
        return "client"

    def invocation_metadata(self):
        return ()


async def create(node):
    """Create the topic as a client would, which retries NoLeader but not UpgradeNeeded."""
    with suppress(NoLeader):
        await node.log.admin.create_topic("t", SegmentLimits(), settings=SETTINGS)
        return
    await node.append(b"a step of the replica")
    assert node.state.level >= KEYS_LEVEL
    await node.log.admin.create_topic("t", SegmentLimits(), settings=SETTINGS)


async def test_response_holds_room_until_it_is_sent():
    limits = ServerLimits(connection_unread_size_max=300_000, unread_timeout_s=0.05)
    budget = ReadBudget(limits)
    callbacks = []
    call = CallIn(Connection(), Origin(add_done_callback=callbacks.append), access=None)
    request = log_pb2.ConsumeKeyRequest(topic="t", key=b"k")
    async with one_node() as node:
        await create(node)
        await kafka_write(node.log, [b"k"] * 2, value=bytes(100_000))
        calls = KeyCalls(node.log, limits, None, budget)
        size = (await calls.consume_key(request, call)).ByteSize()
        assert budget.size == size > 200_000
        with pytest.raises(Overloaded):
            await calls.consume_key(request, call)
        waiting = asyncio.create_task(calls.consume_key(request, call))
        await asyncio.sleep(0)
        callbacks.pop(0)(None)
        assert len((await waiting).records) == 2
        for end_call in callbacks:
            end_call(None)
        assert budget.size == 0

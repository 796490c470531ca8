"""Consecutive records of a stream share a command."""

import asyncio

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.base.config_names import KEY_INDEX
from distlog.errors import InvalidRequest, TopicNotFound
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.records.partitions import TopicPartition, partition_of_key
from distlog.server.grpc.log.joined_records import RECORD_COUNT_MAX, JoinedRecords
from distlog.state.configs import TopicConfigs
from distlog.state.machine import DEFAULT_LIMITS
from distlog.state.settings import TopicSettings
from tests.support.one_node import one_node

DEFAULT = TopicPartition("default", 0)
INDEXED = TopicSettings(configs=TopicConfigs(((KEY_INDEX, "true"),)))


async def test_records_of_one_step_share_batches():
    values = [b"%d" % number for number in range(RECORD_COUNT_MAX + 2)]
    async with one_node() as node:
        joined = JoinedRecords(node.log.writes)
        added = [joined.add(DEFAULT, Block.from_records([value])) for value in values]
        offsets = [(await result).base_offset + number for result, number in added]
        assert offsets == list(range(len(values)))
        expected = values[:RECORD_COUNT_MAX], values[RECORD_COUNT_MAX:]
        assert [each.block.encode() for each in node.proposed] == [
            Block.from_records(part).encode() for part in expected
        ]


async def test_nothing_is_proposed_after_a_refusal():
    block = Block.from_records([b"one"])
    async with one_node() as node:
        joined = JoinedRecords(node.log.writes)
        refused, _ = joined.add(TopicPartition("nowhere", 0), block)
        for _ in range(2):
            with pytest.raises(TopicNotFound):
                joined.add(DEFAULT, block)
            await asyncio.sleep(0)
        assert refused.exception() is joined.refusal
        assert not node.proposed


async def test_misplaced_key_gets_the_advice_for_grpc():
    record = log_pb2.Record(key=b"k").SerializeToString()
    block = Block.from_records([record], ATTRIBUTE_STRUCTURED)
    own = partition_of_key(b"k", 2)
    async with one_node() as node:
        # The cluster level rises with the first entries.
        await node.append(b"first")
        await node.log.admin.create_topic("t", DEFAULT_LIMITS, partition_count=2, settings=INDEXED)
        result, _ = JoinedRecords(node.log.writes).add(TopicPartition("t", 1 - own), block)
        with pytest.raises(InvalidRequest, match=f"belongs to partition {own}"):
            await result

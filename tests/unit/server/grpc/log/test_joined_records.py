"""Consecutive records of a stream share a command."""

import asyncio

import pytest

from distlog.errors import TopicNotFound
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.server.grpc.log.joined_records import RECORD_COUNT_MAX, JoinedRecords
from tests.support.one_node import one_node

DEFAULT = TopicPartition("default", 0)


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

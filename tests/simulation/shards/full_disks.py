"""Fills the disks of shards, and finds out where partitions land."""

import asyncio

from tests.support.simulated_machine import RESERVE_SIZE

# Longer than the pause between two polls, and between two measurements.
REPORT_S = 4


async def fill(*machines, taken=RESERVE_SIZE // 4):
    """Fill the disks, as if writes had needed `taken` bytes of each reserve."""
    for machine in machines:
        machine.node.reserve.give_up(taken)
        machine.fill_disk(0)
    await asyncio.sleep(REPORT_S)


async def shards_of(client, topic):
    return [each.shard for each in (await client.describe_topic(topic)).partitions]

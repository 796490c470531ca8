"""A block device that stops answering below a leader, as a cloud volume does in an outage."""

import asyncio
import time
from itertools import count, pairwise

import pytest

from distlog.client.client import Client
from tests.support.process_cluster import NODE_IDS, until
from tests.system.commands import run
from tests.system.file_systems import MIB

# The promise is 10 s.  This limit only ends a test whose cluster never takes the write.
WRITE_TIMEOUT_S = 30


@pytest.mark.full
def test_writes_go_on_when_the_leaders_device_hangs(disks, make_cluster, figure):
    cluster = make_cluster(NODE_IDS)
    node = cluster["n1"]
    below = disks.ext4(300 * MIB)
    node.place(disks.ext4(200 * MIB, below=below).place / "data")
    acknowledged_at = []

    async def write(client):
        for number in count():
            assert await client.produce(b"%d" % number) == number
            acknowledged_at.append(time.monotonic())

    async def goes_on(writer):
        wanted = len(acknowledged_at) + 100

        async def has_written():
            return writer.result() if writer.done() else len(acknowledged_at) >= wanted

        await until(has_written, "writes go on", timeout_s=2 * WRITE_TIMEOUT_S)

    async def doctor_finds_an_error():
        return (await run("doctor", "--server", cluster.addresses)).status == 4

    async def scenario():
        cluster.start()
        await cluster.leader()
        await cluster.reach(0)
        async with Client(cluster.addresses, timeout_s=WRITE_TIMEOUT_S) as client:
            await client.transfer_leadership("n1")
            writer = asyncio.ensure_future(write(client))
            await goes_on(writer)
            with below.frozen():
                await goes_on(writer)
                assert await cluster.leader("n2", "n3") != "n1"
                # The hand-over comes before the sync has waited long enough for a finding.
                await until(doctor_finds_an_error, "doctor notices", timeout_s=WRITE_TIMEOUT_S)
            await goes_on(writer)
            writer.cancel()
        total = len(acknowledged_at)
        await cluster.reach(total)
        for node_id in NODE_IDS:
            expected = [(number, b"%d" % number) for number in range(total)]
            assert await cluster.read_log(node_id, total) == expected

    asyncio.run(scenario())
    pause_s = max(later - earlier for earlier, later in pairwise(acknowledged_at))
    how = "handed over" if "gives up the lead" in node.says() else "was blocked"
    figure(f"the leader's device hangs: the leader {how}, and writes paused for {pause_s:.1f} s")

"""Three nodes of a release are upgraded to this version, one at a time, under writes."""

from __future__ import annotations

import asyncio

import pytest

from distlog import Client
from distlog.base.levels import HIGHEST_LEVEL
from tests.support import released
from tests.support.hidden_nodes import open_relayed_count
from tests.support.process_cluster import NODE_IDS, ProcessCluster, until
from tests.support.rotation import in_rotation
from tests.system.conftest import MakeCluster
from tests.system.load import Load
from tests.system.settled import check_files, check_over_grpc

ROUND_RECORD_COUNT = 2_000


async def levels(cluster: ProcessCluster) -> dict[str, tuple[int, int]]:
    """Return each running node's cluster level and highest supported level, as the leader sees."""
    leader = await cluster.leader()
    seen = await cluster.status(leader)
    assert seen is not None
    highest = {member.node_id: member.level_max for member in seen.members}
    statuses = await cluster.statuses([node.node_id for node in cluster.running])
    return {name: (status.level, highest[name]) for name, status in statuses.items() if status}


@pytest.mark.parametrize("version", in_rotation(released.RELEASES))
def test_rolling_upgrade_loses_nothing(make_cluster: MakeCluster, version: str) -> None:
    cluster = make_cluster(NODE_IDS, "--checkpoint-interval-s", "1")
    source = released.RELEASES[version].source
    for node in cluster:
        node.variables = released.variables(source)
        if version == "0.1.0":
            # It would refuse these as misspelled settings.
            node.variables["DISTLOG_CONSOLE_LISTEN"] = node.variables["DISTLOG_KAFKA_LISTEN"] = ""

    async def scenario() -> None:
        cluster.start()
        async with Load(cluster, producer_count=2, tail_count=2, seed=0) as load:
            for number, node in enumerate(cluster):
                await load.allow(ROUND_RECORD_COUNT)
                await load.acknowledged(number * ROUND_RECORD_COUNT + ROUND_RECORD_COUNT // 3)
                # There was no await since sending, so records are in flight.
                assert load.in_flight_count > 0
                await cluster.terminate(node.node_id)
                node.variables = {}
                node.start()
                await cluster.leader()
            await load.finish()
            history = load.history
        assert all(f"version={version}" in node.says() for node in cluster)

        async def known() -> bool:
            return set((await levels(cluster)).values()) == {(1, HIGHEST_LEVEL)}

        await until(
            known, "the leader knows that all know the highest level", describe=cluster.describe
        )
        assert history.acknowledged_count == history.sent_count >= 3 * ROUND_RECORD_COUNT
        await check_over_grpc(cluster, history, history.sent_count)
        await check_files(cluster, history)

    asyncio.run(scenario())


async def test_no_stream_is_relayed_after_an_upgrade(cluster: ProcessCluster) -> None:
    for node in cluster:
        node.variables = released.variables(released.RELEASES["0.6.0"].source)
        node.arguments += ["--http-listen", node.http_address]
    cluster.start()
    await cluster.all_ready()
    async with Client(cluster["n1"].address) as one, Client(cluster.addresses) as every:
        producers = [await each.open_producer() for each in (one, every)]
        tails = [each.consume(prefer=node.address) for each in (one, every) for node in cluster]

        async def use_streams() -> None:
            for producer in producers:
                offset = await (await producer.produce(b"a"))
                assert {(await anext(each)).offset for each in tails} == {offset}

        async def upgrade() -> None:
            for node in cluster:
                await node.terminate()
                node.variables = {}
                node.start()
                await cluster.all_ready()

        await use_streams()
        upgrading = asyncio.create_task(upgrade())
        while not upgrading.done():
            await use_streams()
            await asyncio.wait([upgrading], timeout=0.05)
        await upgrading
        await use_streams()
        assert [open_relayed_count(node) for node in cluster] == [0, 0, 0]

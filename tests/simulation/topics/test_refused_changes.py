"""A request with several changes makes none of them if one is refused."""

import argparse
from typing import Any

import pytest

from distlog.cli.admin import topic
from distlog.errors import InvalidRequest, NoLeader, OutcomeUnknown, TopicNotFound
from distlog.state.kinds.topics import PARTITION_COUNT_MAX
from tests.simulation.consoles import basic, consoles_of, fill
from tests.support.commands import parsed
from tests.support.partitions import partition_named
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, simulated, wait_for_leader

COMPACT = {"cleanup.policy": "compact"}
# The partitions and the settings by name that are asked for, beside a new retention.
REFUSED: list[tuple[int, dict[str, str]]] = [
    (1, {}),
    (PARTITION_COUNT_MAX, {}),
    (3, COMPACT),
    (3, {"cleanup.policy": "other"}),
]


@run_by(simulated)
async def test_refused_patch_changes_nothing(cluster: SimulatedCluster) -> None:
    consoles, follower = await consoles_of(cluster)
    console = consoles[follower.name]
    log = await wait_for_leader(cluster)

    async def patch(count: int, configs: dict[str, str], **more: Any) -> int:
        settings = {"retention_size": "4096", "configs": configs}
        body = {"partition_count": count, "settings": settings, **more}
        return await console.ask("PATCH", "/v1/topics/orders", basic("bob"), body)

    new = {"name": "orders", "partition_count": 2}
    assert await console.ask("POST", "/v1/topics", basic("bob"), new) == 201
    before = log.reads.topic("orders")
    for count, configs in REFUSED:
        assert await patch(count, configs) == 400
        assert log.reads.topic("orders") == before
    for _ in range(2):
        assert await patch(3, COMPACT, force=True) == 200
        after = log.reads.topic("orders")
        assert (after.partition_count, after.retention.size) == (3, 4096)
    assert await patch(4, {"cleanup.policy": "delete"}) == 200


@run_by(simulated)
async def test_change_that_a_follower_cannot_show_is_no_refusal(cluster: SimulatedCluster) -> None:
    consoles, follower = await consoles_of(cluster)
    await fill(cluster, follower)
    console = consoles[follower.name]
    assert await console.ask("POST", "/v1/topics", basic("bob"), {"name": "orders"}) == 504
    assert "orders" in (await wait_for_leader(cluster)).reads.partition_counts()


def arguments(*words: str) -> argparse.Namespace:
    return parsed(topic, None, *words)


@run_by(simulated, names=("n1",))
async def test_refused_configure_changes_nothing(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await client.create_topic("orders", partition_count=2)
        before = log.reads.topic("orders")
        for count, configs in REFUSED:
            with pytest.raises(InvalidRequest):
                await client.configure_topic(
                    "orders", retention_size=4096, configs=configs, partition_count=count
                )
            words = [
                "--partitions",
                str(count),
                *(f"--set={x}={y}" for x, y in configs.items()),
            ]
            with pytest.raises(InvalidRequest):
                await topic.configure_topic(
                    client, arguments("configure", "orders", "--retention-size=4096", *words)
                )
            assert log.reads.topic("orders") == before
        await topic.configure_topic(
            client, arguments("configure", "orders", "--retention-size=4096", "--partitions=3")
        )
        after = log.reads.topic("orders")
        assert (after.partition_count, after.retention.size) == (3, 4096)


@pytest.mark.parametrize(
    ("failing", "error", "starts"),
    [("offset_for_time", NoLeader, [0, 0]), ("trim_topic", OutcomeUnknown, [1, 0])],
)
@run_by(simulated, names=("n1",))
async def test_trim_is_refused_only_if_it_changed_nothing(
    cluster: SimulatedCluster, *, failing: str, error: type[Exception], starts: list[int]
) -> None:
    log = await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await client.create_topic("orders", partition_count=2)
        for name in ("orders", "orders:1"):
            await log.writes.propose_append(partition_named(name), block(b"old"))
        call = getattr(client, failing)

        async def fail_second(*given: Any, partition: int, **named: Any) -> Any:
            if partition:
                raise NoLeader("an election is under way", 0)
            return await call(*given, partition=partition, **named)

        setattr(client, failing, fail_second)
        with pytest.raises(error):
            await topic.trim_topic(
                client, arguments("trim", "orders", "--before=2200-01-01T00:00:00Z")
            )
        assert [each.start_offset for each in log.reads.topic("orders").partitions] == starts


@run_by(simulated, names=("n1",))
async def test_reset_that_loses_a_topic_moves_no_offset(cluster: SimulatedCluster) -> None:
    log: Any = await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        for name in ("bills", "orders"):
            await client.create_topic(name)
            await client.produce(b"x", topic=name)
            await client.reset_group("workers", "latest", topic=name)
        search = log.reads.offset_for_time

        async def search_and_delete(partition: Any, *given: Any, **named: Any) -> Any:
            if partition.topic == "orders":
                await log.admin.delete_topic("bills")
            return await search(partition, *given, **named)

        log.reads.offset_for_time = search_and_delete
        with pytest.raises(TopicNotFound):
            await client.reset_group("workers", timestamp_ms=1)
        assert [each.offset for each in (await client.describe_group("workers")).partitions] == [1]

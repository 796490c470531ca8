"""Real nodes with --durability os report it, and kill -9 of all of them loses nothing."""

import json

import pytest

from tests.support.process_cluster import NODE_IDS
from tests.system.commands import run
from tests.system.conftest import MakeCluster
from tests.system.load import Load
from tests.system.settled import check_files, check_over_grpc

ROUNDS = 3
# The records between two kills, for each of `--rounds`: 1,200 in CI, 12,000 in
# `make torture`.
RECORD_COUNT_FACTOR = 200
# Frequent checkpoints, so that some kills interrupt one.
SETTINGS = ("--durability", "os", "--checkpoint-interval-s", "0.3")


@pytest.mark.torture
async def test_kill_9_of_all_nodes_loses_no_unsynced_data(
    make_cluster: MakeCluster, rounds: int, first_seed: int
) -> None:
    round_record_count = RECORD_COUNT_FACTOR * rounds
    cluster = make_cluster(NODE_IDS, *SETTINGS)
    cluster.start()
    async with Load(cluster, producer_count=3, tail_count=1, seed=first_seed + 1) as load:
        for number in range(ROUNDS):
            await cluster.leader()
            await load.allow(round_record_count)
            await load.acknowledged(number * round_record_count + round_record_count // 3)
            # There was no await since sending, so the round's remaining records are in flight.
            assert load.in_flight_count > 0
            cluster.kill()
            cluster.start()
        await load.finish()
        history = load.history
    assert history.acknowledged_count == history.sent_count >= ROUNDS * round_record_count
    await check_over_grpc(cluster, history, history.sent_count)
    await check_files(cluster, history)


async def test_nodes_report_their_durability(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(NODE_IDS)
    cluster["n2"].arguments += ["--durability", "os"]
    cluster.start()
    await cluster.leader()
    statuses = await cluster.statuses(NODE_IDS)
    found = [status.durability if status else None for status in statuses.values()]
    assert found == ["fsync", "os", "fsync"]
    warned = [
        "durability=os: this node acknowledges entries that it has written" in node.says()
        for node in cluster
    ]
    assert warned == [False, True, False]
    shown = await run("cluster", "status", "--server", cluster.addresses)
    assert b"DURABILITY" in shown.output
    measured = await run(
        *("bench", "produce", "--server", cluster.addresses, "--json"),
        *("--count", "100", "--warm-up", "0"),
    )
    assert json.loads(measured.output)["durability"] == "mixed"
    await cluster.terminate()

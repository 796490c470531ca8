"""Clients in other languages, and old clients, work at three real nodes.

`make test-with PROGRAM=clients` runs this.

Each client has a program with the arguments ADDRESS PASSWORD NAME COMMAND.
It logs in as alice by SCRAM; NAME is the topic and the group.

    create               with three partitions
    produce CODEC        each line of stdin, as key and value
    consume COUNT        print so many values as a member of the group, commit, and leave
    administer MS        set retention.ms and add a fourth partition; print retention.ms and all
                         groups
    delete
"""

import asyncio
import subprocess

import pytest

from distlog.client import Client
from tests.clients.installing import INSTALLERS
from tests.support.process_cluster import ProcessCluster
from tests.system.kafka_tools import in_cluster

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
COMMAND_TIMEOUT_S = 90
DAY_MS = 86_400_000


@pytest.mark.parametrize("name", INSTALLERS)
def test_client_does_its_daily_work(make_cluster, name):
    program = INSTALLERS[name]()

    async def story(cluster: ProcessCluster, _: str) -> None:
        leader = await cluster.leader()
        # A follower, so that the client has to find the leader.
        address = next(node.kafka_address for node in cluster if node.node_id != leader)

        async def run(*command, lines=(), password="secret"):
            done = await asyncio.to_thread(
                subprocess.run,
                [*program, address, password, "words", *map(str, command)],
                input="\n".join(lines),
                capture_output=True,
                text=True,
                timeout=COMMAND_TIMEOUT_S,
            )
            assert (done.returncode == 0) == (password == "secret"), done.stderr
            return done.stdout.split()

        async with Client(cluster.addresses) as client:
            await client.set_user("alice", "secret")
            await run("create", password="wrong")
            await run("create")
            written = []
            for codec in CODECS:
                written += (lines := [f"{codec}-{number}-{'x' * 200}" for number in range(60)])
                await run("produce", codec, lines=lines)
            stored = [each.value.decode() async for each in client.consume("words", end="latest")]
            assert sorted(stored) == sorted(written)
            assert sorted(await run("consume", len(written))) == sorted(written)

            cluster.kill(leader)
            await cluster.leader()
            later = [f"later-{number}" for number in range(20)]
            await run("produce", "none", lines=later)
            assert sorted(await run("consume", len(later))) == sorted(later)

            assert await run("administer", DAY_MS) == [str(DAY_MS), "words"]
            topic = await client.describe_topic("words")
            assert (topic.retention_age_ms, len(topic.partitions)) == (DAY_MS, 4)
            await run("delete")
            assert "words" not in [each.name for each in await client.list_topics()]

    in_cluster(make_cluster, story)

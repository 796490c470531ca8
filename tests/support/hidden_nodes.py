"""Nodes whose advertised addresses lead nowhere, as behind a tunnel."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from urllib.request import urlopen

import pytest

from distlog import SyncClient
from tests.support.process_cluster import NodeProcess, ProcessCluster, free_ports

# Runs a test of the client with the fixture `distlog` through two kinds of entries too.
also_relayed = pytest.mark.parametrize(
    "distlog",
    ["direct", *(pytest.param(each, marks=pytest.mark.slow) for each in ("follower", "shard"))],
    indirect=True,
)


@contextmanager
def dead_addresses(count: int, *, are_silent: bool = False) -> Iterator[list[str]]:
    """Reserve addresses that refuse connections, or else never answer."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
            if are_silent:
                each.listen()
        yield [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]


def hide(cluster: ProcessCluster) -> dict[str, str]:
    """Let each stopped node advertise an unused port; return these addresses by node id."""
    advertised = {}
    for node in cluster:
        (port,) = free_ports(node.host, 1)
        advertised[node.node_id] = f"{node.host}:{port}"
        node.arguments += ["--advertise", advertised[node.node_id]]
    return advertised


def open_relayed_count(node: NodeProcess) -> float:
    """Return how many relayed calls are open at a node that has a port for monitoring."""
    with urlopen(f"http://{node.http_address}/metrics", timeout=30) as response:
        lines = response.read().decode().splitlines()
    samples = [each for each in lines if each.startswith("distlog_relayed_calls_open")]
    assert samples
    return sum(float(each.split()[-1]) for each in samples)


def emptied_entry(request, entry):
    """Delete the records of `hidden_cluster`, and return the address of a node that must relay."""
    cluster = request.getfixturevalue("hidden_cluster")
    node_id = asyncio.run(cluster.shards[0].followers())[0] if entry == "follower" else "s1n1"
    with SyncClient(cluster[node_id].address) as client:
        # Tests use the same groups, whose offsets go with their topics.
        for topic in client.list_topics():
            if topic.name == "default":
                client.trim_topic(topic.name, start_offset=topic.high_watermark)
            else:
                client.delete_topic(topic.name)
    return cluster[node_id].address

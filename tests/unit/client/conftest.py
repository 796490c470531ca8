"""Fixtures for the tests of the client."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from distlog import SyncClient
from tests.support.hidden_nodes import hide
from tests.support.process_cluster import ProcessCluster


@pytest.fixture(autouse=True)
def no_timed_yields(monkeypatch):
    """Otherwise a pause of the machine sends a block in the middle of a test's records."""
    monkeypatch.setattr("distlog.client.producing.producer.YIELD_INTERVAL_S", math.inf)


@pytest.fixture(scope="module")
def hidden_cluster(tmp_path_factory):
    """Two shards of two nodes, whose advertised addresses lead nowhere."""
    cluster = ProcessCluster(tmp_path_factory.mktemp("hidden"), ("n1", "n2"), shards=2)
    hide(cluster)
    try:
        cluster.start()
        asyncio.run(cluster.all_ready())
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def distlog(request, distlog):
    """Return the usual node or, for a test with `also_relayed`, an entry and a topic behind it."""
    entry = getattr(request, "param", "direct")
    if entry == "direct":
        return distlog
    cluster = request.getfixturevalue("hidden_cluster")
    node_id = asyncio.run(cluster.shards[0].followers())[0] if entry == "follower" else "s1n1"
    with SyncClient(cluster[node_id].address) as client:
        # Both runs of a test use the same groups, whose offsets go with their topics.
        for topic in client.list_topics():
            if topic.name != "default":
                client.delete_topic(topic.name)
        client.create_topic(distlog.topic, shards=0)
    return SimpleNamespace(address=cluster[node_id].address, topic=distlog.topic)

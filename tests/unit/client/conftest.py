"""Fixtures for the tests of the client."""

import asyncio
import math
from collections import Counter
from types import SimpleNamespace

import pytest

from distlog import SyncClient
from distlog.client.transport.attempts import Deadline
from tests.support.hidden_nodes import emptied_entry, hide
from tests.support.process_cluster import ProcessCluster
from tests.unit.client.empty_logs import EMPTY_LOGS, open_empty_log


@pytest.fixture(autouse=True)
def no_timed_yields(monkeypatch):
    """Otherwise a pause of the machine sends a block in the middle of a test's records."""
    monkeypatch.setattr("distlog.client.producing.admission.YIELD_INTERVAL_S", math.inf)


@pytest.fixture
def few_retries(monkeypatch):
    """End each call as at its deadline, after a few attempts.

    A short timeout would also cut off the attempts themselves on a busy machine.
    """
    asked_counts = Counter()

    def allows(deadline, _pause_s=0.0):
        asked_counts[deadline] += 1
        return asked_counts[deadline] <= 3

    monkeypatch.setattr(Deadline, "allows", allows)


@pytest.fixture(scope="module")
def hidden_cluster(tmp_path_factory):
    """Two shards of two nodes, whose advertised addresses lead nowhere."""
    cluster = ProcessCluster(tmp_path_factory.mktemp("hidden"), ("n1", "n2"), shards=2)
    hide(cluster)
    for node in cluster:
        node.arguments += ["--default-shards", "0"]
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
    address = emptied_entry(request, entry)
    with SyncClient(address) as client:
        client.create_topic(distlog.topic, shards=0)
    return SimpleNamespace(address=address, topic=distlog.topic)


@pytest.fixture(params=EMPTY_LOGS)
def empty_log(request):
    """A client of each kind of empty log."""
    with open_empty_log(request) as client:
        yield client

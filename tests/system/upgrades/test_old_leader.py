"""A leader of 0.3.0 cannot change settings and partitions in one call.

So the client and the followers check first.
"""

from __future__ import annotations

import asyncio

import pytest

from distlog.client import Client, SyncClient
from distlog.errors import InvalidRequest, OutcomeUnknown
from distlog.state.kinds.topics import PARTITION_COUNT_MAX
from tests.support import released
from tests.support.console import Api
from tests.system.conftest import MakeCluster

COMPACT = {"cleanup.policy": "compact"}


def test_refused_change_changes_nothing(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(["n1", "n2"])
    cluster.serve_console()
    source = released.RELEASES["0.3.0"].source
    cluster["n1"].variables = released.variables(source)

    async def start() -> None:
        cluster.start()
        await cluster.leader()
        async with Client(cluster.addresses) as client:
            await client.transfer_leadership("n1")
        assert await cluster.leader() == "n1"

    asyncio.run(start())
    api = Api(cluster["n2"].console_url)
    before = api.call("POST", "topics", {"name": "orders", "partition_count": 2})["settings"]

    def patch(count: int, configs: dict[str, str]) -> int:
        body = {"partition_count": count, "settings": {"retention_size": "1", "configs": configs}}
        return api.send("PATCH", "topics/orders", json=body).status_code

    with SyncClient(cluster.addresses) as client:
        for count, configs in ((1, {}), (3, COMPACT)):
            assert patch(count, configs) == 400
            with pytest.raises(InvalidRequest):
                client.configure_topic(
                    "orders", retention_size=1, configs=configs, partition_count=count
                )
        assert patch(PARTITION_COUNT_MAX, {}) == 400
        assert api.get("topics/orders")["settings"] == before

        assert patch(3, {}) == 200
        client.configure_topic("orders", retention_size=2, partition_count=3)
        client.configure_topic("orders", partition_count=4)
        client.configure_topic("orders", retention_size=3, partition_count=5)
        # The client cannot count the partitions of all topics.
        with pytest.raises(OutcomeUnknown, match="the settings were changed"):
            client.configure_topic("orders", retention_size=4, partition_count=PARTITION_COUNT_MAX)
    after = api.get("topics/orders")
    assert (after["partition_count"], after["settings"]["retention_size"]) == (5, "4")

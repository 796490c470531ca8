"""confluent-kafka's ShareConsumer on three real nodes.

tests/clients/test_share_groups.py has Java and Go.
"""

import asyncio

from confluent_kafka import ShareConsumer

from tests.support.kafka_clients import confluent_read
from tests.support.process_cluster import ProcessCluster
from tests.system.conftest import MakeCluster
from tests.system.kafka_tools import in_cluster
from tests.system.queues.share_groups import JOBS, confirmed_jobs, prepare


def test_share_consumer_outlives_the_leader(make_cluster: MakeCluster) -> None:
    async def story(cluster: ProcessCluster, address: str) -> None:
        prepare(address)
        settings = {"share.acknowledgement.mode": "explicit", "max.poll.records": 10}
        consumer = ShareConsumer({"bootstrap.servers": address, "group.id": "workers", **settings})
        consumer.subscribe(["jobs"])
        jobs = confirmed_jobs(consumer)
        done = [next(jobs) for _ in range(20)]
        cluster.kill(await cluster.leader())
        await cluster.leader_of_any()
        done += await asyncio.to_thread(lambda: [next(jobs) for _ in range(41)])
        consumer.close()
        assert sorted(done) == sorted([b"", *JOBS])
        assert confluent_read(address, "dead", 1) == [b"bad"]

    in_cluster(make_cluster, story)

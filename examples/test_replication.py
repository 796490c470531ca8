"""A replication test with three real nodes."""

from distlog import SyncClient
from distlog.testing import Cluster


def test_every_node_has_every_record_after_a_failover(distlog_cluster: Cluster) -> None:
    topic = distlog_cluster.topic
    with SyncClient(distlog_cluster.address) as log:
        log.produce(topic, b"before")
        old_leader = distlog_cluster.leader
        distlog_cluster.kill(old_leader)
        last = log.produce(topic, b"after")  # waits for the new leader
        distlog_cluster.restart(old_leader)

    for address in distlog_cluster.address.split(","):
        with SyncClient(address) as log:
            log.read(topic, last, prefer=address, local=True, min_offset=last)  # waits for it
            batches = list(log.consume(topic, prefer=address, local=True, end=last + 1).batches())
        assert {batch.source for batch in batches} == {address}
        assert [value for batch in batches for value in batch.values()] == [b"before", b"after"]

"""A Python worker and confluent-kafka's ShareConsumer on three shards of real nodes."""

import asyncio
from itertools import islice

import pytest
from confluent_kafka import ShareConsumer

from distlog import SyncClient
from tests.system.queues.share_groups import CONFIGS, confirmed_jobs

JOBS = [b"%d" % each for each in range(300)]


@pytest.mark.full
def test_workers_outlive_a_shard(make_cluster):
    cluster = make_cluster(("n1",))
    cluster.add_shard()
    last = cluster.add_shard()
    address = cluster.serve_kafka()
    cluster.start()
    asyncio.run(cluster.all_ready())
    (victim,) = last

    def restart():
        victim.kill()
        victim.start()

    with SyncClient(victim.address) as log:
        log.create_topic("jobs", partition_count=3, configs={"distlog.shards": "all"})
        takes_letters = {"errors.deadletterqueue.group.enable": "true"}
        log.create_topic("dead", partition_count=3, shards="all", configs=takes_letters)
        for partition in range(3):
            with log.producer("jobs") as producer:
                for value in (*JOBS[partition::3], b"bad"):
                    producer.produce(value, partition=partition)

        done = []
        with log.queue("jobs", group="python", until_empty=True) as jobs:
            for job in jobs:
                if job.value == b"bad":
                    job.reject("bad")
                    continue
                job.accept().wait()
                done.append(job.value)
                if len(done) == 50:
                    restart()
        assert sorted(done) == sorted(JOBS)
        assert [each.dead_count for each in log.describe_queue("python").partitions] == [1, 1, 1]

        log.configure_queue("kafka", CONFIGS)
        settings = {"share.acknowledgement.mode": "explicit", "max.poll.records": 10}
        consumer = ShareConsumer({"bootstrap.servers": address, "group.id": "kafka", **settings})
        consumer.subscribe(["jobs"])
        confirmed = confirmed_jobs(consumer)
        done = list(islice(confirmed, 50))
        restart()
        done += islice(confirmed, len(JOBS) + 3 - 50)
        consumer.close()
        assert sorted(done) == sorted([b"", b"", b"", *JOBS])
        assert [each.dead_count for each in log.describe_queue("kafka").partitions] == [1, 1, 1]
        assert log.redrive_queue("kafka").sent_count == 3

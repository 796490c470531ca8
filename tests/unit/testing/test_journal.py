"""`Cluster.journal` returns a topic's records from the disk, whenever checkpoints occur."""

import threading

import pytest
from confluent_kafka import Producer

from distlog import SyncClient
from distlog.testing import node


def test_every_way_to_write_shows_by_partition(distlog):
    topic = f"{distlog.topic}-2"
    with SyncClient(distlog.address) as log:
        log.create_topic(topic, partition_count=2)
        log.produce(topic, b"second", partition=1, headers={"h": b"1"})
        log.produce(distlog.topic, b"of another topic")
        with log.transaction() as transaction:
            transaction.produce(topic, b"atomic", partition=0)
        log.produce(topic, None, key=b"gone", partition=0)
    producer = Producer({"bootstrap.servers": distlog.kafka_address, "compression.type": "gzip"})
    producer.produce(topic, b"kafka" * 100, partition=0)
    assert producer.flush(30) == 0
    assert distlog.journal("n1", topic) == [
        (b"atomic", None, ()),
        (None, b"gone", ()),
        (b"kafka" * 100, None, ()),
        (b"second", None, (("h", b"1"),)),
    ]


@pytest.mark.slow
def test_checkpoints_neither_hide_nor_repeat_records(tmp_path):
    written = [b"%04d" % number * 2000 for number in range(300)]
    acknowledged = []
    settings = {"checkpoint_journal_size": "64KiB", "journal_size_max": "1MiB"}
    with node(journal_dir=str(tmp_path), **settings) as nodes, SyncClient(nodes.address) as log:
        topic = nodes.topic

        def write():
            for value in written:
                acknowledged.append(log.produce(topic, value))

        writer = threading.Thread(target=write)
        writer.start()
        while writer.is_alive():
            count = len(acknowledged)
            found = [record.value for record in nodes.journal("n1")]
            assert len(found) >= count
            assert found == written[: len(found)]
        nodes.kill()
        journal = b"".join(path.read_bytes() for path in (tmp_path / "journal").iterdir())
        assert written[0] not in journal, "a checkpoint has freed it"
        assert [record.value for record in nodes.journal("n1")] == written

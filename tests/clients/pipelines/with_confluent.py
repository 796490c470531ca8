"""The program of ../test_shards.py with confluent-kafka."""

import os
import sys
import threading
from contextlib import closing
from itertools import count

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

PARTITIONS = 6
POLL_S = 0.2
TIMEOUT_S = 60
KNOWN = {"bootstrap.servers": sys.argv[1], "reconnect.backoff.max.ms": 1000, "log_level": 0}


def write():
    producer = Producer(KNOWN | {"enable.idempotence": True, "on_delivery": delivered})
    for number in map(int, sys.stdin):
        producer.produce("confluent-in", b"%d" % number, partition=number % PARTITIONS)
        producer.poll(0)
    producer.flush()


def delivered(error, _message):
    if error:
        fail(error)


def transform():
    while True:
        with closing(new_consumer("confluent-in", commits=False)) as consumer:
            try:
                work(consumer, Producer(KNOWN | {"transactional.id": "confluent"}))
            except KafkaException as error:
                print(f"confluent starts again: {error}", file=sys.stderr)


def work(consumer, producer):
    producer.init_transactions(TIMEOUT_S)
    inputs = []
    # After a rebalance, the consumer delivers the uncommitted inputs again.
    consumer.subscribe(["confluent-in"], on_revoke=lambda *_: inputs.clear())
    for number in count():
        inputs.clear()
        while (message := consumer.poll(0 if inputs else POLL_S)) is not None or not inputs:
            if message is not None and not message.error():
                inputs.append(message)
        if number % 3 == 0:
            begin(consumer, producer, inputs, b"-1")
            producer.abort_transaction(TIMEOUT_S)
        begin(consumer, producer, inputs)
        producer.commit_transaction(TIMEOUT_S)


def begin(consumer, producer, inputs, value=None):
    producer.begin_transaction()
    for each in inputs:
        partition = int(each.value()) // PARTITIONS % PARTITIONS
        producer.produce("confluent-out", value or each.value(), partition=partition)
    offsets = {each.partition(): each.offset() + 1 for each in inputs}
    positions = [TopicPartition("confluent-in", *each) for each in offsets.items()]
    producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), TIMEOUT_S)
    producer.flush(TIMEOUT_S)


def read():
    consumer = new_consumer("confluent-out", commits=True)
    consumer.subscribe(["confluent-out"])
    while True:
        message = consumer.poll(POLL_S)
        if message is not None and not message.error():
            print(message.partition(), message.offset(), int(message.value()), flush=True)


def new_consumer(group, *, commits):
    member = {"group.id": group, "group.instance.id": "only", "enable.auto.commit": commits}
    return Consumer(KNOWN | member | {"auto.offset.reset": "earliest"})


def fail(error):
    print(f"confluent fails: {error}", file=sys.stderr, flush=True)
    os._exit(1)


if __name__ == "__main__":
    threading.excepthook = fail
    for part in (write, transform, read):
        threading.Thread(target=part).start()

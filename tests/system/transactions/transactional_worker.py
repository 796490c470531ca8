"""A confluent-kafka worker that copies `inputs` to `results` in transactions until it is killed.

    python -m tests.system.transactions.transactional_worker ADDRESSES NAME

Like a real worker, it starts again from the committed offsets after any error.
It aborts some transactions on purpose.
"""

import contextlib
import signal
import sys
from itertools import count

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

TIMEOUT_S = 60
# librdkafka hangs in `send_offsets_to_transaction`, beyond its timeout, if it has lost all brokers
# at once (docs/reference/kafka.md#workarounds).  SIGALRM then ends the worker, and the test starts
# it again.
HANG_S = 5
BATCH_COUNT = 10
ABORT_INTERVAL = 5
QUICK = {
    "reconnect.backoff.max.ms": 200,
    "retry.backoff.max.ms": 200,
    "log_level": 0,
}


def work(consumer: Consumer, producer: Producer) -> None:
    producer.init_transactions(TIMEOUT_S)
    assignments: list[object] = []

    def changed(_: Consumer, partitions: object) -> None:
        assignments.append(partitions)

    consumer.subscribe(["inputs"], on_assign=changed, on_revoke=changed)
    for number in count(1):
        # One call of `consume` could return records from before and after a rebalance, so the
        # worker takes them one by one.
        assignment_count = len(assignments)
        inputs = []
        while len(inputs) < BATCH_COUNT and (message := consumer.poll(0 if inputs else 0.05)):
            if len(assignments) != assignment_count:
                assignment_count = len(assignments)
                inputs = []
            if message.error() is None:
                inputs.append(message)
        if not inputs or len(assignments) != assignment_count:
            continue
        offsets = {each.partition(): each.offset() + 1 for each in inputs}
        positions = [TopicPartition("inputs", *each) for each in offsets.items()]
        for commits in (False, True) if number % ABORT_INTERVAL == 0 else (True,):
            producer.begin_transaction()
            for each in inputs:
                producer.produce("results", each.value(), key=each.value())
            signal.alarm(HANG_S)
            producer.send_offsets_to_transaction(
                positions, consumer.consumer_group_metadata(), TIMEOUT_S
            )
            signal.alarm(0)
            producer.flush(TIMEOUT_S)
            (producer.commit_transaction if commits else producer.abort_transaction)(TIMEOUT_S)


def main(addresses: str, name: str) -> None:
    known = {"bootstrap.servers": addresses, **QUICK}
    reading = {
        "group.id": "workers",
        "group.instance.id": name,
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "heartbeat.interval.ms": 200,
        "fetch.wait.max.ms": 50,
    }
    while True:
        with contextlib.closing(Consumer(known | reading)) as consumer:
            try:
                work(consumer, Producer(known | {"transactional.id": name, "linger.ms": 0}))
            except KafkaException as error:
                print(f"{name} starts again: {error}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""The commands of ../test_clients.py with kafka-python 2.0."""

import sys
from itertools import islice

from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer
from kafka.admin import ConfigResource, NewPartitions, NewTopic


def main(address, password, name, command, argument=""):
    settings = {
        "bootstrap_servers": address,
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": "SCRAM-SHA-512",
        "sasl_plain_username": "alice",
        "sasl_plain_password": password,
    }
    if command == "create":
        KafkaAdminClient(**settings).create_topics([NewTopic(name, 3, 3)])
    elif command == "produce":
        producer = KafkaProducer(
            **settings, compression_type=None if argument == "none" else argument
        )
        for sent in [producer.send(name, line, line) for line in sys.stdin.buffer.read().split()]:
            sent.get()
    elif command == "consume":
        consumer = KafkaConsumer(name, **settings, group_id=name, auto_offset_reset="earliest")
        for record in islice(consumer, int(argument)):
            sys.stdout.buffer.write(record.value + b"\n")
        consumer.close()
    elif command == "administer":
        admin = KafkaAdminClient(**settings)
        topic = ConfigResource("topic", name, {"retention.ms": argument})
        admin.alter_configs([topic])
        admin.create_partitions({name: NewPartitions(4)})
        retention = admin.describe_configs([topic])[0].resources[0][4][0][1]
        sys.stdout.write(
            "\n".join([retention, *(each for each, _ in admin.list_consumer_groups())])
        )
    else:
        KafkaAdminClient(**settings).delete_topics([name])


if __name__ == "__main__":
    main(*sys.argv[1:])

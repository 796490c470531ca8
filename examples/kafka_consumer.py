"""Read one record of the topic `jobs` with confluent-kafka, as a member of a group."""

from confluent_kafka import Consumer

consumer = Consumer(
    {
        "bootstrap.servers": "127.0.0.1:9092",
        "group.id": "workers",
        "group.protocol": "consumer",
        "auto.offset.reset": "earliest",
    }
)
consumer.subscribe(["jobs"])
if (record := consumer.poll(30)) is not None:
    print(record.error() or record.value())
consumer.close()  # commits, and leaves the group

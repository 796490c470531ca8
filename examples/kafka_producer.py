"""Write a record with confluent-kafka."""

from confluent_kafka import KafkaError, Message, Producer


def report(error: KafkaError | None, record: Message) -> None:
    print(error or f"written at offset {record.offset()}")


producer = Producer({"bootstrap.servers": "127.0.0.1:9092", "enable.idempotence": True})
producer.produce("orders", key=b"customer 7", value=b"2 apples", on_delivery=report)
producer.flush()

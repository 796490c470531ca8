"""Write a record, and read the topic."""

from distlog import SyncClient

with SyncClient() as log:
    log.create_topic("orders", exist_ok=True)
    log.produce("orders", b"2 apples", key=b"customer 7")
    for record in log.consume("orders", end="latest"):
        print(record.offset, record.key, record.value)

"""Register an Avro schema, and write and read a record with it."""

from distlog import SyncClient

ORDER = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}

with SyncClient() as log:
    log.create_topic("orders", exist_ok=True)
    encode = log.encoder("orders-value", ORDER)
    log.produce("orders", encode({"id": 7}))
    for record in log.consume("orders", end="latest"):
        print(log.decode(record))

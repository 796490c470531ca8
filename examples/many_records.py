"""Write a million records with a producer, and read them in batches."""

from distlog import SyncClient

with SyncClient() as log:
    log.create_topic("numbers", exist_ok=True)
    with log.producer("numbers") as producer:
        first = producer.produce(b"0")  # a future of the offset
        producer.produce_many(b"%d" % number for number in range(1, 1_000_000))
    print(f"{producer.acknowledged_count:,} records are safe, from offset {first.result()}")

    batches = log.consume("numbers", end="latest").batches()
    print("their sum is", sum(int(value) for batch in batches for value in batch.values()))

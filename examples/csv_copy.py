"""Write the rows of people.csv to a topic, and the topic to copy.csv."""

import csv
import json

from distlog import SyncClient

# "utf-8-sig" also reads what Excel saves as "CSV UTF-8".
with SyncClient() as log, open("people.csv", newline="", encoding="utf-8-sig") as file:
    log.create_topic("people", exist_ok=True)
    with log.producer("people") as people:
        people.produce_many(json.dumps(row).encode() for row in csv.DictReader(file))
    rows = [json.loads(record.value) for record in log.consume("people", end="latest")]

with open("copy.csv", "w", newline="", encoding="utf-8") as file:
    writer = csv.DictWriter(file, fieldnames=rows[0])
    writer.writeheader()
    writer.writerows(rows)

"""Run the jobs of each key in order, and those of different keys in parallel."""

import json

from distlog import Job, SyncClient

versions: dict[bytes | None, int] = {}  # stands for a column in your database


def update(job: Job) -> None:
    change = json.loads(job.value)
    if change["version"] <= versions.get(job.key, 0):
        return  # a redelivery, or an old job that was redriven
    if change["status"] == "paid" and job.attempt == 1:
        raise ConnectionError("try later")  # blocks only this order
    versions[job.key] = change["version"]
    print(change["order"], change["status"])


with SyncClient() as log:
    log.create_topic("changes", exist_ok=True)
    for order, version, status in (("A", 1, "paid"), ("A", 2, "shipped"), ("B", 1, "cancelled")):
        value = json.dumps({"order": order, "version": version, "status": status})
        log.produce("changes", value.encode(), key=order.encode())

    with log.queue("changes", group="shop", ordered=True, until_empty=True) as jobs:
        jobs.run(update, concurrency=20)

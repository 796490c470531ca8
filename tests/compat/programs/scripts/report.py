"""Forks into the background, writes a report, and leaves it to Python to close the file."""

import os
import sys

from distlog import SyncClient


def line_of(record):
    return f"{record.offset} {record.value.decode()}"


log = SyncClient()
log.create_topic("orders")
with log.producer("orders") as producer:
    producer.produce_many(b"order %d" % number for number in range(100))
if child := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
report = open("report.txt", "w")  # noqa: SIM115
for record in log.consume("orders", end="latest"):
    print(line_of(record), file=report)

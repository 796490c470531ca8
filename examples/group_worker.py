"""Share the partitions of the topic `jobs`.  Start this program once for each worker."""

import signal

from distlog import SyncClient

with SyncClient() as log, log.consume("jobs", group="workers") as records:
    signal.signal(signal.SIGTERM, lambda *_: records.stop())
    # A record counts as processed when the loop asks for the next one.
    for record in records:
        print(record.partition, record.offset, record.value.decode(), flush=True)

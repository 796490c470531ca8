"""Keep the latest value of each key in memory, and change one without losing an update."""

from contextlib import suppress

from distlog import SyncClient
from distlog.errors import KeyChanged

with SyncClient() as log:
    log.create_topic("config", cleanup_policy="compact", exist_ok=True)
    with log.table("config") as config:
        changes = config.changes()
        config.put(b"regions", b"eu")
        print(next(changes))

        # Write only if no other writer has changed the key.  Otherwise read it again.
        while (record := config.latest(b"regions")) is not None:
            with suppress(KeyChanged):
                config.put(b"regions", record.value + b",us", if_offset=record.offset)
                break

        print(config[b"regions"], config.get(b"retries", b"3"))  # lookups need no network

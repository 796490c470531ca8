"""A cell for Jupyter.  The notebook shows the value of its last line."""

from distlog import SyncClient

log = SyncClient()
log.create_topic("notes", exist_ok=True)
log.produce("notes", b"tried it")
[record.value.decode() for record in log.consume("notes", end="latest")]

"""Write exactly one bill for each record of the topic `purchases`, even after a crash."""

from contextlib import suppress

from distlog import SyncClient
from distlog.errors import PartitionNotAssigned

with SyncClient() as log:
    # A transaction that commits offsets writes to shard 0.
    log.create_topic("bills", shards=[0], exist_ok=True)
    with log.consume("purchases", group="billing", auto_commit=False) as purchases:
        for purchase in purchases:
            # PartitionNotAssigned: another worker has taken this purchase over.
            with suppress(PartitionNotAssigned), log.transaction(purchases) as t:
                t.produce("bills", b"bill for " + purchase.value, key=purchase.key)

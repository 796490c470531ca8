"""Compute a balance from events, and withdraw only if nothing has changed meanwhile."""

from distlog import SyncClient
from distlog.errors import OffsetMismatch


def withdraw(log: SyncClient, account: str, amount: int) -> bool:
    while True:
        events = list(log.consume(account, end="latest"))
        if sum(int(event.value) for event in events) < amount:
            return False
        next_offset = events[-1].offset + 1 if events else 0
        try:
            log.produce(account, b"%d" % -amount, expected_offset=next_offset)
            return True
        except OffsetMismatch:
            continue  # somebody else was faster: read again


with SyncClient() as log:
    log.create_topic("account-7", partition_count=1, exist_ok=True)
    log.produce("account-7", b"100")
    print(withdraw(log, "account-7", 70), withdraw(log, "account-7", 70))

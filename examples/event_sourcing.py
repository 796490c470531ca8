"""Accounts as streams of events: a command, a transfer, a snapshot and a projection."""

import sqlite3

from distlog import SyncClient
from distlog.errors import KeyChanged

INDEXED = {"distlog.key.index.enable": "true"}


def load(log: SyncClient, account: str) -> tuple[int, int]:
    """Return the balance, and the offset of the last event; -1 for a new account."""
    snapshot = log.last_record("snapshots", account.encode())
    balance, last = map(int, snapshot.value.split()) if snapshot and snapshot.value else (0, -1)
    for event in log.history("accounts", account.encode(), start=last + 1):
        balance += int(event.value)
        last = event.offset
    return balance, last


def save_snapshot(log: SyncClient, account: str) -> None:
    log.produce("snapshots", b"%d %d" % load(log, account), key=account.encode())


def withdraw(log: SyncClient, account: str, amount: int) -> bool:
    while True:
        balance, last = load(log, account)
        if balance < amount:
            return False
        try:
            log.produce("accounts", b"%d" % -amount, key=account.encode(), if_offset=last)
            return True
        except KeyChanged:
            continue  # another writer has changed this account: decide again


def transfer(log: SyncClient, payer: str, payee: str, amount: int) -> bool:
    while True:
        balance, last = load(log, payer)
        if balance < amount:
            return False
        try:
            with log.transaction() as writes:
                writes.produce("accounts", b"%d" % -amount, key=payer.encode(), if_offset=last)
                writes.produce("accounts", b"%d" % amount, key=payee.encode())
            return True
        except KeyChanged:
            continue


def project(log: SyncClient, database: sqlite3.Connection) -> None:
    """Add the new events to a table of balances, each exactly once."""
    database.execute("CREATE TABLE IF NOT EXISTS balances (account PRIMARY KEY, balance)")
    database.execute("CREATE TABLE IF NOT EXISTS positions (partition PRIMARY KEY, next_offset)")
    start = dict(database.execute("SELECT partition, next_offset FROM positions"))
    for event in log.consume("accounts", start=start or "earliest", end="latest"):
        with database:  # one transaction for the change and the position
            database.execute(
                "INSERT INTO balances VALUES (?, ?) "
                "ON CONFLICT DO UPDATE SET balance = balance + excluded.balance",
                (event.key, int(event.value)),
            )
            database.execute(
                "REPLACE INTO positions VALUES (?, ?)", (event.partition, event.offset + 1)
            )


with SyncClient() as log:
    # A transaction writes to one shard.  Every cluster has shard 0.
    log.create_topic("accounts", partition_count=4, shards="0", configs=INDEXED, exist_ok=True)
    log.create_topic("snapshots", cleanup_policy="compact", configs=INDEXED, exist_ok=True)
    database = sqlite3.connect(":memory:")  # give a real program a file

    log.produce("accounts", b"100", key=b"account-7")
    print(withdraw(log, "account-7", 70), withdraw(log, "account-7", 70))
    save_snapshot(log, "account-7")
    project(log, database)

    print(transfer(log, "account-7", "account-8", 10))
    project(log, database)
    print(database.execute("SELECT * FROM balances ORDER BY account").fetchall())
    database.close()

"""Accounts as streams of events: a command, a transfer, a snapshot and a projection."""

import sqlite3
from typing import NamedTuple

from distlog import Record, SyncClient
from distlog.errors import KeyChanged, OffsetOutOfRange

INDEXED = {"distlog.key.index.enable": "true"}


class State(NamedTuple):
    """An account's balance, with the offset and the timestamp of its last event."""

    balance: int = 0
    offset: int = -1
    time_ms: int = -1


def events_after(log: SyncClient, key: bytes, offset: int, time_ms: int) -> list[Record] | None:
    """Return a key's events after the given one; None if the cluster has lost that one."""
    try:
        events = log.history("accounts", key, start=offset)
    except OffsetOutOfRange as error:
        if offset < error.start_offset:
            raise  # the first events are trimmed, so starting again would give a wrong balance
        return None
    # After a failover or a restore, a new event can have the offset of a lost one.
    if events and events[0].offset == offset and events[0].timestamp_ms == time_ms:
        return events[1:]
    return None


def replay(state: State, events: list[Record]) -> State:
    for event in events:
        state = State(state.balance + int(event.value), event.offset, event.timestamp_ms)
    return state


def load(log: SyncClient, account: str) -> State:
    key = account.encode()
    snapshot = log.last_record("snapshots", key)
    if snapshot and snapshot.value:
        state = State(*map(int, snapshot.value.split()))
        events = events_after(log, key, state.offset, state.time_ms)
        if events is not None:
            return replay(state, events)
    return replay(State(), log.history("accounts", key))


def save_snapshot(log: SyncClient, account: str) -> None:
    state = load(log, account)
    if state.offset != -1:
        log.produce("snapshots", b"%d %d %d" % state, key=account.encode())


def withdraw(log: SyncClient, account: str, amount: int) -> bool:
    while True:
        balance, last, _ = load(log, account)
        if balance < amount:
            return False
        try:
            log.produce("accounts", b"%d" % -amount, key=account.encode(), if_offset=last)
            return True
        except KeyChanged:
            continue  # another writer has changed this account: decide again


def transfer(log: SyncClient, payer: str, payee: str, amount: int) -> bool:
    while True:
        balance, last, _ = load(log, payer)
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
    database.execute("CREATE TABLE IF NOT EXISTS applied (partition PRIMARY KEY, key, offset, ms)")
    last_events = database.execute("SELECT key, offset, ms FROM applied").fetchall()
    if any(events_after(log, *event) is None for event in last_events):
        with database:  # the table includes lost events, so build it again
            database.execute("DELETE FROM balances")
            database.execute("DELETE FROM applied")
    start = dict(database.execute("SELECT partition, offset + 1 FROM applied"))
    for event in log.consume("accounts", start=start or "earliest", end="latest"):
        with database:  # one transaction for the change and the position
            database.execute(
                "INSERT INTO balances VALUES (?, ?) "
                "ON CONFLICT DO UPDATE SET balance = balance + excluded.balance",
                (event.key, int(event.value)),
            )
            database.execute(
                "REPLACE INTO applied VALUES (?, ?, ?, ?)",
                (event.partition, event.key, event.offset, event.timestamp_ms),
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

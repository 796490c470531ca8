"""The runs of the schedule that beats share, in a compacted topic.

    claim NAME           the claim of an entry (scheduler.py)
    lease NAME           the beat that may send the next run, and the claim before that run
    owner NAME           the app that has these keys.  Other apps use `NAME (app APP)` for NAME
    unsent CLAIM NAME    an `UnsentTask`: the task of a claim, until it is in its queues

A claim is stored in one transaction with its task.  If no transaction reaches the task's queues,
it is stored with an unsent task instead.  That has its own key, so that the next claim leaves it.
A beat writes the unsent task again before each attempt, and the others take over only an old one.

Beats of 0.11.0 know neither leases nor owners.  So only the claim decides which task is stored.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

from distlog.celery.bridge.failures import NotDeclared, failure_of
from distlog.celery.bridge.sends import Sends, Writes
from distlog.celery.bridge.topics import FOREVER, ensure_topic, try_correction
from distlog.celery.once import warn_once
from distlog.celery.protocol import (
    CLOCK_LEAD_MAX_S,
    CONNECTION_FORCED,
    ClaimRun,
    Lease,
    LeaseRun,
    Publish,
)
from distlog.client import Client, NewRecord, Record, Table
from distlog.errors import DistlogError, KeyChanged, OffsetMismatch, TopicNotFound

logger = logging.getLogger("distlog.client.celery")

UNSENT = b"unsent "
# Any beat sends an unsent task of this age.
TAKEOVER_S = 60.0
# How often a beat looks for unsent tasks.  This needs no call unless there is one.
WATCH_INTERVAL_S = 5.0
# A winner waits this long for its send.  A shard that is down must not hold up the other entries.
WAIT_MAX_S = 2.0
SENDING_COUNT_MAX = 64
# The claims of all entries compete for the topic's next offset.
ATTEMPT_COUNT_MAX = 100


class UnsentTask(msgspec.Struct, frozen=True):
    """The stored fields of a `Publish`, as a map of MessagePack."""

    # The beat that is sending the task.
    beat_id: str
    exchange: str
    routing_key: str
    value: bytes
    task_id: str | None
    due_ms: int | None
    stamps: list[bytes]
    priority: int


@dataclass(frozen=True, slots=True)
class StoredEntry:
    """The records of one app's entry, as they were when the topic ended at `end`."""

    end: int
    claim_key: bytes
    lease_key: bytes
    claim: Record | None
    lease: Record | None
    # The next write makes the app the owner of the entry's name, if the name has none.
    new_owner: NewRecord | None

    @property
    def claim_text(self) -> str:
        return "" if self.claim is None else self.claim.value.decode(errors="replace")

    def has_passed(self, seen: str) -> bool:
        """Tell whether a beat that knows the claim `seen` has missed a claim."""
        return self.claim is not None and self.claim_text != seen


class Runs:
    """The claims of one broker.  Only beats load them."""

    def __init__(
        self,
        client: Client,
        prefix: str,
        sends: Sends,
        deliver: Callable[[Publish, Writes], Awaitable[None]],
    ) -> None:
        self._client = client
        self._topic = f"{prefix}.schedule"
        self._sends = sends
        self._deliver = deliver
        # Set by each lease and each claim.
        self._beat_id = ""
        self._loading = asyncio.Lock()
        self._table: Table | None = None
        self._watching: asyncio.Task[None] | None = None
        # By the key of the unsent task.
        self._sending: dict[bytes, asyncio.Task[None]] = {}

    async def _load(self) -> Table:
        async with self._loading:
            if self._table is None:
                await try_correction(ensure_topic(self._client, self._topic, "compact", FOREVER))
                self._table = await self._client.table(self._topic)
                self._watching = asyncio.create_task(self._watch(self._table))
            return self._table

    async def check(self) -> None:
        """Correct the topic's settings, if this program is a beat."""
        if self._table is not None:
            await ensure_topic(self._client, self._topic, "compact", FOREVER)

    # --- Leases and claims ---

    async def lease(self, request: LeaseRun) -> Lease:
        """Store a lease, unless the beat has missed a claim, or another beat has the lease."""
        self._beat_id = request.beat_id
        for attempt in range(1, ATTEMPT_COUNT_MAX + 1):
            entry = await self._read(request.name, request.app)
            claimed_ms = 0 if entry.claim is None else entry.claim.timestamp_ms
            if entry.has_passed(request.seen):
                return Lease(entry.claim_text, claimed_ms)
            if entry.lease is not None and entry.lease.offset != request.expired_offset:
                holder, _, follows = entry.lease.value.decode(errors="replace").partition(" ")
                # The next claim ends a lease, so nobody has to delete it.
                if holder != request.beat_id and follows == entry.claim_text:
                    return Lease(request.seen, claimed_ms, other_offset=entry.lease.offset)
            value = f"{request.beat_id} {entry.claim_text}".encode()
            if await self._write(entry, NewRecord(value, entry.lease_key), attempt):
                break
        # The lease has the leader's time.  No other call tells that time to every app.
        table = await self._load()
        stored = await table.latest(entry.lease_key)
        if stored is None or stored.value != value:
            return Lease(request.seen, claimed_ms)
        lead_s = (request.now_ms - stored.timestamp_ms) / 1000
        if lead_s <= CLOCK_LEAD_MAX_S:
            return Lease(request.seen, claimed_ms, is_granted=True)
        with contextlib.suppress(KeyChanged):
            await table.delete(entry.lease_key, if_offset=stored.offset)
        return Lease(request.seen, claimed_ms, clock_lead_s=lead_s)

    async def claim(self, run: ClaimRun, task: tuple[str, NewRecord] | None = None) -> str:
        """Store a claim with a record for a topic, unless the beat has missed a claim.

        Returns the entry's claim, so a repeated call finds its own.
        """
        self._beat_id = run.beat_id
        for attempt in range(1, ATTEMPT_COUNT_MAX + 1):
            entry = await self._read(run.name, run.app)
            if entry.has_passed(run.seen):
                return entry.claim_text
            claim = NewRecord(run.claim.encode(), entry.claim_key)
            if await self._write(entry, claim, attempt, task):
                break
        return run.claim

    async def _read(self, name: str, app: str) -> StoredEntry:
        table = await self._load()
        # The first app that uses a name keeps the plain keys, so that its existing claims stay
        # valid.
        owner_key = f"owner {name}".encode()
        try:
            # Read first, so that a write after the lookups fails the transaction.
            end = (await self._client.describe_topic(self._topic)).high_watermark
            owner = await table.latest(owner_key)
        except TopicNotFound:
            self.close()
            raise
        # The prefix keeps the value of an app without a name from being empty.
        own = f"app {app}"
        if owner is not None and owner.value != own.encode():
            name = f"{name} ({own})"
        claim_key = f"claim {name}".encode()
        lease_key = f"lease {name}".encode()
        return StoredEntry(
            end=end,
            claim_key=claim_key,
            lease_key=lease_key,
            claim=table.record(claim_key),
            lease=table.record(lease_key),
            new_owner=NewRecord(own.encode(), owner_key) if owner is None else None,
        )

    async def _write(
        self,
        entry: StoredEntry,
        record: NewRecord,
        attempt: int,
        task: tuple[str, NewRecord] | None = None,
    ) -> bool:
        """Store a record of an entry, with a task.  Return False if the topic has grown.

        The last attempt raises OffsetMismatch instead.
        """
        try:
            async with self._client.transaction() as writes:
                writes.produce(self._topic, record.value, key=record.key, expected_offset=entry.end)
                if entry.new_owner is not None:
                    writes.produce(self._topic, entry.new_owner.value, key=entry.new_owner.key)
                if task is not None:
                    topic, message = task
                    writes.produce(topic, message.value, key=message.key, headers=message.headers)
        except OffsetMismatch:
            if attempt == ATTEMPT_COUNT_MAX:
                raise
            return False
        return True

    async def claim_and_send(self, run: ClaimRun, request: Publish) -> str:
        """Store a claim with an unsent task, and send that task.  Return the entry's claim."""
        key = UNSENT + f"{run.claim} {run.name}".encode()
        fields = {name: getattr(request, name) for name in UnsentTask.__struct_fields__[1:]}
        value = msgspec.msgpack.encode(UnsentTask(run.beat_id, **fields))
        claim = await self.claim(run, (self._topic, NewRecord(value, key)))
        table = await self._load()
        if claim == run.claim and (record := await table.latest(key)) is not None:
            self._send_if_due(table, key, record)
        if key in self._sending:
            await asyncio.wait([self._sending[key]], timeout=WAIT_MAX_S)
        return claim

    # --- Unsent tasks ---

    async def _watch(self, table: Table) -> None:
        while True:
            # The table itself warns of an outage.
            with contextlib.suppress(DistlogError):
                unsent = {
                    key: record
                    for key in table
                    if key.startswith(UNSENT) and (record := table.record(key)) is not None
                }
                # Each attempt moves a task to the end, so those that fail hold back no others.
                for key in sorted(unsent, key=lambda key: unsent[key].offset):
                    self._send_if_due(table, key, unsent[key])
            await asyncio.sleep(WATCH_INTERVAL_S)

    def _send_if_due(self, table: Table, key: bytes, record: Record) -> None:
        if key in self._sending or len(self._sending) >= SENDING_COUNT_MAX:
            return
        try:
            task = decode_unsent(record.value)
        except ValueError:
            warn_once("ignored a record that is no task topic=%s key=%s", self._topic, repr(key))
            return
        age_s = time.time() - record.timestamp_ms / 1000
        if task.beat_id == self._beat_id or age_s >= TAKEOVER_S:
            sending = asyncio.create_task(self._send(table, key, record.offset, task))
            self._sending[key] = sending
            sending.add_done_callback(lambda _: self._sending.pop(key))

    async def _send(self, table: Table, key: bytes, offset: int, task: UnsentTask) -> None:
        fields = msgspec.structs.asdict(task)
        del fields["beat_id"]
        request = Publish(**fields, is_transient=False, send_id=key.hex())
        own = msgspec.structs.replace(task, beat_id=self._beat_id)
        try:
            await table.put(key, msgspec.msgpack.encode(own), if_offset=offset)
            # If only the deletion fails, this beat's next attempt does not write the task again.
            with self._sends.attempt(request) as writes:
                await self._deliver_or_skip(request, writes)
                await table.delete(key)
        except KeyChanged:
            # Another beat has taken the task.
            pass
        except DistlogError as error:
            logger.warning("cannot send a run, retrying id=%r problem=%r", task.task_id, str(error))

    async def _deliver_or_skip(self, request: Publish, writes: Writes) -> None:
        try:
            await self._deliver(request, writes)
        except (DistlogError, NotDeclared) as error:
            # A refused login may be an expired token, and says nothing about the task.
            failure = failure_of(error, has_token_file=True)
            if failure.code == CONNECTION_FORCED:
                raise
            logger.error(
                "skipped a run that cannot be sent id=%r problem=%r", request.task_id, failure.text
            )

    def close(self) -> None:
        for task in filter(None, (self._watching, *self._sending.values())):
            task.cancel()
        if self._table is not None:
            self._table.close()
            self._table = None


def decode_unsent(value: bytes) -> UnsentTask:
    """Parse the value of an unsent task.  Raises ValueError."""
    try:
        return msgspec.msgpack.decode(value, type=UnsentTask)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from error

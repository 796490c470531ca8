"""The runs of the schedule that beats share, in a compacted topic.

    claim NAME           the claim of an entry (scheduler.py)
    unsent CLAIM NAME    an `UnsentTask`: the task of a claim, until it is in its queues

A claim is stored in one transaction with its task.  If no transaction reaches the task's queues,
it is stored with an unsent task instead.  That has its own key, so that the next claim leaves it.
A beat writes the unsent task again before each attempt, and the others take over only an old one.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable

import msgspec

from distlog.celery.bridge.failures import NotDeclared, failure_of
from distlog.celery.bridge.sends import Sends, Writes
from distlog.celery.bridge.topics import FOREVER, ensure_topic, try_correction
from distlog.celery.once import warn_once
from distlog.celery.protocol import CONNECTION_FORCED, ClaimRun, Publish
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
        # Set by each claim.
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

    # --- Claims ---

    async def claim(self, run: ClaimRun, task: tuple[str, NewRecord] | None = None) -> str:
        """Store a claim with a record for a topic, unless the beat has missed a claim.

        Returns the entry's claim, so a repeated call finds its own.
        """
        self._beat_id = run.beat_id
        table = await self._load()
        key = f"claim {run.name}".encode()
        attempt_count = 0
        while True:
            try:
                # Read first, so that a claim after the lookup fails the transaction.
                end = (await self._client.describe_topic(self._topic)).high_watermark
                last = await table.latest(key)
            except TopicNotFound:
                self.close()
                raise
            if last is not None and (claim := last.value.decode(errors="replace")) != run.seen:
                return claim
            try:
                async with self._client.transaction() as writes:
                    writes.produce(self._topic, run.claim.encode(), key=key, expected_offset=end)
                    if task is not None:
                        topic, record = task
                        writes.produce(topic, record.value, key=record.key, headers=record.headers)
            except OffsetMismatch:
                attempt_count += 1
                if attempt_count == ATTEMPT_COUNT_MAX:
                    raise
            else:
                return run.claim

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

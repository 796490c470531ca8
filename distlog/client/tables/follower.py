"""Keeps a table up to date, in rounds.

A round describes the topic (a linearizable read), and reads up to the described ends.  It then
answers the callers who asked before it began.

A round begins when a caller needs one, and otherwise every few seconds.  After a round without
news, a watch puts the next one off.  Between rounds the readers follow the topic by themselves.

A round starts a new load if the topic was created again, if retention has overtaken a reader, or if
compaction may have removed a tombstone that the table has not read.  Lookups see the old contents
until the new load is complete.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from weakref import WeakSet

from distlog.base.listeners import Listeners
from distlog.client.arguments import bytes_of, topic_name
from distlog.client.consuming.partition_reader import ReadSettings
from distlog.client.tables.changes import Change, Changes
from distlog.client.tables.contents import VALUE, Contents
from distlog.client.tables.load import Moment, TopicLoad, failure_of
from distlog.client.tables.watch import TopicWatch, differs
from distlog.client.transport.attempts import RETRIED
from distlog.client.transport.routing import Routing
from distlog.client.values import DEFAULT_TOPIC, TopicRange
from distlog.errors import DistlogError, InvalidRequest, OffsetOutOfRange, TopicNotFound

logger = logging.getLogger("distlog.client.table")

# The longest pause between two rounds, unless a node confirms that the topic is unchanged.
ROUND_INTERVAL_S = 5.0
# A watch lasts at most this part of `delete.retention.ms`.  Only a round shows that the table has
# missed no tombstone, because the responses of a watch may have waited in a buffer.
WATCHED_PART = 1 / 4
# The pause after a failed round.
RETRY_INTERVAL_S = 1.0
# A round fails after this many loads that could not be finished.
LOAD_COUNT_MAX = 5


class TableFollower:
    """The contents of a table, and the task that keeps them up to date."""

    def __init__(
        self,
        routing: Routing,
        topic: str,
        prefix: bytes,
        timeout_s: float,
        describe: Callable[[str], Awaitable[TopicRange]],
    ) -> None:
        """Check the arguments.  Raises TypeError and InvalidRequest."""
        self.routing = routing
        self.settings = ReadSettings(
            topic_name(topic) or DEFAULT_TOPIC,
            local=False,
            prefer="",
            timeout_s=timeout_s,
            outage_timeout_s=math.inf,
        )
        self.prefix = bytes_of(prefix, "a prefix")
        self._describe = describe
        self._watch = TopicWatch(routing)
        # The contents that lookups see.
        self.contents = Contents()
        # The load that has these contents; None before the table is open, or if its topic is gone.
        self.shown: TopicLoad | None = None
        # The load that reads now: `shown`, or its successor.
        self._load: TopicLoad | None = None
        # Why lookups must fail; None while the table follows its topic, or waits for an outage to
        # end.
        self.failure: DistlogError | None = InvalidRequest(
            "table", "it is not open: use `async with`, or await it"
        )
        # The error of the last round.
        self.last_error: DistlogError | None = None
        # The callers who wait for the next round.
        self._waiting: list[asyncio.Future[TopicLoad]] = []
        # The callers whom the current round will answer.
        self._served: list[asyncio.Future[TopicLoad]] = []
        self._due = asyncio.Event()
        self._changes = WeakSet[Changes]()
        # Unlike `changes`, these hear of a change at once, and also after a failure.
        self.listeners: Listeners[[Change]] = Listeners()
        self._task: asyncio.Task[None] | None = None
        self.is_closed = False
        # Whether the program itself has closed the table, and so knows that the contents are old.
        self.keeps_contents = False

    async def next_round(self) -> TopicLoad:
        """Return the load after a round that begins after this call.

        Raises the error of that round.
        """
        self.routing.pool.check_process()
        if self.is_closed:
            raise self.failure or _closed()
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name=f"table {self.settings.topic}")
            self._task.add_done_callback(lambda task: self.close(failure_of(task)))
        answer: asyncio.Future[TopicLoad] = asyncio.get_running_loop().create_future()
        self._waiting.append(answer)
        self._due.set()
        return await answer

    @property
    def waits_for_quota(self) -> bool:
        return self._load is not None and self._load.waits_for_quota

    def changes(self) -> Changes:
        """Return the changes from now on."""
        changes = Changes()
        if self.is_closed:
            changes.end(self.failure)
        self._changes.add(changes)
        return changes

    def close(self, failure: DistlogError | None = None) -> None:
        """Stop following.  Lookups then fail, except with `keeps_contents` and no `failure`."""
        if self.is_closed:
            return
        self.is_closed = True
        self.failure = failure or self.failure
        if self._task is not None:
            self._task.cancel()
        self._drop_load()
        self._served += self._waiting
        self._answer(failure or _closed())
        self._end_changes(failure)

    def abandon(self) -> None:
        """Close and free the contents, because the program has dropped the table."""
        self.close()
        self.contents = Contents()
        self.shown = None

    # --- Rounds ---

    async def _run(self) -> None:
        while True:
            self._due.clear()
            self._served = self._waiting
            self._waiting = []
            # The topic before a round that no caller needs.
            before = None if self._served or self.shown is None else self.shown.topic
            is_idle = False
            try:
                load = await self._catch_up()
            except DistlogError as error:
                self._note_failure(error)
                self._answer(error)
            else:
                is_idle = before is not None and not differs(before, load.topic)
                self.failure = None
                self.last_error = None
                self._answer(load)
            if self.last_error is not None and not self._waiting:
                # The reader that failed has set `_due` during this round.  Pause all the same.
                self._due.clear()
            if is_idle:
                await self._pause_while_unchanged(load.topic)
            else:
                await self._pause(RETRY_INTERVAL_S if self.last_error else ROUND_INTERVAL_S)

    async def _pause(self, pause_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._due.wait()

    async def _pause_while_unchanged(self, topic: TopicRange) -> None:
        async def watch() -> None:
            try:
                await self._watch.while_unchanged(topic, ROUND_INTERVAL_S)
            finally:
                self._due.set()

        watching = asyncio.create_task(watch(), name=f"watch {topic.name}")
        try:
            watched_s = WATCHED_PART * topic.delete_retention_ms / 1000
            await self._pause(max(ROUND_INTERVAL_S, watched_s))
        finally:
            watching.cancel()
        await asyncio.wait([watching])
        if not watching.cancelled():
            watching.result()

    async def _catch_up(self) -> TopicLoad:
        """Read to the end of the topic, with a new load if necessary, and show the result."""
        attempt = 0
        was_slow = False
        while True:
            asked_at = Moment()
            topic = await self._describe(self.settings.topic)
            load = self._load_for(topic)
            attempt += 1
            try:
                is_complete = await load.catch_up(topic, asked_at)
            except OffsetOutOfRange, TopicNotFound:
                if attempt >= LOAD_COUNT_MAX:
                    raise
                continue
            if not is_complete and was_slow:
                logger.warning(
                    "loading the table takes longer than delete.retention.ms, so it may keep "
                    "keys that were deleted meanwhile: raise that setting topic=%s "
                    "delete_retention_ms=%d",
                    topic.name,
                    topic.delete_retention_ms,
                )
            elif not is_complete:
                was_slow = load is not self.shown
                self._drop_load()
                continue
            self._show(load)
            return load

    def _load_for(self, topic: TopicRange) -> TopicLoad:
        """Return the current load, or a new load if the current one cannot continue."""
        load = self._load
        if load is not None and (load.is_ended or load.topic.topic_id != topic.topic_id):
            self._drop_load()
        if self._load is None:
            self._load = TopicLoad(
                self.routing,
                self.settings,
                topic,
                self.prefix,
                wake=self._due.set,
                is_awaited=lambda: bool(self._served),
            )
        return self._load

    def _drop_load(self) -> None:
        if self._load is not None:
            self._load.close()
            self._load = None

    def _show(self, load: TopicLoad | None) -> None:
        """Let lookups see the contents of a load, or nothing, and report the differences."""
        if load is self.shown:
            return
        before = self.contents.rows
        self.shown = load
        self.contents = Contents() if load is None else load.contents
        if load is not None:
            load.contents.on_change = self._notify
        if self._changes or self.listeners:
            rows = self.contents.rows
            for key in before.keys() - rows.keys():
                self._notify(key, before[key][VALUE], None)
            for key, row in rows.items():
                old = before[key][VALUE] if key in before else None
                if old != row[VALUE]:
                    self._notify(key, old, row[VALUE])

    def _notify(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        if self._changes or self.listeners:
            change = Change(key, new)
            for each in self._changes:
                each.add(change, had_value=old is not None)
            self.listeners.notify(change)

    def _note_failure(self, error: DistlogError) -> None:
        if self.last_error is None and self.failure is None:
            logger.warning(
                "the table cannot follow its topic, and keeps trying topic=%s problem=%s",
                self.settings.topic,
                error,
            )
        self.last_error = error
        if isinstance(error, TopicNotFound):
            self._drop_load()
            self._show(None)
        elif not isinstance(error, RETRIED):
            self.failure = error
            self._end_changes(error)

    def _answer(self, outcome: TopicLoad | DistlogError) -> None:
        served = self._served
        self._served = []
        for each in served:
            if each.done():
                continue
            if isinstance(outcome, DistlogError):
                each.set_exception(type(outcome)(**outcome.fields()))
            else:
                each.set_result(outcome)

    def _end_changes(self, failure: DistlogError | None) -> None:
        for each in self._changes:
            each.end(failure)
        self._changes.clear()


def _closed() -> InvalidRequest:
    return InvalidRequest("table", "it is closed: open another one")

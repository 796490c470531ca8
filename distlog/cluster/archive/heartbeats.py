"""Keeps a cluster and a booted copy of its disks from deleting each other's objects.

The two have the same id, so each takes the other's new objects for garbage.  They share nothing but
the store.  So each leader keeps a *heartbeat* there: a small object that it replaces at intervals.

    another heartbeat appears -> delete nothing
        it is foreign         -> write the object `forked`, which stops all deletions until an
                                 operator removes it, and report that
        it stops changing     -> it was a former leader's: remove it, and delete garbage again

A heartbeat is *foreign* if no former leader of this history can have written it:

- It has our term or a later one, although a majority has since confirmed that we lead.
- It has a commit index from our term on.  We were elected with all entries committed before.
- It names our heartbeat.  A leader names only heartbeats that it saw before a majority confirmed
  its term, and ours did not exist until that term was over.

So no delay, pause or wrong clock causes a report (docs/decisions/retention.md).
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

import msgspec

from distlog.base.display import names_text, printable
from distlog.base.object_store.interface import KEY, ObjectStore, is_damage
from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.store_workers import StoreWorkers
from distlog.cluster.replica.replica import Replica
from distlog.errors import ObjectStoreFailed
from distlog.storage.journal.durability import Durability

logger = logging.getLogger("distlog.consensus.archive")

# The folder of the heartbeats, below the cluster's id.
FOLDER = "heartbeats"
# The name of the object that records a foreign heartbeat.  Only an operator removes it.
FORKED = "forked"
# A heartbeat moves to a new key after this many writes.  A store with versions keeps each write,
# and some slow down or refuse when one key has many.
WRITES_PER_KEY = 20
# With durability OS, a committed entry is synced after this time, unless the disks hang.
SYNCED_AFTER_S = 10.0
# Every heartbeat has this size, so that a reader need not ask for it.
HEARTBEAT_SIZE = 2048
# A leader counts as gone after it has missed this many heartbeats.
MISSED_COUNT_MAX = 10
# The time between two heartbeats is the sweep interval / MISSED_COUNT_MAX, within these limits.
INTERVAL_MIN_S = 1.0
INTERVAL_MAX_S = 60.0
# A leader watches the newest heartbeats.  Further ones stop deletions until their turn comes.
WATCHED_COUNT_MAX = 16
# A heartbeat holds at most this many characters of a leader's description, and of a name.
LEADER_LENGTH_MAX = 150
NAME_LENGTH_MAX = 64
CONFIRM_TIMEOUT_S = 10.0
WARN_INTERVAL_S = 600.0


class Heartbeat(msgspec.Struct, frozen=True):
    """The contents of a heartbeat.  The defaults stand for an unreadable one."""

    # The leader's node id and address, for an operator who must find the copy.
    leader: Annotated[str, msgspec.Meta(max_length=LEADER_LENGTH_MAX)] = ""
    # Counts the writes, so that each changes the object.
    number: int = 0
    interval_s: Annotated[float, msgspec.Meta(gt=0, le=INTERVAL_MAX_S)] = INTERVAL_MAX_S
    # The names of the other heartbeats that the leader has seen.
    seen: tuple[str, ...] = ()
    # The leader's term, and an index that it knows to be committed and synced.
    term: int = 0
    commit_index: int = 0


@dataclass(slots=True)
class _Other:
    """The heartbeat of another leader, as this one has last read it."""

    heartbeat: Heartbeat
    # For how long it has not changed.  Only time in which the store took our own writes counts.
    silent_s: float = 0.0


class Heartbeats:
    """Writes the heartbeat of one leader in one term, and watches those of other leaders."""

    def __init__(
        self,
        store: ObjectStore,
        workers: StoreWorkers,
        replica: Replica,
        clock: Clock,
        interval_s: float,
        own_address: Callable[[], str],
    ) -> None:
        self._store = store
        self._workers = workers
        self._replica = replica
        self._clock = clock
        self._interval_s = interval_s
        self._own_address = own_address
        self.term = replica.raft.term
        # The index of the term's first entry.  The journal may drop that entry later.
        journal = replica.journal
        indexes = range(journal.first_index, journal.last_index + 1)
        earlier_count = bisect_left(indexes, self.term, key=lambda at: journal.term_at(at) or 0)
        self._first_index = journal.first_index + earlier_count
        # With durability OS: a recent commit index, its time, and an earlier one that is synced.
        self._recent_index = replica.raft.commit_index
        self._recent_at = clock.monotonic()
        self._synced_index = 0
        self._prefix = f"{replica.configuration.cluster_id}/{FOLDER}/"
        # A copy has the same node ids and terms, so only a random name tells the two apart.
        # The name of each of this heartbeat's objects begins with it.
        self._name = f"{clock.wall_ms():015d}-{replica.random.getrandbits(64):016x}"
        self._number = 0
        # The objects' names at the last two successful writes, or "".  Earlier objects can go: a
        # listing that overlaps a write still finds one of these two.
        self._written_name = ""
        self._kept_name = ""
        # The watched heartbeats that have not expired, by name.
        self._others: dict[str, _Other] = {}
        # The names of expired heartbeats that the store has not deleted, and their last contents.
        self._expired: dict[str, Heartbeat] = {}
        # Whether the last listing had a heartbeat of another leader that has not expired.
        self.has_others = False
        self.has_looked = False
        # The node id and address of the leader of each foreign heartbeat.
        self.copies: list[str] = []
        self._looked_at = clock.monotonic()
        self._looked = asyncio.Event()
        # Held during a beat, so that an older listing never replaces a newer one.
        self._lock = asyncio.Lock()
        self._throttle = Throttle(WARN_INTERVAL_S)

    async def require_written(self) -> None:
        """Write the heartbeat unless it exists.  Call it before an upload, to protect the object.

        Raises ObjectStoreFailed, NoLeader.
        """
        if not self._written_name:
            await self._write()

    async def look(self) -> None:
        """Bring `has_others` and `copies` up to date, and write no heartbeat.

        Raises ObjectStoreFailed, NoLeader, Overloaded.
        """
        async with self._lock:
            await self._look(counts_silence=False)

    async def beat(self, *, needs_write: bool) -> None:
        """Write the heartbeat, and bring `has_others` and `copies` up to date.

        Args:
            needs_write: Whether a failed write raises even if the store has no other heartbeat.

        Raises ObjectStoreFailed, NoLeader, Overloaded.
        """
        async with self._lock:
            try:
                await self._write()
            except ObjectStoreFailed:
                # A full store refuses the write, and only deletions make room.  But it refuses the
                # writes of other leaders too, so their silence proves nothing.
                await self._look(counts_silence=False)
                if needs_write or self.has_others:
                    raise
            else:
                await self._look(counts_silence=True)

    async def wait_for_expiry(self) -> bool:
        """Wait until the heartbeats of former leaders have expired, and tell whether all have."""
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * MISSED_COUNT_MAX * INTERVAL_MAX_S):
                while self.has_others and not self.copies:
                    self._looked.clear()
                    await self._looked.wait()
        return not self.has_others

    async def _write(self) -> None:
        # A deposed leader learns the commit index of a later term, and would seem foreign.
        self._require_term()
        name = f"{self._name}-{self._number // WRITES_PER_KEY:08d}"
        self._number += 1
        heartbeat = Heartbeat(
            leader=self._leader()[:LEADER_LENGTH_MAX],
            number=self._number,
            interval_s=self._interval_s,
            seen=tuple(self._others),
            term=self.term,
            commit_index=self._durable_index(),
        )
        await self._put(name, heartbeat)
        self._kept_name = self._written_name
        self._written_name = max(name, self._written_name)

    def _leader(self) -> str:
        return f"{self._replica.raft.replicas.node_id} at {self._own_address()}"

    def _durable_index(self) -> int:
        """Return a commit index that no power cut takes back."""
        commit_index = self._replica.raft.commit_index
        if self._replica.journal.durability is Durability.FSYNC:
            return commit_index
        now = self._clock.monotonic()
        if now - self._recent_at >= SYNCED_AFTER_S:
            self._synced_index = self._recent_index
            self._recent_index = commit_index
            self._recent_at = now
        return self._synced_index

    async def _put(self, name: str, heartbeat: Heartbeat) -> None:
        data = msgspec.json.encode(heartbeat).ljust(HEARTBEAT_SIZE)
        await self._workers.submit(self._store.put, self._prefix + name, [data])

    async def _look(self, *, counts_silence: bool) -> None:
        listed = await self._workers.submit(_names_below, self._store, self._prefix)
        names = {name for name in listed if not name.startswith(self._name)}
        self._expired = {name: last for name, last in self._expired.items() if name in names}
        # Unexpired names come first.  An expired one is read again, as its leader may come back.
        ordered = sorted(names, key=lambda name: (name not in self._expired, name), reverse=True)
        watched = ordered[:WATCHED_COUNT_MAX]
        found = await self._workers.submit(_read_all, self._store, self._prefix, watched)
        if found:
            await self._confirm_term()
        now = self._clock.monotonic()
        # A pause of this process, or an outage of the store, is not the other leader's silence.
        passed_s = min(now - self._looked_at, self._interval_s) if counts_silence else 0.0
        self._looked_at = now
        self._others = self._unexpired(found, passed_s)
        self.has_others = bool(names - self._expired.keys())
        self._report_copies(found)
        self._looked.set()
        if self.copies and FORKED not in names:
            # After an election, the same heartbeat may look like that of a former leader.
            leaders = f"{self.copies[0]} and {self._leader()}"
            await self._put(FORKED, Heartbeat(leaders[:LEADER_LENGTH_MAX]))
        self.has_looked = True
        replaced = sorted(name for name in listed - names if name < self._kept_name)
        for name in (*replaced[-WATCHED_COUNT_MAX:], *sorted(self._expired.keys() & found.keys())):
            with suppress(ObjectStoreFailed):
                await self._workers.submit(self._store.delete, self._prefix + name)

    def _is_foreign(self, heartbeat: Heartbeat) -> bool:
        """Judge a heartbeat that was read before a majority last confirmed this leader's term."""
        is_ahead = heartbeat.term >= self.term or heartbeat.commit_index >= self._first_index
        return is_ahead or any(name.startswith(self._name) for name in heartbeat.seen)

    def _report_copies(self, found: dict[str, Heartbeat]) -> None:
        leaders = {each.leader for each in found.values() if self._is_foreign(each)}
        if not leaders and FORKED in found:
            leaders = {found[FORKED].leader}
        self.copies = sorted(map(printable, leaders))
        if self.copies and self._throttle.allows(self._clock.monotonic()):
            logger.error(
                "another cluster with the same id has used the object store, so no objects are "
                "deleted: stop the one that was started from a copy of the disks, and then delete "
                "the folder of heartbeats folder=%s leaders=%s",
                self._prefix,
                names_text(self.copies),
            )

    def _unexpired(self, found: dict[str, Heartbeat], passed_s: float) -> dict[str, _Other]:
        """Return the heartbeats whose leaders may still run, and note the others as expired."""
        others = {}
        for name, heartbeat in found.items():
            may_expire = name != FORKED and not self._is_foreign(heartbeat)
            if self._expired.pop(name, None) == heartbeat:
                self._expired[name] = heartbeat
                continue
            other = self._others.get(name)
            if may_expire and other is not None and other.heartbeat == heartbeat:
                other.silent_s += passed_s
            else:
                other = _Other(heartbeat)
            if other.silent_s >= MISSED_COUNT_MAX * max(heartbeat.interval_s, self._interval_s):
                self._expired[name] = heartbeat
            else:
                others[name] = other
        return others

    async def _confirm_term(self) -> None:
        """Raise NoLeader unless a majority confirms the term of this heartbeat."""
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                await self._replica.reads.wait()
        except TimeoutError:
            raise no_leader("no majority has confirmed this leader") from None
        self._require_term()

    def _require_term(self) -> None:
        raft = self._replica.raft
        if not raft.is_leader or raft.term != self.term:
            raise no_leader("this node's term is over")


def interval_for(sweep_interval_s: float) -> float:
    """Return the time between two heartbeats."""
    return min(max(sweep_interval_s / MISSED_COUNT_MAX, INTERVAL_MIN_S), INTERVAL_MAX_S)


def parse_heartbeat(data: bytes) -> Heartbeat:
    """Parse an object.  Anything else than a heartbeat counts as one that never changes."""
    try:
        return msgspec.json.decode(data, type=Heartbeat)
    except ValueError, RecursionError:
        return Heartbeat()


def _names_below(store: ObjectStore, prefix: str) -> set[str]:
    names = (key.removeprefix(prefix) for key, _ in store.list(prefix) if KEY.fullmatch(key))
    return {name for name in names if len(name) <= NAME_LENGTH_MAX}


def _read_all(store: ObjectStore, prefix: str, names: Collection[str]) -> dict[str, Heartbeat]:
    found = {}
    for name in names:
        try:
            found[name] = parse_heartbeat(store.get(prefix + name, 0, HEARTBEAT_SIZE))
        except ObjectStoreFailed as error:
            if not is_damage(error):
                raise
            found[name] = Heartbeat()
    return found

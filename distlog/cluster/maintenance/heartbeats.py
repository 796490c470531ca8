"""Keeps a cluster and a booted copy of its disks from deleting each other's objects.

The two have the same id, so each takes the other's new objects for garbage.  They share nothing but
the store.  So each leader keeps a *heartbeat* there: a small object that it replaces at intervals.

    another heartbeat appears -> delete nothing
        it stops changing     -> its leader is gone: remove it, and delete garbage again
        it names our own      -> its leader is a copy's: report it

A former leader of this cluster cannot name our heartbeat.  A leader names only heartbeats that it
saw before a majority confirmed its term, and ours did not exist until that term was over.  So no
delay, pause or wrong clock causes a report (docs/decisions/0141-leaders-leave-heartbeats.md).
"""

from __future__ import annotations

import asyncio
import logging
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

logger = logging.getLogger("distlog.consensus.archive")

# The folder of the heartbeats, below the cluster's id.
FOLDER = "heartbeats"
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
        self._prefix = f"{replica.configuration.cluster_id}/{FOLDER}/"
        # A copy has the same node ids and terms, so only a random name tells the two apart.
        self._name = f"{clock.wall_ms():015d}-{replica.random.getrandbits(64):016x}"
        self._number = 0
        self._has_written = False
        # The watched heartbeats that have not expired, by name.
        self._others: dict[str, _Other] = {}
        # The names of expired heartbeats that the store has not deleted, and their last contents.
        self._expired: dict[str, Heartbeat] = {}
        # Whether the last listing had a heartbeat of another leader that has not expired.
        self.has_others = False
        self._looked_at = clock.monotonic()
        self._looked = asyncio.Event()
        # Held during a beat, so that an older listing never replaces a newer one.
        self._lock = asyncio.Lock()
        self._throttle = Throttle(WARN_INTERVAL_S)

    @property
    def copies(self) -> list[str]:
        """The node id and address of the leader of each running copy of this cluster."""
        heartbeats = (other.heartbeat for other in self._others.values())
        return sorted({printable(each.leader) for each in heartbeats if self._name in each.seen})

    async def require_written(self) -> None:
        """Write the heartbeat unless it exists.  Call it before an upload, to protect the object.

        Raises ObjectStoreFailed.
        """
        if not self._has_written:
            await self._write()

    async def beat(self) -> None:
        """Write the heartbeat, and bring `has_others` and `copies` up to date.

        Raises ObjectStoreFailed, NoLeader, Overloaded.
        """
        async with self._lock:
            try:
                await self._write()
            except ObjectStoreFailed:
                # A full store refuses the write, and only deletions make room.  But it refuses the
                # writes of other leaders too, so their silence proves nothing.
                await self._look(counts_silence=False)
                if self.has_others:
                    raise
            else:
                await self._look(counts_silence=True)
        if self.copies and self._throttle.allows(self._clock.monotonic()):
            logger.error(
                "another cluster with the same id uses the object store, so neither deletes "
                "objects: stop the one that was started from a copy of the disks leaders=%s",
                names_text(self.copies),
            )

    async def wait_for_expiry(self) -> bool:
        """Wait until the heartbeats of former leaders have expired, and tell whether all have."""
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * MISSED_COUNT_MAX * INTERVAL_MAX_S):
                while self.has_others and not self.copies:
                    self._looked.clear()
                    await self._looked.wait()
        return not self.has_others

    async def _write(self) -> None:
        self._number += 1
        leader = f"{self._replica.raft.replicas.node_id} at {self._own_address()}"
        heartbeat = Heartbeat(
            leader[:LEADER_LENGTH_MAX], self._number, self._interval_s, tuple(self._others)
        )
        data = msgspec.json.encode(heartbeat).ljust(HEARTBEAT_SIZE)
        await self._workers.submit(self._store.put, self._prefix + self._name, [data])
        self._has_written = True

    async def _look(self, *, counts_silence: bool) -> None:
        names = await self._workers.submit(_names_below, self._store, self._prefix)
        names.discard(self._name)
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
        self._looked.set()
        for name in self._expired.keys() & found.keys():
            with suppress(ObjectStoreFailed):
                await self._workers.submit(self._store.delete, self._prefix + name)

    def _unexpired(self, found: dict[str, Heartbeat], passed_s: float) -> dict[str, _Other]:
        """Return the heartbeats whose leaders may still run, and note the others as expired."""
        others = {}
        for name, heartbeat in found.items():
            if self._expired.pop(name, None) == heartbeat:
                self._expired[name] = heartbeat
                continue
            other = self._others.get(name)
            if other is not None and other.heartbeat == heartbeat:
                other.silent_s += passed_s
            else:
                other = _Other(heartbeat)
            if other.silent_s >= MISSED_COUNT_MAX * max(heartbeat.interval_s, self._interval_s):
                self._expired[name] = heartbeat
            else:
                others[name] = other
        return others

    async def _confirm_term(self) -> None:
        """Raise NoLeader unless this node still leads in the term of its heartbeat."""
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                await self._replica.reads.wait()
        except TimeoutError:
            raise no_leader("no majority has confirmed this leader") from None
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
    except (ValueError, RecursionError):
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

"""Tells the cluster's object store from an empty mount point, or from another bucket.

The leader writes the *mark*, a small object, as soon as a topic is tiered.  Every node that has
seen the mark notes that in its data directory.  From then on, a store without the mark counts as
the wrong store, unless it has archived segments of the cluster, or an operator vouches for it.

Once in each term, a listing must show the mark.  With an endpoint that names the bucket, only
listings fail, and the objects would seem lost after the endpoint is corrected.  Such an endpoint
cannot be refused or rewritten, because a proxy's path or a host may rightly have the bucket's name.
The sweep's listing does not count, because it covers only the folder of segments.

The leader lists before it writes the mark, so a new shard whose listings fail archives nothing.  A
shard that has its mark goes on: stopping it would fill its disks, and protect nothing.  It deletes
no objects then, and notices no lost ones.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence

from distlog.base.backoff import Backoff
from distlog.base.concurrency import shielded
from distlog.base.disk import Disk
from distlog.base.object_store.interface import KEY, NO_BUCKET, UNAVAILABLE, ObjectStore, is_intact
from distlog.base.runtime import Clock
from distlog.base.tasks import Tasks
from distlog.cluster.reads.store_workers import StoreWorkers
from distlog.cluster.replica.replica import Replica
from distlog.cluster.rounds import Job, Round
from distlog.errors import DistlogError, ObjectStoreFailed
from distlog.state.archive import ArchivedSegment
from distlog.state.machine import StateMachine
from distlog.storage.segment_object import object_key
from distlog.storage.whole_files import read_small, replace_file

# The name of the mark, below the cluster's id.
MARK = "mark"
# With an object of this name, an operator says that the store is right although it lacks the mark.
NEW_STORE = "new-store"
# The note: a file in the data directory that holds the key of the mark.
NOTE_NAME = "store-mark"
# Until a node has seen the mark, it looks for tiered topics at this interval.
INTERVAL_S = 0.5
# The pauses between the node's requests to the store double, up to this limit.
PAUSE_MAX_S = 60.0


class StoreMark:
    """One node's knowledge of the mark."""

    def __init__(
        self,
        tasks: Tasks,
        store: ObjectStore,
        disk: Disk,
        data_dir: str,
        workers: StoreWorkers,
        clock: Clock,
        check_store: Callable[[], None],
    ) -> None:
        """Prepare the search.  `check_store` asks the leader to call `require` soon."""
        self._check_store = check_store
        self._store = store
        self._disk = disk
        self._data_dir = data_dir
        self._workers = workers
        self._clock = clock
        self._looks = Job(tasks, clock, INTERVAL_S)
        self._backoff = Backoff(INTERVAL_S, PAUSE_MAX_S)
        self._paused_until = 0.0
        # The key of the mark that this process has seen, or "".
        self._seen_key = ""
        # Whether the note on the disk is durable, and names that key.
        self._is_noted = False
        # Whether a listing has shown the mark since this node began to lead.
        self._is_listed = False
        # The running write of the note.  Two threads must not write the note at once.
        self._noting: asyncio.Future[bool] | None = None

    def tick(self, replica: Replica, *, is_leader: bool) -> None:
        """Write or look for the mark once the cluster needs a store.  Call it on every node."""

        def begin() -> Round | None:
            now = self._clock.monotonic()
            if now < self._paused_until or not needs_store(replica.state_machine):
                return None
            self._paused_until = now + self._backoff.next_s()
            if is_leader:
                self._check_store()
                return None
            return look()

        async def look() -> None:
            # A follower needs the store only for reads and probes, which report its failures.
            with contextlib.suppress(DistlogError):
                await self._find(_key_of(replica))

        if not self._is_noted:
            self._looks.tick(begin)

    def stop(self) -> None:
        """Forget the last listing, because this node no longer leads, or stops."""
        self._is_listed = False

    async def require(self, replica: Replica) -> None:
        """Raise unless the store is the cluster's, and mark it if needed.  Only for the leader.

        Raises ObjectStoreFailed, and DiskFailed if the note is unreadable.
        """
        if not await self._find(_key_of(replica)):
            await self._mark(replica)

    async def require_listing(self, replica: Replica, *, allows_unlistable: bool = False) -> None:
        """Raise ObjectStoreFailed unless a listing shows the mark.  Call `require` first.

        Args:
            allows_unlistable: Whether to skip the check if the request for the listing fails.
        """
        store = self._store
        if self._is_listed:
            return
        try:
            has_mark = await self._workers.submit(_has_any, store, {_key_of(replica)}, {})
        except ObjectStoreFailed:
            if allows_unlistable:
                return
            raise
        if not has_mark:
            advice = store.endpoint_advice or "check that nothing caches or filters its listings"
            problem = (
                f"its listing is missing this cluster's mark, although the mark exists: {advice}"
            )
            raise ObjectStoreFailed(store.url, UNAVAILABLE, problem)
        self._is_listed = True

    async def _find(self, key: str) -> bool:
        is_marked = await self._workers.submit(is_intact, self._store.get, key, 0, 1)
        if is_marked:
            await self._note(key)
        return is_marked

    async def _mark(self, replica: Replica) -> None:
        store = self._store
        cluster_id = replica.configuration.cluster_id
        rows = archived_rows(replica.state_machine)
        # After a recovery, this is the mark of the former cluster.
        noted_key = self._seen_key or await self._workers.submit(self._read_note)
        proofs = {f"{cluster_id}/{NEW_STORE}", noted_key} - {""}
        # A new cluster lists too, so that no mark binds it to a store that it cannot list.
        has_proof = await self._workers.submit(_has_any, store, proofs, rows)
        if (rows or noted_key) and not has_proof:
            lacking = "all archived segments of this cluster" if rows else "this cluster's mark"
            problem = (
                f"it is missing {lacking}: mount its volume, or correct --object-store. If it is a "
                f"new store, create the empty object {cluster_id}/{NEW_STORE} there"
            )
            raise ObjectStoreFailed(store.url, NO_BUCKET, problem)
        key = _key_of(replica)
        await self._workers.submit(store.put, key, [f"{cluster_id}\n".encode()])
        await self._note(key)

    def _read_note(self) -> str:
        path = f"{self._data_dir}/{NOTE_NAME}"
        if not self._disk.exists(path):
            return ""
        return read_small(self._disk, path).decode(errors="replace").strip()

    async def _note(self, key: str) -> None:
        self._seen_key = key
        if self._is_noted:
            return
        if self._noting is None or self._noting.done():
            self._noting = self._workers.submit(self._write_note, key)
        # The write goes on if this caller is cancelled.
        self._is_noted = await shielded(self._noting)

    def _write_note(self, key: str) -> bool:
        try:
            if self._read_note() != key:
                write_note(self._disk, self._data_dir, key)
        except DistlogError:
            # A full disk must not stop archiving, which frees space.  A later look tries again.
            return False
        return True


def write_note(disk: Disk, data_dir: str, key: str) -> None:
    """Note durably in a data directory that its node has seen the mark with this key."""
    replace_file(disk, data_dir, NOTE_NAME, f"{key}\n".encode())


def needs_store(state: StateMachine) -> bool:
    """Tell whether any topic is tiered, or still has archived segments."""
    has_tiered = any(each.settings.tiering is not None for each in state.topics())
    return has_tiered or state.archived_count > 0


def archived_rows(state: StateMachine) -> dict[int, list[ArchivedSegment]]:
    """Return the archived segments by log id, for another thread to read."""
    return {
        each.log_id: each.archive.segments.copy() for each in state.partitions() if each.archive
    }


def _key_of(replica: Replica) -> str:
    return f"{replica.configuration.cluster_id}/{MARK}"


def _has_any(
    store: ObjectStore, proofs: set[str], rows: Mapping[int, Sequence[ArchivedSegment]]
) -> bool:
    """Tell whether a store has any key in `proofs`, or any segment in `rows`.  Blocks."""
    keys = proofs | {
        object_key(row.cluster_id, log_id, row.listing)
        for log_id, segments in rows.items()
        for row in segments
    }
    prefixes = sorted({key.partition("/")[0] + "/" for key in filter(KEY.fullmatch, keys)})
    return any(key in keys for prefix in prefixes for key, _ in store.list(prefix))

"""Keeps a prune from deleting objects that a running backup relies on.

A prune and a backup each write a lease, and then look for a lease of the other kind.  Stores show a
write to every later listing, so at least one of the two commands finds the other, and gives way.
Backups may run beside each other.  The lease of a killed command expires.

A restore writes a backup's lease, and never gives way: the lease of a killed prune must not delay
it after a disaster.  Leases need no conditional writes of the store.
"""

import contextlib
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator

from distlog.backup.manifest import LEASES
from distlog.backup.repository import Repository
from distlog.base.object_store.interface import (
    CREDENTIALS,
    MISSING,
    UNAVAILABLE,
    DeletionRefused,
    is_damage,
)
from distlog.errors import ObjectStoreFailed

BACKUP = "backup"
PRUNE = "prune"
HOLDERS = {BACKUP: "backup or restore", PRUNE: "prune"}
LEASE_S = 600
RENEWAL_S = 30
# The holder gives up if it has not renewed its lease for half of LEASE_S.
# The other half covers a slow request, and clocks that differ.
HELD_S = LEASE_S // 2
# The time that a failed or interrupted command spends on ending its lease.
RELEASE_S = 3.0
# A lease holds the time of its last renewal, in seconds since the Unix epoch.
DIGIT_COUNT = 12


class Busy(ObjectStoreFailed):
    """A command of the other kind holds a lease."""


class LeaseRefused(ObjectStoreFailed):
    """The store did not take the lease."""


class Lease:
    """The right to add to, or to delete from, the backups of one cluster."""

    def __init__(
        self, repository: Repository, cluster_id: str, kind: str, now: Callable[[], float]
    ) -> None:
        """Prepare a lease.  `now` returns the seconds since the Unix epoch."""
        self._store = repository.store
        self._retry_policy = repository.retry_policy
        self._kind = kind
        self._now = now
        self._prefix = f"{LEASES}{cluster_id}-"
        self._key = f"{self._prefix}{kind}-{secrets.token_hex(8)}"
        # Versions up to 0.10.0 leave this lease, which never expires.  It holds nothing back.
        self._guard_key = f"{self._prefix}{BACKUP}-{'f' * 16}"
        self._renewed_at = now()
        self._is_writing = False

    @contextlib.contextmanager
    def held(self) -> Iterator[Lease]:
        """Hold the lease for the body, which must call `renew` often.

        Raises LeaseRefused and Busy.
        """
        try:
            try:
                self._write()
            except ObjectStoreFailed as error:
                raise LeaseRefused(**error.fields()) from None
            self.give_way()
            yield self
        except BaseException:
            self._release(within_s=RELEASE_S)
            raise
        self._release(within_s=LEASE_S)

    @contextlib.contextmanager
    def held_if_possible(self, refused: Callable[[ObjectStoreFailed], None]) -> Iterator[None]:
        """Hold the lease for the body, and renew it in a thread.  Failures do not end the body.

        Calls `refused` if the store does not take the lease.
        """
        ended = threading.Event()

        def keep_renewing() -> None:
            while not ended.wait(RENEWAL_S):
                with contextlib.suppress(ObjectStoreFailed):
                    self._write()

        renewer = threading.Thread(target=keep_renewing, name="lease", daemon=True)
        try:
            self._write()
        except ObjectStoreFailed as error:
            refused(error)
        else:
            renewer.start()
        try:
            yield
        finally:
            if renewer.is_alive():
                ended.set()
                renewer.join(RELEASE_S)
                self._release(within_s=RELEASE_S)

    def renew(self) -> None:
        """Renew the lease if that is due.  Raises ObjectStoreFailed if it may have expired."""
        # The store calls this method while it waits, even while it waits for the renewal itself.
        if self._now() - self._renewed_at >= RENEWAL_S and not self._is_writing:
            try:
                self._write()
            except ObjectStoreFailed as error:
                if error.cause != CREDENTIALS:
                    raise
                problem = (
                    f"cannot renew the lease: a {self._kind} replaces that object every "
                    f"{RENEWAL_S} s, which an immutable container or bucket forbids: "
                    f"{error.problem}"
                )
                raise ObjectStoreFailed(error.url, error.cause, problem) from None

    def _write(self) -> None:
        now = self._now()
        self._is_writing = True
        try:
            self._store.put(self._key, [b"%0*d" % (DIGIT_COUNT, now)])
        finally:
            self._is_writing = False
        if self._now() - self._renewed_at > HELD_S:
            problem = (
                f"the {self._kind} stood still for more than {HELD_S} s, and has lost its lease: "
                "run it again"
            )
            raise ObjectStoreFailed(self._store.url, UNAVAILABLE, problem)
        self._renewed_at = now

    def _release(self, within_s: float) -> None:
        """End the lease if that is possible.  Otherwise it expires."""
        deadline = time.monotonic() + within_s

        def give_up() -> None:
            if time.monotonic() > deadline:
                raise TimeoutError

        with (
            contextlib.suppress(ObjectStoreFailed, TimeoutError),
            self._retry_policy.while_waiting(give_up),
        ):
            try:
                self._store.delete(self._key)
            except ObjectStoreFailed:
                # The credentials of a backup need not allow deletions, so mark the lease as
                # expired.
                self._store.put(self._key, [b"0" * DIGIT_COUNT])

    def give_way(self) -> None:
        """Raise Busy if a command of the other kind holds a lease.

        A prune also deletes the expired leases.
        """
        pattern = re.compile(rf"{self._prefix}({BACKUP}|{PRUNE})-[0-9a-f]{{16}}")
        for key, _ in list(self._store.list(LEASES)):
            found = pattern.fullmatch(key)
            if found and key not in (self._key, self._guard_key):
                self._give_way_to(key, kind=found[1])

    def _give_way_to(self, key: str, kind: str) -> None:
        renewed_at = self._renewal_of(key)
        if renewed_at is None:
            if kind != self._kind:
                problem = (
                    f"the lease {key} is unreadable: "
                    f"delete it if no {HOLDERS[kind]} of this cluster is running"
                )
                raise ObjectStoreFailed(self._store.url, UNAVAILABLE, problem)
            return
        left_s = renewed_at + LEASE_S - self._now()
        if left_s <= 0:
            if self._kind == PRUNE:
                # An expired lease that the store keeps does no harm.
                with contextlib.suppress(DeletionRefused):
                    self._store.delete(key)
        elif kind != self._kind:
            problem = (
                f"a {HOLDERS[kind]} of this cluster is running: try again after it. "
                f"If it was killed, or the store is immutable, its lease {key} expires in "
                f"{left_s:.0f} s"
            )
            raise Busy(self._store.url, UNAVAILABLE, problem)

    def _renewal_of(self, key: str) -> int | None:
        """Return the time of a lease's last renewal; 0 if it is gone, None if it is unreadable."""
        try:
            data = self._store.get(key, 0, DIGIT_COUNT)
        except ObjectStoreFailed as error:
            if not is_damage(error):
                raise
            return 0 if error.cause == MISSING else None
        return int(data) if data.isdigit() else None

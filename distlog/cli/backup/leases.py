"""Keeps a prune from deleting objects that a running backup relies on.

Each of the two writes a lease, and then looks for a lease of the other kind.  Stores show a write to every later listing, so at least one
of them finds the other, and gives way.  Backups may run beside each other.  The lease of a killed command expires.
"""

from __future__ import annotations

import contextlib
import re
import secrets
from collections.abc import Callable, Iterator

from distlog.base.object_store.interface import UNAVAILABLE, ObjectStore
from distlog.cli.backup.manifest import LEASES
from distlog.cli.backup.repository import is_damage
from distlog.errors import ObjectStoreFailed

BACKUP, PRUNE = "backup", "prune"
LEASE_S = 600
RENEWAL_S = 30
# The holder gives up after half the time.  The other half covers a slow request, and clocks that differ.
HELD_S = LEASE_S // 2
# A lease holds the time of its last renewal, in seconds since the Unix epoch.
DIGIT_COUNT = 12


class Busy(ObjectStoreFailed):
    """A command of the other kind holds a lease."""


class Lease:
    """The right to add to, or to delete from, the backups of one cluster."""

    def __init__(
        self, store: ObjectStore, cluster_id: str, kind: str, now: Callable[[], float]
    ) -> None:
        """now(): seconds since the Unix epoch."""
        self._store = store
        self._kind = kind
        self._now = now
        self._prefix = f"{LEASES}{cluster_id}-"
        self._key = f"{self._prefix}{kind}-{secrets.token_hex(8)}"
        self._renewed_at = now()

    @contextlib.contextmanager
    def held(self) -> Iterator[Lease]:
        """Hold the lease for the body, which must call `renew` often.  Raises Busy."""
        try:
            self._write()
            self._give_way()
            yield self
        finally:
            # A lease that stays expires.
            with contextlib.suppress(ObjectStoreFailed):
                self._store.delete(self._key)

    def renew(self) -> None:
        """Renew the lease if that is due.  Raises ObjectStoreFailed if it may have expired."""
        if self._now() - self._renewed_at >= RENEWAL_S:
            self._write()

    def _write(self) -> None:
        now = self._now()
        self._store.put(self._key, [b"%0*d" % (DIGIT_COUNT, now)])
        if self._now() - self._renewed_at > HELD_S:
            problem = f"the {self._kind} stood still for more than {HELD_S} s, and has lost its lease: run it again"
            raise ObjectStoreFailed(self._store.url, UNAVAILABLE, problem)
        self._renewed_at = now

    def _give_way(self) -> None:
        pattern = re.compile(rf"{self._prefix}({BACKUP}|{PRUNE})-[0-9a-f]{{16}}")
        for key, _ in list(self._store.list(LEASES)):
            if key == self._key or not (found := pattern.fullmatch(key)):
                continue
            left_s = self._renewal_of(key) + LEASE_S - self._now()
            if left_s > 0 and found[1] != self._kind:
                problem = (
                    f"a {found[1]} of this cluster is running: try again after it. If it was killed, its lease {key} "
                    f"expires in {left_s:.0f} s"
                )
                raise Busy(self._store.url, UNAVAILABLE, problem)
            if left_s <= 0 and self._kind == PRUNE:
                self._store.delete(key)

    def _renewal_of(self, key: str) -> int:
        """Return 0 for a lease that is gone or unreadable."""
        try:
            data = self._store.get(key, 0, DIGIT_COUNT)
        except ObjectStoreFailed as error:
            if not is_damage(error):
                raise
            return 0
        return int(data) if data.isdigit() else 0

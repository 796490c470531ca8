"""Deletes old backups, and then the objects that no remaining backup needs."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from distlog.cli.backup.leases import PRUNE, Busy, Lease
from distlog.cli.backup.manifest import (
    Manifest,
    cluster_of,
    manifest_key,
    objects_prefix,
    segment_key,
    state_key,
)
from distlog.cli.backup.repository import Repository, is_damage
from distlog.errors import ObjectStoreFailed
from distlog.storage.segment_object import SEGMENT_NAME

# The objects of backups, and the remains of their interrupted uploads.  Any other file belongs to somebody else.
OWN_OBJECT = re.compile(rf"(state/[0-9a-f]{{64}}|0/{SEGMENT_NAME.pattern})(\.partial-[0-9]+)?")


@dataclass(slots=True)
class Pruned:
    """The result of `prune`."""

    removed: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    object_count: int = 0
    freed_size: int = 0
    # The clusters whose unused objects stay until the next prune, because a backup is running.
    postponed: list[str] = field(default_factory=list)


def prune(
    repository: Repository,
    keep: int,
    *,
    cluster_id: str = "",
    is_dry_run: bool = False,
    now: Callable[[], float],
) -> Pruned:
    """Keep the newest `keep` backups of each cluster, or only of `cluster_id`.  Blocks.

    Raises ObjectStoreFailed, also if a backup to keep is unreadable or incomplete.  Its cluster then loses nothing.
    """
    pruned, found = Pruned(), repository.manifests(cluster_id)
    for cluster in [cluster_id] if cluster_id else sorted(set(map(cluster_of, found))):
        names = [name for name in found if cluster_of(name) == cluster]
        count = max(0, len(names) - keep)
        kept = [found[name] for name in names[count:]]
        needed = _needed(repository, kept)
        if kept and (missing := needed - repository.sizes(cluster).keys()):
            raise _refusal(repository.damaged(min(missing), "it is missing"))
        pruned.removed += names[:count]
        pruned.kept += names[count:]
        if is_dry_run:
            _count(pruned, _garbage(repository, cluster, needed))
            continue
        for name in names[:count]:
            repository.store.delete(manifest_key(name))
        try:
            with Lease(repository.store, cluster, PRUNE, now).held() as lease:
                # A backup may have finished since the first listing.
                needed = _needed(repository, repository.manifests(cluster).values())
                garbage = _garbage(repository, cluster, needed)
                for key in garbage:
                    lease.renew()
                    repository.store.delete(key)
                _count(pruned, garbage)
        except Busy:
            pruned.postponed.append(cluster)
    return pruned


def _needed(repository: Repository, backups: Iterable[Manifest | ObjectStoreFailed]) -> set[str]:
    keys: set[str] = set()
    for backup in backups:
        if isinstance(backup, ObjectStoreFailed):
            raise _refusal(backup)
        try:
            segments = repository.segments(backup)
        except ObjectStoreFailed as error:
            raise _refusal(error) if is_damage(error) else error from None
        keys.update(segment_key(backup.cluster_id, each) for each in segments)
        keys.update(
            state_key(backup.cluster_id, each) for each in (backup.checkpoint, backup.segments)
        )
    return keys


def _refusal(error: ObjectStoreFailed) -> ObjectStoreFailed:
    problem = f"a backup to keep is unusable, so its cluster is not pruned: {error.problem}. See `distlog backup verify`"
    return ObjectStoreFailed(error.url, error.cause, problem)


def _garbage(repository: Repository, cluster_id: str, needed: set[str]) -> dict[str, int]:
    start = len(objects_prefix(cluster_id))
    return {
        key: size
        for key, size in repository.sizes(cluster_id).items()
        if key not in needed and OWN_OBJECT.fullmatch(key, start)
    }


def _count(pruned: Pruned, garbage: dict[str, int]) -> None:
    pruned.object_count += len(garbage)
    pruned.freed_size += sum(garbage.values())

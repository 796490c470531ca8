"""Deletes old backups, and then the objects that no remaining backup needs.

    for each cluster: take the lease -> list -> check that the backups to keep are whole
        -> delete manifests -> delete objects

The decision rests on one listing of the store.
If that listing leaves out objects, the check fails, or fewer objects are deleted.
An object that cannot be deleted keeps no other.  But a manifest that stays keeps all its objects.

Only complete backups count towards the number to keep.  In addition, an incomplete backup stays
while it is among the `keep` newest of all backups, or has the last copy of a shard that is absent.
"""

import contextlib
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from distlog.backup.leases import PRUNE, Busy, Lease, LeaseRefused
from distlog.backup.manifest import (
    Manifest,
    is_complete,
    manifest_key,
    objects_prefix,
    state_key,
)
from distlog.backup.repository import Repository, first_unlisted, segment_objects
from distlog.base.object_store.interface import Deletions, is_damage
from distlog.errors import FormatUnsupported, ObjectStoreFailed
from distlog.storage.segment_object import SEGMENT_NAME

# The objects of backups, and the remains of their interrupted uploads.
# Any other file belongs to somebody else.
OWN_OBJECT = re.compile(rf"(state/[0-9a-f]{{64}}|0/{SEGMENT_NAME.pattern})(\.partial-[0-9]+)?")
FULL_STORE = (
    "Nothing was deleted. If the store is too full for the prune's lease, stop all backups, and "
    "prune with --without-lease"
)


@dataclass(slots=True)
class Pruned:
    """The result of `prune`."""

    removed: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    object_count: int = 0
    freed_size: int = 0
    # The clusters that a later prune has to handle, because a backup or a restore is running.
    postponed: list[str] = field(default_factory=list)
    # One message for each cluster whose prune has failed.
    problems: list[str] = field(default_factory=list)


def prune(
    repository: Repository,
    keep: int,
    *,
    cluster_id: str = "",
    is_dry_run: bool = False,
    takes_lease: bool = True,
    now: Callable[[], float],
) -> Pruned:
    """Keep the newest `keep` backups of each cluster, or only of `cluster_id`.  Blocks.

    Raises ObjectStoreFailed if it cannot list the backups.

    Args:
        takes_lease: If False, nothing keeps a backup from starting meanwhile.
    """
    pruned = Pruned()
    cluster_ids = [cluster_id] if cluster_id else repository.cluster_ids()
    for cluster in cluster_ids:
        lease = Lease(repository, cluster, PRUNE, now)
        try:
            with contextlib.ExitStack() as stack:
                renew: Callable[[], None] = _nothing
                if takes_lease and not is_dry_run:
                    renew = stack.enter_context(lease.held()).renew
                    stack.enter_context(repository.retry_policy.while_waiting(renew))
                elif not is_dry_run:
                    lease.give_way()
                delete = _nothing if is_dry_run else repository.store.delete
                _prune_cluster(repository, cluster, keep, pruned, renew, delete)
        except Busy:
            pruned.postponed.append(cluster)
        except LeaseRefused as error:
            pruned.problems.append(f"cluster {cluster} is not pruned: {error}. {FULL_STORE}")
        except (ObjectStoreFailed, FormatUnsupported) as error:
            pruned.problems.append(f"cluster {cluster} is not pruned completely: {error}")
    return pruned


def _prune_cluster(
    repository: Repository,
    cluster_id: str,
    keep: int,
    pruned: Pruned,
    renew: Callable[[], None],
    delete: Callable[[str], None],
) -> None:
    """Prune the backups of one cluster."""
    found = repository.manifests(cluster_id)
    sizes = repository.sizes(cluster_id)
    names = list(found)
    complete = list(filter(is_complete, names))
    newest = {*names[::-1][:keep], *complete[::-1][:keep]}
    if keep:
        newest |= _last_copies(found.values())
    kept = [name for name in names if name in newest]
    if keep and not names:
        # Any objects belong to an unfinished first backup, or their manifests cannot be listed.
        return
    needed: set[str] = set()
    for name in kept:
        renew()
        needed |= _checked_keys(repository, name, found[name], sizes)
    pruned.kept += kept
    deletions = Deletions(delete)
    stayed = []
    for name in [name for name in names if name not in newest]:
        renew()
        if deletions.delete(manifest_key(name)):
            pruned.removed.append(name)
        else:
            stayed.append(name)
    # These backups do not count as kept: a deletion without a response may still take effect.
    for name in stayed:
        renew()
        try:
            needed.update(_object_sizes(repository, found[name]))
        except ObjectStoreFailed as error:
            if not is_damage(error):
                raise
            # The objects of this backup are unknown, so all must stay.
            needed.update(sizes)
    for key, size in sizes.items():
        if key not in needed and OWN_OBJECT.fullmatch(key, len(objects_prefix(cluster_id))):
            renew()
            if deletions.delete(key):
                pruned.object_count += 1
                pruned.freed_size += size
    deletions.check()


def _last_copies(backups: Iterable[Manifest | ObjectStoreFailed]) -> set[str]:
    """Name the last backup of each shard that the newest one lacks.  Takes the oldest first."""
    manifests = [each for each in backups if isinstance(each, Manifest)]
    if not manifests:
        return set()
    last = {shard: each.name for each in manifests for shard in each.saved}
    return {last[each.number] for each in manifests[-1].absent if each.number in last}


def _checked_keys(
    repository: Repository, name: str, backup: Manifest | ObjectStoreFailed, sizes: dict[str, int]
) -> set[str]:
    """Return the keys of a backup's objects.

    Raises ObjectStoreFailed unless `sizes` lists every object with its right size.
    """
    try:
        wanted = _object_sizes(repository, backup)
        if error := first_unlisted(repository.store, wanted, sizes):
            raise error
    except ObjectStoreFailed as error:
        if not is_damage(error):
            raise
        problem = (
            f"a backup to keep is unusable, so nothing was deleted: {error.problem}. See "
            f"`distlog backup verify --backup {name}`"
        )
        raise ObjectStoreFailed(error.url, error.cause, problem) from None
    return set(wanted)


def _object_sizes(repository: Repository, backup: Manifest | ObjectStoreFailed) -> dict[str, int]:
    """Return the size of each object of a backup, by its key.  Raises ObjectStoreFailed."""
    if isinstance(backup, ObjectStoreFailed):
        raise backup
    cluster_id = backup.cluster_id
    sizes: dict[str, int] = {}
    for shard in backup.shards:
        segments = repository.segments(backup, shard.number)
        remains = repository.remains(backup, shard.number, segments)
        sizes |= segment_objects(cluster_id, segments, remains)
        for digest in (shard.checkpoint, shard.segments, shard.damaged):
            if digest:
                sizes[state_key(cluster_id, digest)] = digest.size
    return sizes


def _nothing(*_: object) -> None:
    return

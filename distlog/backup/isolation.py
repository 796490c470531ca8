"""Cuts a restored shard off from the cluster that was backed up, which may still be running.

The restored table of shards has no addresses, and the backup's name in place of each cluster id.
So no restored node finds an old one, and the old shard 0 refuses it.  The restored shard 0 accepts
the first group of each number that shows the same name (cluster/shards/publisher.py).

A metadata record that was pending may name an old node, too.  So a data shard first applies these
metadata records here, from shard 0's checkpoint.  It acknowledges them when it first calls shard 0.
"""

from dataclasses import dataclass

import msgspec

from distlog.backup.manifest import Manifest, state_key
from distlog.backup.repository import Contents, Repository
from distlog.base.levels import FIRST_LEVEL
from distlog.base.object_store.interface import is_damage
from distlog.base.shard_roles import CONTROLLER
from distlog.errors import ObjectStoreFailed
from distlog.state.commands import Entry, RaiseLevel
from distlog.state.kinds.shards import ApplyMetadata
from distlog.state.machine import StateMachine
from distlog.state.shards.table import MetadataLog, ShardTable
from distlog.state.tables import METADATA_LOGS


@dataclass(frozen=True, slots=True)
class PendingMetadata:
    """The controller's metadata log for one shard, and the cluster level of its records."""

    log: MetadataLog
    level: int


def pending_metadata(
    repository: Repository, contents: Contents, *, skips_damage: bool
) -> PendingMetadata:
    """Return shard 0's metadata log for a shard of a backup.  Blocks.  Raises ObjectStoreFailed.

    The log is empty if shard 0 cannot be restored from this backup.
    """
    manifest = contents.manifest
    table = ShardTable()
    level = FIRST_LEVEL
    if contents.shard != CONTROLLER and CONTROLLER in manifest.saved:
        try:
            image = repository.contents(manifest, CONTROLLER).image
            table.restore((), image.sections.get(METADATA_LOGS, ()))
            level = image.level
        except ValueError as error:
            key = state_key(manifest.cluster_id, manifest.saved[CONTROLLER].checkpoint)
            raise repository.damaged(key, str(error)) from None
        except ObjectStoreFailed as error:
            if not (skips_damage and is_damage(error)):
                raise
    return PendingMetadata(table.metadata_logs.get(contents.shard, MetadataLog()), level)


def isolate(machine: StateMachine, manifest: Manifest, pending: PendingMetadata) -> None:
    """Apply the pending metadata records, and forget all groups.  Does nothing without shards."""
    _apply_pending(machine, pending)
    for info in list(machine.shards.by_number.values()):
        machine.shards.put(msgspec.structs.replace(info, cluster_id=manifest.name, nodes=()))


def _apply_pending(machine: StateMachine, pending: PendingMetadata) -> None:
    table = machine.shards
    log = pending.log
    # A shard with another checksum had stopped applying metadata records before the backup.
    if log.checksum_at(table.applied) != table.checksum:
        return
    for number, (record, _) in enumerate(log.pending, log.truncated + 1):
        if number > table.applied:
            entry = Entry(
                machine.now_ms, (RaiseLevel(pending.level), ApplyMetadata(number, record))
            )
            machine.apply(machine.last_applied_index + 1, machine.last_applied_term, entry)

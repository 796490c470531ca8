"""Cuts a restored shard off from the cluster that was backed up, which may still be running.

The restored table of shards has no addresses, and the backup's name in place of each cluster id.
So no restored node finds an old one, and the old shard 0 refuses it.  The restored shard 0 accepts
the first group of each number that shows the same name (cluster/shards/issuer.py).

An order that was pending may name an old node, too.  So a further shard first applies these orders
here, from shard 0's checkpoint.  It acknowledges them when it first calls shard 0.
"""

from __future__ import annotations

import msgspec

from distlog.backup.manifest import Manifest, state_key
from distlog.backup.repository import Contents, Repository
from distlog.base.object_store.interface import is_damage
from distlog.errors import ObjectStoreFailed
from distlog.state.commands import Entry
from distlog.state.kinds.shards import Obey
from distlog.state.machine import StateMachine
from distlog.state.shards.table import OrderList, ShardTable
from distlog.state.tables import ORDER_LISTS


def orders_for(repository: Repository, contents: Contents, *, skips_damage: bool) -> OrderList:
    """Return shard 0's list for a shard of a backup.  Blocks.  Raises ObjectStoreFailed.

    The list is empty if shard 0 cannot be restored from this backup.
    """
    manifest = contents.manifest
    table = ShardTable()
    if contents.shard and 0 in manifest.saved:
        try:
            table.restore((), repository.contents(manifest, 0).image.sections.get(ORDER_LISTS, ()))
        except ValueError as error:
            key = state_key(manifest.cluster_id, manifest.saved[0].checkpoint)
            raise repository.damaged(key, str(error)) from None
        except ObjectStoreFailed as error:
            if not (skips_damage and is_damage(error)):
                raise
    return table.lists.get(contents.shard, OrderList())


def isolate(machine: StateMachine, manifest: Manifest, orders: OrderList) -> None:
    """Apply the pending orders, and forget all groups.  Does nothing without shards."""
    _obey(machine, orders)
    for info in list(machine.shards.by_number.values()):
        machine.shards.put(msgspec.structs.replace(info, cluster_id=manifest.name, nodes=()))


def _obey(machine: StateMachine, orders: OrderList) -> None:
    table = machine.shards
    # A shard with another checksum had stopped obeying before the backup.
    if orders.checksum_at(table.obeyed) != table.checksum:
        return
    for number, (order, _) in enumerate(orders.pending, orders.forgotten + 1):
        if number > table.obeyed:
            entry = Entry(machine.now_ms, (Obey(number, order),))
            machine.apply(machine.last_applied_index + 1, machine.last_applied_term, entry)

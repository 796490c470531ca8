"""Reads the table of shards in a stopped node's checkpoint, and the orders in its journal.

No function returns the bytes of an order for display: they may hold the keys of users.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from distlog.base.display import count_text, printable
from distlog.state.checkpoint import CheckpointImage
from distlog.state.commands import Command, ReplaceShards
from distlog.state.kinds.shards import Obey
from distlog.state.shards.orders import Image, Order, Part, decode_order
from distlog.state.shards.table import ShardTable
from distlog.state.tables import ORDER_LISTS, SHARD_TABLE


def shard_table(image: CheckpointImage | None) -> ShardTable:
    """Return the table in a checkpoint, which is empty without shards.  Raises ValueError."""
    sections = image.sections if image else {}
    table = ShardTable()
    table.restore(sections.get(SHARD_TABLE, ()), sections.get(ORDER_LISTS, ()))
    return table


class OrderReplay:
    """Follows the commands after a checkpoint, and finds the orders that take effect."""

    def __init__(self, image: CheckpointImage | None) -> None:
        # Reading the checkpoint has already checked this section.
        self._table = ShardTable()
        self._table.restore(image.sections.get(SHARD_TABLE, ()) if image else (), ())

    def effects_of(self, command: Command) -> Sequence[Order]:
        """Return the order of the next command, or the changes in its image.

        Returns nothing for a repeated order, and for a part before the last.
        """
        if isinstance(command, ReplaceShards) and (adoption := command.replacement.adoption):
            return adoption.changes
        table = self._table
        if not isinstance(command, Obey) or command.number != table.obeyed + 1:
            return ()
        table.obeyed = command.number
        _, order = decode_order(command.order)
        if isinstance(order, Part):
            table.parts.append(order.data)
            if not order.is_last:
                return ()
            data = b"".join(table.parts)
            table.parts = []
            try:
                _, order = decode_order(data)
            except ValueError:
                return ()
        return order.changes if isinstance(order, Image) else (order,)


def shard_lines(table: ShardTable) -> list[str]:
    """Describe the table; nothing without shards."""
    lines = []
    for number, info in sorted(table.by_number.items()):
        nodes = ", ".join(f"{node_id} at {address}" for node_id, address in info.nodes)
        line = f"shard {number}: cluster {info.cluster_id}, nodes {nodes or '-'}"
        if orders := table.lists.get(number):
            line += f"; {count_text(len(orders.pending), 'order')} pending"
        lines.append(printable(line))
    if table.obeyed:
        lines.append(f"this shard has applied {count_text(table.obeyed, 'order')}")
    if table.by_number:
        lines.append(f"version {table.version} of the catalogue")
    return lines


def shards_json(table: ShardTable) -> dict[str, Any]:
    """Return the table as fields for JSON; none without shards."""
    if not table.by_number:
        return {}
    pending = {number: len(orders.pending) for number, orders in table.lists.items()}
    shards = [
        {
            "shard": number,
            "cluster_id": info.cluster_id,
            "nodes": dict(info.nodes),
            "pending_order_count": pending.get(number),
        }
        for number, info in sorted(table.by_number.items())
    ]
    return {"shards": shards, "applied_order": table.obeyed, "catalogue_version": table.version}

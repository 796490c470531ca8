"""Reads the table of shards in a stopped node's checkpoint, and the metadata in its journal.

No function returns the bytes of a metadata record for display: they may hold the keys of users.
"""

from collections.abc import Sequence
from typing import Any

from distlog.base.display import count_text, printable
from distlog.base.shard_roles import CONTROLLER
from distlog.state.checkpoint import CheckpointImage
from distlog.state.commands import ChangeMove, Command, ReplaceShards
from distlog.state.kinds.shards import ApplyMetadata
from distlog.state.shards.records import Image, MetadataRecord, Part, PutOwnership, decode_metadata
from distlog.state.shards.table import ShardTable
from distlog.state.tables import METADATA_LOGS, SHARD_TABLE


def shard_table(image: CheckpointImage | None) -> ShardTable:
    """Return the table in a checkpoint, which is empty without shards.  Raises ValueError."""
    sections = image.sections if image else {}
    table = ShardTable()
    table.restore(sections.get(SHARD_TABLE, ()), sections.get(METADATA_LOGS, ()))
    return table


class MetadataReplay:
    """Follows the commands after a checkpoint, and finds the metadata records that take effect."""

    def __init__(self, image: CheckpointImage | None) -> None:
        # Reading the checkpoint has already checked this section.
        self._table = ShardTable()
        self._table.restore(image.sections.get(SHARD_TABLE, ()) if image else (), ())

    def effects_of(self, command: Command) -> Sequence[MetadataRecord]:
        """Return the metadata record of the next command, or the changes in its image.

        Returns nothing for a repeated metadata record, and for a part before the last.
        """
        if isinstance(command, ReplaceShards):
            return _effects_of_replacement(command)
        if isinstance(command, ChangeMove):
            return (command.move,)
        table = self._table
        if not isinstance(command, ApplyMetadata) or command.number != table.applied + 1:
            return ()
        table.applied = command.number
        _, record = decode_metadata(command.record)
        if isinstance(record, Part):
            table.parts.append(record.data)
            if not record.is_last:
                return ()
            data = b"".join(table.parts)
            table.parts = []
            try:
                _, record = decode_metadata(data)
            except ValueError:
                return ()
        return record.changes if isinstance(record, Image) else (record,)


def _effects_of_replacement(command: ReplaceShards) -> list[MetadataRecord]:
    adoption = command.replacement.adoption
    records: list[MetadataRecord] = list(adoption.changes) if adoption else []
    if repair := command.repair:
        records.append(PutOwnership(tuple(repair.rows.items()), 0))
        if CONTROLLER in repair.revivals:
            records.append(repair.revivals[CONTROLLER])
    return records


def shard_lines(table: ShardTable) -> list[str]:
    """Describe the table; nothing without shards."""
    lines = []
    for number, info in sorted(table.by_number.items()):
        nodes = ", ".join(f"{node_id} at {address}" for node_id, address in info.nodes)
        line = f"shard {number}: cluster {info.cluster_id}, nodes {nodes or '-'}"
        if log := table.metadata_logs.get(number):
            line += f"; {count_text(len(log.pending), 'metadata record')} pending"
        lines.append(printable(line))
    if table.applied:
        lines.append(f"this shard has applied {count_text(table.applied, 'metadata record')}")
    if table.by_number:
        lines.append(f"version {table.version} of the cluster metadata")
    return lines


def shards_json(table: ShardTable) -> dict[str, Any]:
    """Return the table as fields for JSON; none without shards."""
    if not table.by_number:
        return {}
    pending = {number: len(log.pending) for number, log in table.metadata_logs.items()}
    shards = [
        {
            "shard": number,
            "cluster_id": info.cluster_id,
            "nodes": dict(info.nodes),
            "pending_order_count": pending.get(number),
        }
        for number, info in sorted(table.by_number.items())
    ]
    return {"shards": shards, "applied_order": table.applied, "catalogue_version": table.version}

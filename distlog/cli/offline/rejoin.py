"""Turn the data directory of a stopped node into that of a new member.

The new member keeps all undamaged segments. Use the command if the journal or the checkpoint of the
node is unreadable, or if the node reports that it is no longer a member. The command removes
nothing; it moves the replaced files to a backup below the directory.
"""

from __future__ import annotations

import argparse
import time
from random import SystemRandom
from typing import TYPE_CHECKING

from distlog.base.display import count_text
from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.terminal import ProgressBar, add_yes_argument, is_confirmed
from distlog.cli.offline.move_journal import add_journal_dir_argument

if TYPE_CHECKING:
    from distlog.cluster.snapshot.offline import Rejoining

WARNING = """\
This makes {path} the data directory of a new member {node_id}; the old member cannot come back.
- Its acknowledgements no longer count. Do this with one node at a time, while a majority of the \
voters runs and has all acknowledged
  records: never with two of three.
- A node that is only behind, or was away, does not need this: start it.
- If no other node has its records, use `distlog recover` instead.
The replaced files are kept in a backup below the directory."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--data-dir", required=True, metavar="DIR", help="the node's data directory"
    )
    parser.add_argument(
        "--node-id",
        metavar="ID",
        default="",
        help="id of the node (default: the id in the directory)",
    )
    add_journal_dir_argument(parser)
    add_yes_argument(parser)


def run(namespace: argparse.Namespace) -> int:
    # Imported here, because they load much of a node.
    from distlog.base.disk import RealDisk
    from distlog.cluster.snapshot.offline import identity_at, rejoin

    disk = RealDisk()
    path = namespace.data_dir.rstrip("/") or "/"
    identity = identity_at(disk, path)
    node_id = namespace.node_id or (identity.node_id if identity is not None else "")
    # If the directory has no id, the next step says so.
    warning = WARNING.format(path=path, node_id=node_id)
    if node_id and not is_confirmed(warning, node_id, yes=namespace.yes):
        return 1
    with ProgressBar("checked") as bar:
        done = rejoin(
            disk,
            path,
            random=SystemRandom(),
            now=moment(),
            node_id=namespace.node_id,
            journal_dir=namespace.journal_dir,
            progress=bar.of(path, ".log"),
        )
    for line in report(path, done):
        print(line)
    return 0


def moment() -> str:
    """Return the time as part of a file name."""
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())


def report(path: str, done: Rejoining) -> list[str]:
    """Return the result, and the next commands."""
    # Imported here, because it loads much of a node.
    from distlog.cli.offline.inspect_records import records_command

    kept = f"{count_text(done.kept_count, 'segment')} of {done.kept_size} bytes"
    lines = [f"{path} now belongs to a new member {done.node_id}: it has {kept} without damage"]
    lines += [f"damaged, to be copied from another node: {each}" for each in done.damaged]
    if done.skipped_count:
        skipped = count_text(done.skipped_count, "segment")
        lines.append(f"not kept for lack of inodes, to be copied from another node: {skipped}")
    if done.journal_backup_path is not None:
        lines.append(
            f"the old journal is in {done.journal_backup_path}: keep --journal-dir, and remove "
            "that backup when the node has caught up"
        )
    elif done.was_split:
        lines.append(
            "the old journal was not found: start the node with an empty --journal-dir on a "
            "mounted disk, or without the flag"
        )
    # Without the flag, the command would remove the node of that name from shard 0.
    member = f"{done.node_id} --shard {done.shard}" if done.shard != CONTROLLER else done.node_id
    return [
        *lines,
        f"the replaced files are in {done.backup_path}: remove them when the node has caught up",
        "keep them if the cluster may be missing records, as after a recovery or a restore. "
        f"Print their records with: {records_command(done.backup_path)}",
        f"on a running node: distlog cluster remove {member}, then start this one again "
        "with --join, as a new member",
    ]

"""Move the journal of a stopped node to another disk, or back into its data directory.

The node stays the same member. Run the command as the node's user. If it is interrupted, run it
again: the node has one complete journal at every moment.
"""

import argparse
import shlex
from random import SystemRandom

from distlog.errors import ConfigurationInvalid

EXAMPLES = (
    "distlog move-journal --data-dir data/n1 --to /mnt/journal/n1",
    "distlog move-journal --data-dir data/n1 --back",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--data-dir", required=True, metavar="DIR", help="the data directory of the stopped node"
    )
    where = parser.add_mutually_exclusive_group(required=True)
    where.add_argument("--to", metavar="DIR", help="the new journal directory: empty, or missing")
    where.add_argument("--back", action="store_true", help="move it into the data directory")
    add_journal_dir_argument(parser)


def add_journal_dir_argument(parser: argparse.ArgumentParser) -> None:
    """Add the flag for a command on an existing data directory."""
    parser.add_argument(
        "--journal-dir",
        metavar="DIR",
        help="the node's journal directory, if it has one (default: where the node used it last)",
    )


def run(namespace: argparse.Namespace) -> int:
    # Imported here, because they load much of a node.
    from distlog.base.disk import RealDisk
    from distlog.cluster.snapshot.offline import move_journal

    path = namespace.data_dir.rstrip("/") or "/"
    target = namespace.to
    if target is not None and (not target or namespace.journal_dir):
        raise ConfigurationInvalid("--to", "needs a directory, and does not go with --journal-dir")
    move_journal(RealDisk(), path, target, random=SystemRandom(), journal_dir=namespace.journal_dir)
    if target is None:
        print(f"the journal is in {path}: start the node without --journal-dir")
    else:
        print(
            f"the journal is in {target}: start the node with --journal-dir {shlex.quote(target)}"
        )
    return 0

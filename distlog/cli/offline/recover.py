"""Continue with one node after most voters are permanently lost.

The node becomes a cluster of its own, with all its records.
"""

import argparse
import shlex
from random import SystemRandom

from distlog.base.display import count_text
from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.terminal import add_yes_argument, is_confirmed
from distlog.cli.offline.move_journal import add_journal_dir_argument
from distlog.cli.offline.rejoin import moment

EXAMPLES = ("distlog recover --force-new-cluster --data-dir data/n1",)
WARNING = """\
This makes the node at {path} the only member of a new cluster.
- Acknowledged records that this node never received are lost. Choose the node with the highest \
next offsets: compare the output of
  `distlog inspect` for all remaining nodes.
- Open transactions are aborted, and producers are fenced. Restart all clients.
- The other nodes of the old cluster can join only after `distlog cluster rejoin`, which keeps
  their records among its replaced files.
- Never do this while a majority of the voters can come back: two clusters would continue from \
the same records.
The replaced files are kept in a backup below the directory."""
WITHOUT_JOURNAL = """
Without the journal, the node does not serve the records after its last checkpoint, and uses
their offsets again. Those that its logs have go to the backup.
The new journal is in the data directory."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--force-new-cluster",
        action="store_true",
        required=True,
        help="required: confirms that you want a new cluster",
    )
    parser.add_argument(
        "--data-dir", required=True, metavar="DIR", help="the data directory of the stopped node"
    )
    add_journal_dir_argument(parser)
    parser.add_argument(
        "--without-journal",
        action="store_true",
        help="the journal is lost: continue from the last checkpoint, and set later records aside",
    )
    add_yes_argument(parser)


def run(namespace: argparse.Namespace) -> int:
    # Imported here, because they load much of a node.
    from distlog.base.disk import RealDisk
    from distlog.cli.offline.inspect_records import summary_lines
    from distlog.cluster.snapshot.offline import force_new_cluster, identity_at

    disk = RealDisk()
    path = namespace.data_dir.rstrip("/") or "/"
    identity = identity_at(disk, path)
    warning = WARNING.format(path=path) + (WITHOUT_JOURNAL if namespace.without_journal else "")
    # Without an identity there is nothing to recover, and the next step says so.
    if identity is not None and not is_confirmed(warning, identity.node_id, yes=namespace.yes):
        return 1
    done = force_new_cluster(
        disk,
        path,
        random=SystemRandom(),
        now=moment(),
        journal_dir=namespace.journal_dir,
        without_journal=namespace.without_journal,
    )
    print(
        f"{done.node_id} is now cluster {done.cluster_id}, with all entries up to {done.last_index}"
    )
    for each in done.damaged:
        print(f"damaged, and no other node has a copy: {each}")
    if done.aborted_count:
        print(f"aborted {count_text(done.aborted_count, 'open transaction')}")
    for backup in done.backups:
        if lines := summary_lines(disk, backup):
            print(
                "the journal is missing the entries of some records, so the node does not serve "
                "them"
            )
            print("\n".join(lines))
    print(f"the replaced files of cluster {done.old_cluster_id} are in {done.backup_path}")
    journal = f" --journal-dir {shlex.quote(done.journal_dir)}" if done.journal_dir else ""
    is_data_shard = done.shard not in (None, CONTROLLER)
    shard = f" --shard {done.shard} --first-shard HOST:PORT" if is_data_shard else ""
    print(
        f"start it with: distlog serve --node-id {done.node_id} --data-dir {path}{journal} "
        f"--bootstrap{shard}"
    )
    if done.shard is not None:
        print(f"then let the cluster accept it with: distlog shard replace {done.shard}")
    return 0

"""Make the data directory of a new cluster from a backup.

Start one node on it, and let the others join. A cluster with shards needs one directory for each
shard, all from the same backup.

Consumer groups continue where they were, and users keep their passwords. Open transactions are
aborted.
"""

import argparse
import os
import shlex
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from random import SystemRandom

from distlog.backup.leases import BACKUP, Lease
from distlog.backup.repository import Contents
from distlog.backup.restore import (
    Loss,
    Restored,
    Target,
    replace_command,
    restore,
    shard_to_restore,
)
from distlog.base.disk import RealDisk
from distlog.base.display import count_text, printable, size_text
from distlog.base.object_store.interface import is_damage
from distlog.base.shard_roles import CONTROLLER
from distlog.cli.backup.command import (
    add_backup_argument,
    fields_of,
    open_repository,
    print_result,
    summary_of,
    warn_of_prunes,
)
from distlog.cli.common.arguments import add_shard_argument
from distlog.cli.common.stores import URL_HELP, open_for_command
from distlog.cli.common.terminal import ProgressBar
from distlog.cli.offline.node_settings import (
    add_node_settings,
    node_settings,
    start_command,
    then_moving_journal,
)
from distlog.errors import ObjectStoreFailed
from distlog.state.checkpoint import moves_in, ownership_in

EXAMPLES = (
    "distlog restore /mnt/backups --node-id n1 --data-dir data/n1",
    "distlog restore s3://bucket/prod --data-dir data/n1 --object-store s3://bucket/history",
    "distlog restore /mnt/backups --data-dir data/n1 --topic orders --skip-damaged",
)
NEEDED = ("node_id", "data_dir", "journal_dir", "object_store")
NAMED_COUNT_MAX = 5


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("url", metavar="URL", help=URL_HELP)
    add_backup_argument(parser)
    add_shard_argument(parser, "the shard to restore, if the backup has several")
    add_node_settings(parser, NEEDED)
    parser.add_argument(
        "--keep-old-records",
        action="store_true",
        help="remove every topic's age limit; otherwise restored records stay for one more period",
    )
    parser.add_argument(
        "--topic",
        action="append",
        default=[],
        metavar="NAME",
        help="restore the records of this topic only, and leave the others empty; may be repeated",
    )
    parser.add_argument(
        "--skip-damaged",
        action="store_true",
        help="leave out missing or damaged records, and print their offsets; also takes an "
        "incomplete backup",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(namespace: argparse.Namespace) -> int:
    config = node_settings(namespace, NEEDED)
    disk = RealDisk()
    repository = open_repository(namespace.url)
    history = None
    if config.object_store:
        history = open_for_command(config.object_store, disk)
    target = Target(
        disk,
        os.fspath(config.data_dir),
        config.node_id,
        history,
        keeps_old_records=namespace.keep_old_records,
        topics=frozenset(namespace.topic),
        skips_damage=namespace.skip_damaged,
    )
    which = "the backup"
    remedy = "Choose another one with --backup"
    try:
        manifest = repository.choose(namespace.backup)
        which = f"the backup {manifest.name}"
        shard = shard_to_restore(repository, manifest, namespace.shard)
        lease = Lease(repository, manifest.cluster_id, BACKUP, time.time)
        with (
            then_moving_journal(config),
            lease.held_if_possible(warn_of_prunes),
            ProgressBar("restored") as bar,
        ):
            contents = repository.contents(manifest, shard)
            remedy = (
                "Restore other topics with --topic, or leave the damaged records out with "
                "--skip-damaged"
            )
            restored = restore(repository, contents, target, SystemRandom(), bar.sized("backup"))
    except ObjectStoreFailed as error:
        if not is_damage(error):
            raise
        problem = f"cannot restore {which}: {error.problem}. {remedy}"
        raise ObjectStoreFailed(error.url, error.cause, problem) from None
    start = [*start_command(config), "--bootstrap"]
    if config.object_store:
        start += ["--object-store", config.object_store]
    if shard != CONTROLLER:
        start += ["--shard", str(shard), "--first-shard", "PEER_ADDRESS_OF_RESTORED_SHARD_0"]
    fields = {"backup": fields_of(manifest), **asdict(restored)}
    what = f"backup {manifest.name} ({summary_of(manifest)})"
    notes = list(_notes(restored, target))
    if manifest.is_sharded:
        fields["shard"] = shard
        what = f"shard {shard} of {what}"
        notes += _shard_notes(contents, target)
    print_result(
        namespace,
        fields,
        f"restored {what} as cluster {restored.cluster_id}",
        *notes,
        f"start it with: {shlex.join(start)}",
    )
    return 0


def _shard_notes(contents: Contents, target: Target) -> Iterator[str]:
    """Say what the other shards need."""
    manifest = contents.manifest
    others = set(manifest.saved) - {contents.shard}
    flags = ["--backup", manifest.name]
    if target.topics:
        chosen = [each for each in contents.image.partitions if each.name.topic in target.topics]
        ownership = ownership_in(contents.image)
        needed = {CONTROLLER, *(ownership.shard_of(each.partition_id) for each in chosen)}
        moves = moves_in(contents.image)
        if moves.running and any(each.partition_id in moves.moving_ids for each in chosen):
            needed |= {moves.running.source, moves.running.target}
        others &= needed
        flags += [f"--topic={each}" for each in sorted(target.topics)]
    if target.keeps_old_records:
        flags.append("--keep-old-records")
    if target.skips_damage:
        flags.append("--skip-damaged")
    for shard in sorted(others):
        yield f"shard {shard} needs a restore of its own, with: --shard {shard} {shlex.join(flags)}"
    for number in (each.number for each in manifest.absent):
        yield (
            f"MISSING: all of shard {number}. Restore it from an older backup, and then run "
            f"`{replace_command(manifest, number)}`"
        )
    if not target.topics:
        yield (
            "if only this shard was lost, restore no other: start it beside the running shards, "
            f"and run `distlog shard replace {contents.shard}`"
        )


def _notes(restored: Restored, target: Target) -> Iterator[str]:
    for loss in restored.losses:
        yield from _loss_notes(loss)
    if restored.emptied_topics:
        yield (
            f"left {count_text(len(restored.emptied_topics), 'topic')} empty "
            f"({_some(restored.emptied_topics)})"
        )
    if restored.aborted_count:
        yield f"aborted {count_text(restored.aborted_count, 'open transaction')}"
    if target.history is not None:
        yield f"copied {size_text(restored.archived_size)} of history to {target.history.url}"
    elif restored.tiered_topics:
        yield (
            f"all records of the tiered topics are on the disk ({_some(restored.tiered_topics)}): "
            "give the nodes --object-store, or set remote.storage.enable=false"
        )
    if restored.expiring_topics:
        yield (
            "the restored records stay for one more retention period from now "
            f"({_some(restored.expiring_topics)}), so these topics can take twice their space"
        )


def _loss_notes(loss: Loss) -> Iterator[str]:
    name = f"topic {printable(loss.topic)}, partition {loss.partition}"
    for first, last in loss.lost:
        yield f"LOST: {name}, offsets {first} to {last}"
    if loss.hidden:
        records = count_text(sum(last - first + 1 for first, last in loss.hidden), "record")
        yield (
            f"HIDDEN: {name}, all {records} of transactions in the offsets {loss.hidden[0][0]} to "
            f"{loss.hidden[-1][1]} count as aborted, because their outcome is lost (--json lists "
            "them)"
        )
    if loss.deleted_keys_may_return:
        yield f"deleted keys and older values may return in {name}"


def _some(topics: Sequence[str]) -> str:
    more = ", ..." if len(topics) > NAMED_COUNT_MAX else ""
    return printable(", ".join(topics[:NAMED_COUNT_MAX])) + more

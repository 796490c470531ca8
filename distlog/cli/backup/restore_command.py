"""Make the data directory of a new cluster from a backup. Start one node on it, and let the others join.

Consumer groups go on where they were, and users keep their passwords. Open transactions are aborted.
"""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from random import SystemRandom

from distlog.base.disk import RealDisk
from distlog.cli.backup.command import (
    URL_HELP,
    add_backup_argument,
    fields_of,
    open_repository,
    print_result,
    summary_of,
)
from distlog.cli.backup.repository import is_damage
from distlog.cli.backup.restore import Restored, Target, restore
from distlog.cli.console.terminal import ProgressBar, printable
from distlog.cli.console.units import count_text, size_text
from distlog.cli.offline.node_settings import add_node_settings, node_settings
from distlog.errors import ObjectStoreFailed

EXAMPLES = (
    "distlog restore /mnt/backups --node-id n1 --data-dir data/n1",
    "distlog restore s3://bucket/prod --data-dir data/n1 --object-store s3://bucket/history",
)
NEEDED = ("node_id", "data_dir", "object_store")
NAMED_COUNT_MAX = 5


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("url", metavar="URL", help=URL_HELP)
    add_backup_argument(parser)
    add_node_settings(parser, NEEDED)
    parser.add_argument(
        "--keep-old-records",
        action="store_true",
        help="remove every topic's age limit, so that retention does not delete the records of an old backup",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(namespace: argparse.Namespace) -> int:
    config, disk = node_settings(namespace, NEEDED), RealDisk()
    repository = open_repository(namespace.url)
    history = open_repository(config.object_store).store if config.object_store else None
    target = Target(
        disk, os.fspath(config.data_dir), config.node_id, history, namespace.keep_old_records
    )
    manifest = repository.choose(namespace.backup)
    try:
        with ProgressBar("restored") as bar:
            contents = repository.contents(manifest)
            restored = restore(repository, contents, target, SystemRandom(), bar.sized("backup"))
    except ObjectStoreFailed as error:
        if not is_damage(error):
            raise
        problem = f"cannot restore the backup {manifest.name}: {error.problem}. Choose another one with --backup"
        raise ObjectStoreFailed(error.url, error.cause, problem) from None
    start = [
        "distlog",
        "serve",
        "--node-id",
        target.node_id,
        "--data-dir",
        target.path,
        "--bootstrap",
    ]
    if config.object_store:
        start += ["--object-store", config.object_store]
    print_result(
        namespace,
        {"backup": fields_of(manifest), **asdict(restored)},
        f"restored backup {manifest.name} ({summary_of(manifest)}) as cluster {restored.cluster_id}",
        *_notes(restored, target),
        f"start it with: {shlex.join(start)}",
    )
    return 0


def _notes(restored: Restored, target: Target) -> Iterator[str]:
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
            f"once the node runs, retention deletes old records ({_some(restored.expiring_topics)}): "
            "to keep them, restore with --keep-old-records instead"
        )


def _some(topics: Sequence[str]) -> str:
    more = ", ..." if len(topics) > NAMED_COUNT_MAX else ""
    return printable(", ".join(topics[:NAMED_COUNT_MAX])) + more

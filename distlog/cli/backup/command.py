"""Back up a running cluster to a directory or a bucket, and list, verify and prune its backups.

A backup holds all topics, groups, transactions, users and ACL rules at one point in time. It
contains password hashes: protect it like a data directory. `distlog backup URL` is short for
`distlog backup create URL`.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

from distlog.backup.manifest import CLUSTER_ID, NAME, Manifest, is_complete
from distlog.backup.prune import prune
from distlog.backup.repository import Offsets, Repository, is_from_the_future
from distlog.backup.transfers import TRANSFER_COUNT_MAX
from distlog.base.disk import RealDisk
from distlog.base.display import count_text, printable, size_text, time_text
from distlog.base.object_store.endpoints import CHECK_ENDPOINT
from distlog.base.object_store.urls import open_store
from distlog.base.shard_roles import CONTROLLER
from distlog.cli.admin.cluster import uptime_text
from distlog.cli.common.arguments import ALIASES, CommandParser, add_action, count
from distlog.cli.common.connecting import connected
from distlog.cli.common.stores import (
    URL_HELP,
    OwnersDisk,
    create_directory,
    open_for_command,
    retry_policy_of_commands,
)
from distlog.cli.common.terminal import ProgressBar, print_error, print_remark, table
from distlog.cli.common.units import kept_age_ms
from distlog.cli.offline.node_settings import node_settings
from distlog.client.transport import retries
from distlog.errors import ConfigurationInvalid, DistlogError, ObjectStoreFailed
from distlog.node.config import age_text
from distlog.state.checkpoint import CheckpointImage, decode_checkpoint

if TYPE_CHECKING:
    from distlog.backup.upload import Upload
    from distlog.client.transport.member_name import MemberName
    from distlog.client.transport.routing import Routing

EXAMPLES = (
    "distlog backup /mnt/backups",
    "distlog backup list s3://bucket/prod --max-age 25h",
    "distlog backup verify s3://bucket/prod",
    "distlog backup prune s3://bucket/prod --keep 7",
    "distlog backup restore-history /mnt/backups --object-store /mnt/history",
)
COLUMNS: tuple[str, ...] = ("BACKUP", "AGE", "TOPICS", "SIZE")
# The command describes at most this many damaged segments.  It names all missing offsets.
DAMAGE_COUNT_MAX = 5


def add_arguments(parser: CommandParser) -> None:
    parser.default_action = "create"
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    create = add_action(
        actions, "create", "take a backup; upload only what is missing", EXAMPLES[0]
    )
    create.add_argument("url", metavar="URL", help=URL_HELP)
    listing = _add_store_action(
        actions, "list", "show the backups of each cluster, oldest first", EXAMPLES[1]
    )
    listing.add_argument(
        "--max-age",
        type=kept_age_ms,
        metavar="AGE",
        help="fail unless a complete backup is younger than this, such as 25h",
    )
    verify = _add_store_action(actions, "verify", "check every byte of a backup", EXAMPLES[2])
    add_backup_argument(verify)
    pruning = _add_store_action(actions, "prune", "delete old backups", EXAMPLES[3])
    pruning.add_argument(
        "--keep",
        type=count,
        required=True,
        metavar="N",
        help="keep the newest N complete ones of each cluster",
    )
    pruning.add_argument(
        "--cluster", type=cluster_id, default="", metavar="ID", help="only this cluster's backups"
    )
    pruning.add_argument("--dry-run", action="store_true", help="only show what would be deleted")
    pruning.add_argument(
        "--without-lease",
        action="store_true",
        help="write nothing, for a store that is full; no backup may run meanwhile",
    )
    history = add_action(
        actions,
        "restore-history",
        "put back the segments that a running cluster's object store has lost",
        EXAMPLES[4],
    )
    history.add_argument("url", metavar="URL", help=URL_HELP)
    history.add_argument(
        "--object-store",
        metavar="URL",
        help="the object store of the nodes (default: DISTLOG_OBJECT_STORE)",
    )
    history.add_argument(
        "--shard",
        type=count,
        metavar="N",
        help="only this shard, if the others have other stores or are down (default: all)",
    )


def _add_store_action(
    actions: Any, name: str, summary: str, example: str
) -> argparse.ArgumentParser:
    """Add an action that needs no cluster."""
    parser: argparse.ArgumentParser = actions.add_parser(
        name,
        help=summary,
        description=f"{summary.capitalize()}.",
        aliases=ALIASES.get(name, ()),
        examples=(example,),
    )
    parser.set_defaults(action=name)
    parser.add_argument("url", metavar="URL", help=URL_HELP)
    parser.add_argument("--json", action="store_true", help="print JSON")
    return parser


def add_backup_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--backup",
        type=backup_name,
        metavar="NAME",
        help="a name from `distlog backup list` (default: the newest)",
    )


def backup_name(text: str) -> str:
    if NAME.fullmatch(text):
        return text
    raise argparse.ArgumentTypeError(f"must be a name from `distlog backup list`, not {text!r}")


def cluster_id(text: str) -> str:
    if not text or CLUSTER_ID.fullmatch(text):
        return text
    raise argparse.ArgumentTypeError(
        f"must be the 16 digits that end a backup's name, not {text!r}"
    )


def run(namespace: argparse.Namespace) -> int:
    return ACTIONS[namespace.action](namespace)


def open_repository(url: str, *, adds_backup: bool = False) -> Repository:
    """Open the backups at a URL.  This sends no request yet."""
    retry_policy = retry_policy_of_commands()
    # A new backup belongs to the user who takes it.  The other commands write only leases, which go
    # to the store's owner.
    disk = RealDisk() if adds_backup else OwnersDisk()
    store = open_store(
        url, disk, os.environ, retry_policy=retry_policy, has_backups=True, warn=print_remark
    )
    return Repository(store, retry_policy, TRANSFER_COUNT_MAX)


def print_result(namespace: argparse.Namespace, fields: dict[str, Any], *lines: str) -> None:
    print(json.dumps(fields, indent=2) if namespace.json else "\n".join(lines))


def fields_of(manifest: Manifest) -> dict[str, Any]:
    fields = {
        "name": manifest.name,
        "cluster_id": manifest.cluster_id,
        "time": time_text(manifest.time_ms),
        "time_ms": manifest.time_ms,
        "raft_index": manifest.raft_indexes[CONTROLLER],
        "topic_count": manifest.topic_count,
        "size": manifest.size,
        "is_complete": is_complete(manifest.name),
    }
    if manifest.is_sharded:
        fields["shards"] = [
            {"shard": each.number, "raft_index": each.raft_index, "size": each.size}
            for each in manifest.shards
        ]
        fields["absent_shards"] = [each.number for each in manifest.absent]
    return fields


def summary_of(manifest: Manifest) -> str:
    summary = f"{count_text(manifest.topic_count, 'topic')}, {size_text(manifest.size)}"
    return f"{_shard_count(manifest)} shards, {summary}" if manifest.is_sharded else summary


def _shard_count(manifest: Manifest) -> str:
    total = len(manifest.raft_indexes)
    return f"{len(manifest.shards)} of {total}" if manifest.absent else str(total)


def warn_of_prunes(error: ObjectStoreFailed) -> None:
    print_remark(
        "the restore continues without a lease, so let no prune run meanwhile "
        f"(it cannot write to {error.url}: {error.problem})"
    )


@contextlib.contextmanager
def _cluster(
    namespace: argparse.Namespace,
) -> Iterator[tuple[asyncio.Runner, Mapping[int, Routing]]]:
    """Connect to the cluster, for a command that blocks.  Yields the routing of each shard."""
    # Imported here, so that the commands that only read a store do not load gRPC.
    from distlog.client.admin import routing_of

    with asyncio.Runner() as runner:
        stack = contextlib.AsyncExitStack()
        try:
            opening = connected(namespace, timeout_s=namespace.timeout)
            client = runner.run(stack.enter_async_context(opening))
            routing = routing_of(client)
            runner.run(_meet(routing, namespace.timeout))
            shards = sorted(routing.shards.by_number) or [0]
            yield runner, {shard: routing.of_shard(shard) for shard in shards}
        finally:
            runner.run(stack.aclose())


async def _meet(routing: Routing, timeout_s: float) -> None:
    """Learn the shards and their nodes."""
    # Imported here, because it loads gRPC.
    from distlog.client.transport.attempts import Deadline

    await routing.learn_addresses()
    await retries.wait_for_any_node(routing, Deadline(timeout_s))


def _missing_in(repository: Repository, manifest: Manifest) -> list[Offsets]:
    if is_complete(manifest.name):
        return []
    # Imported here, because it loads much of a node.
    from distlog.backup.salvage import missing_offsets

    missing = []
    for shard in manifest.shards:
        if shard.damaged:
            contents = repository.contents(manifest, shard.number)
            missing += missing_offsets(repository.store, contents)
    return missing


def _missing_lines(manifest: Manifest, missing: list[Offsets]) -> list[str]:
    shards = [f"all of shard {each.number}" for each in manifest.absent]
    return [f"MISSING: {each}" for each in (*shards, *missing)]


def _incomplete_text(manifest: Manifest, missing: list[Offsets]) -> str:
    if manifest.absent:
        shards = " and ".join(f"shard {each.number}" for each in manifest.absent)
        return (
            f"backup {manifest.name} is incomplete: it is missing {shards}, and only `distlog "
            "restore --skip-damaged` takes it. Back up again when all shards answer: see `distlog "
            "shard list`"
        )
    lack = (
        "is missing the offsets listed above"
        if missing
        else "has all records, but damaged segments"
    )
    return (
        f"backup {manifest.name} is incomplete: it {lack}, and only `distlog restore "
        "--skip-damaged` takes it. Backups stay incomplete until the damaged segments are "
        "repaired, or `distlog topic trim` or retention has removed them"
    )


def create_backup(namespace: argparse.Namespace) -> int:
    # Imported here, because it loads gRPC.
    from distlog.backup.upload import Upload

    # Open the repository first, to refuse an invalid URL at once.
    # Its directory is created only after the cluster has answered.
    repository = open_repository(namespace.url, adds_backup=True)
    with _cluster(namespace) as (runner, routings), ProgressBar("uploaded") as bar:
        create_directory(namespace.url)
        upload = Upload(repository, bar.sized("backup"))
        manifest, pause_s = _upload(upload, runner, routings, namespace.timeout)
    missing = _missing_in(repository, manifest)
    fields = fields_of(manifest)
    fields["uploaded_size"] = upload.uploaded_size
    fields["missing"] = list(map(asdict, missing))
    uploaded = size_text(upload.uploaded_size)
    lines = [f"backup {manifest.name}: {summary_of(manifest)}, uploaded {uploaded}"]
    if manifest.is_sharded:
        fields["pause_ms"] = math.ceil(1000 * pause_s)
        lines.append(f"writes paused for {fields['pause_ms']} ms")
    if not upload.previous:
        lines.append("the URL had no earlier backup of this cluster")
    lines += _missing_lines(manifest, missing)
    print_result(namespace, fields, *lines)
    for shard, error in upload.absent.items():
        print_remark(f"shard {shard} is left out: {printable(str(error))}")
    for damage in upload.damages[:DAMAGE_COUNT_MAX]:
        print_remark(f"no node has an intact copy of a segment: {printable(damage)}")
    if not is_complete(manifest.name):
        print_error(_incomplete_text(manifest, missing))
    elif upload.damages:
        print_remark("other copies have replaced all damage, so the backup is complete")
    previous = upload.previous
    if previous and previous.rank > manifest.rank and previous.time_ms < manifest.time_ms:
        print_error(
            f"the earlier backup {previous.name} has a higher raft index, so a prune would delete "
            "the new one first. If the nodes went back to older copies of their disks, back up to "
            "a new URL"
        )
        return 1
    return 0 if is_complete(manifest.name) else 1


def _upload(
    upload: Upload, runner: asyncio.Runner, routings: Mapping[int, Routing], timeout_s: float
) -> tuple[Manifest, float]:
    """Take the backup.  Return its manifest, and for how many seconds it has paused the writes."""
    # Imported here, because they load gRPC.
    from distlog.backup.node_stream import NodeCall, NodeStream
    from distlog.backup.shared_instant import SharedInstant

    instant = SharedInstant(routings)

    def connect(chosen: Mapping[int, MemberName]) -> list[NodeStream]:
        if len(routings) == 1:
            return [NodeStream(runner, NodeCall(routings[CONTROLLER], chosen[CONTROLLER]))]
        return [NodeStream(runner, call) for call in runner.run(instant.open(chosen))]

    names = {shard: routing.read_order("") for shard, routing in routings.items()}
    manifest = upload.from_any(names, connect, timeout_s, upload.repository.retry_policy.retrying)
    return manifest, instant.pause_s


def list_backups(namespace: argparse.Namespace) -> int:
    repository = open_repository(namespace.url)
    now_ms = time.time_ns() // 1_000_000
    found: list[Manifest | DistlogError] = []
    for cluster in repository.cluster_ids():
        try:
            found += repository.manifests(cluster).values()
        except DistlogError as error:
            found.append(error)
    backups = [each for each in found if isinstance(each, Manifest)]
    problems = [
        getattr(each, "problem", str(each)) for each in found if not isinstance(each, Manifest)
    ]
    ages_ms = {
        each: max(0, now_ms - each.time_ms) for each in backups if not is_from_the_future(each)
    }
    if namespace.max_age:
        young = [each.name for each, age_ms in ages_ms.items() if age_ms <= namespace.max_age]
        if not any(map(is_complete, young)):
            which = "complete backup" if young else "backup"
            problems.append(f"no {which} is younger than {age_text(namespace.max_age)}")
    ages = {each: uptime_text(age_ms // 1000) for each, age_ms in ages_ms.items()}
    columns = COLUMNS
    rows = [
        [each.name, ages.get(each, "in the future"), str(each.topic_count), size_text(each.size)]
        for each in backups
    ]
    if any(each.is_sharded for each in backups):
        columns = (*COLUMNS, "SHARDS")
        rows = [[*row, _shard_count(each)] for row, each in zip(rows, backups, strict=True)]
    print_result(
        namespace,
        {"backups": list(map(fields_of, backups)), "problems": problems},
        table(columns, rows) if rows else "there are no backups",
    )
    if not found and repository.store.endpoint_advice:
        print_remark(f"if you expect backups, {CHECK_ENDPOINT}")
    for problem in problems:
        print_error(printable(problem))
    return 1 if problems else 0


def verify_backup(namespace: argparse.Namespace) -> int:
    repository = open_repository(namespace.url)
    manifest = repository.choose(namespace.backup)
    with ProgressBar("checked") as bar:
        problems = repository.problems(manifest, bar.sized("backup"))
    missing: list[Offsets] = []
    verdict = f"backup {manifest.name} is intact: {summary_of(manifest)}"
    if problems:
        verdict = (
            f"backup {manifest.name} is damaged: move the damaged objects out of the URL, and take "
            "a new backup. Put back those that it does not replace, because "
            "`distlog restore --skip-damaged` can save most of their records"
        )
    elif not is_complete(manifest.name):
        missing = _missing_in(repository, manifest)
        problems = _missing_lines(manifest, missing)
        verdict = _incomplete_text(manifest, missing)
    fields = fields_of(manifest) | {"problems": problems, "missing": list(map(asdict, missing))}
    print_result(namespace, fields, *problems, verdict)
    return 1 if problems or not is_complete(manifest.name) else 0


def prune_backups(namespace: argparse.Namespace) -> int:
    if not namespace.keep and not namespace.cluster:
        raise ConfigurationInvalid("--keep", "may be 0 only with --cluster")
    pruned = prune(
        open_repository(namespace.url),
        namespace.keep,
        cluster_id=namespace.cluster,
        is_dry_run=namespace.dry_run,
        takes_lease=not namespace.without_lease,
        now=time.time,
    )
    verb = "would delete" if namespace.dry_run else "deleted"
    lines = [f"{verb} backup {name}" for name in pruned.removed]
    total = f"{verb} {count_text(pruned.object_count, 'object')}, {size_text(pruned.freed_size)}"
    if not (pruned.problems or pruned.postponed):
        total += f"; kept {count_text(len(pruned.kept), 'backup')}"
    lines.append(total)
    for cluster in pruned.postponed:
        lines.append(
            f"a backup or restore of cluster {cluster} is running, or was killed lately: "
            "prune that cluster later"
        )
    print_result(namespace, asdict(pruned) | {"dry_run": namespace.dry_run}, *lines)
    for problem in pruned.problems:
        print_error(printable(problem))
    return 1 if pruned.problems else 0


def put_history_back(namespace: argparse.Namespace) -> int:
    # Imported here, because they load gRPC and much of a node.
    from distlog.backup.history import HistoryResult, restore_history
    from distlog.backup.node_stream import NodeCall, NodeFailed, NodeStream

    url = node_settings(namespace, ("object_store",)).object_store
    if not url:
        raise ConfigurationInvalid(
            "--object-store", "is required: give the URL that the nodes have"
        )
    repository = open_repository(namespace.url)
    history = open_for_command(url, OwnersDisk())

    def current_state(runner: asyncio.Runner, routing: Routing, shard: int) -> CheckpointImage:
        for name in routing.read_order(""):
            call = NodeCall(routing, name, shard)
            try:
                with contextlib.closing(NodeStream(runner, call)) as stream:
                    return decode_checkpoint(stream.checkpoint(repository.retry_policy), call.title)
            except NodeFailed as failure:
                error = failure.error
        raise error

    with _cluster(namespace) as (runner, routings), ProgressBar("restored") as bar:
        returned = HistoryResult()
        for shard, routing in _chosen(routings, namespace.shard).items():
            read_state = partial(current_state, runner, routing, shard)
            result = restore_history(
                repository, history, read_state, bar.sized("history"), warn_of_prunes, time.time
            )
            returned.restored |= result.restored
            returned.missing |= result.missing
    print_result(
        namespace,
        asdict(returned),
        *(f"restored: {each}" for each in returned.restored.values()),
        *(f"MISSING: {each}, in the object {key}" for key, each in returned.missing.items()),
        f"put {count_text(len(returned.restored), 'segment')} back into {history.url}",
    )
    if returned.missing:
        print_error(
            f"no backup has an intact copy of {count_text(len(returned.missing), 'segment')}: "
            "look for other copies, such as the bucket's versions, or give them up with "
            "`distlog topic trim`"
        )
    return 1 if returned.missing else 0


def _chosen(routings: Mapping[int, Routing], shard: int | None) -> Mapping[int, Routing]:
    if shard is None:
        return routings
    if shard not in routings:
        raise ConfigurationInvalid(
            "--shard", "is not a shard of this cluster: see `distlog shard list`"
        )
    return {shard: routings[shard]}


ACTIONS: dict[str, Callable[[argparse.Namespace], int]] = {
    "create": create_backup,
    "list": list_backups,
    "verify": verify_backup,
    "prune": prune_backups,
    "restore-history": put_history_back,
}

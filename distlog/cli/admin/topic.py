"""Manage topics: list, create, describe, configure, move, trim and delete them."""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from distlog.base.config_names import COMPACTION_LAG_MAX
from distlog.base.display import printable, size_text, time_text
from distlog.base.shard_roles import data_shards_in
from distlog.cli.admin.moves import add_move, run_moves
from distlog.cli.common.arguments import (
    PARTITION_MAX,
    add_action,
    add_partition_argument,
    chosen,
    require_one,
)
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import is_terminal, print_error, print_warning, table, write_line
from distlog.cli.common.units import (
    TIME_FORMAT_TEXT,
    is_offset,
    kept_age_ms,
    kept_size,
    moment_ms,
    retention_text,
    searched_ms,
    size,
)
from distlog.errors import (
    ConfigurationInvalid,
    DistlogError,
    InvalidRequest,
    OutcomeUnknown,
    ShardUnavailable,
)
from distlog.node.config import ALL, FOREVER
from distlog.node.config.kinds import parse_shards
from distlog.state.configs import (
    CLEANUP_POLICY,
    COMPACT,
    DELETE,
    MIRROR_PROMOTED,
    MIRROR_SOURCE,
    MIRROR_SYNCED,
    PLACEMENT,
    TRIMS_FINISHED,
)

if TYPE_CHECKING:
    from distlog.client import Client, PartitionRange, TopicRange

EXAMPLES = (
    "distlog topic create orders --partitions 8 --retention-age 7d",
    "distlog topic list",
)
NAME = re.compile(r"[A-Za-z0-9._-]{1,249}")
SEGMENT_SIZE_RANGE = range(4 << 10, (1 << 30) + 1)
SEGMENT_RECORD_COUNT_RANGE = range(16, (16 << 20) + 1)
# The word that --record-size-max takes for the limit of the nodes.
USUAL = "usual"
NODE_DEFAULT = ", unless the nodes have another default"
POLICIES = ("delete", "compact", "compact,delete", "delete,compact")
# The settings that can free space, by the client's names and by Kafka's.
LIMITS = {"retention_size", "retention_age_ms", "retention.bytes", "retention.ms", "cleanup.policy"}
# The flag of each changeable setting, by the client's name for it.
SETTINGS = {
    "retention_size": "--retention-size",
    "retention_age_ms": "--retention-age",
    "segment_size_max": "--segment-size",
    "segment_record_count_max": "--segment-records",
    "record_size_max": "--record-size-max",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    add_action(
        actions,
        "list",
        "show all topics with their offsets, size and retention",
        "distlog topic list --json",
    )
    create = add_action(
        actions,
        "create",
        "create an empty topic",
        "distlog topic create orders",
        "distlog topic create orders --partitions 8 --retention-size 10GiB --retention-age 7d",
        "distlog topic create jobs --trim-finished",
        "distlog topic create users --cleanup-policy compact --set delete.retention.ms=3600000",
    )
    _add_name(create)
    _add_partitions(
        create,
        "number of partitions. Each keeps its own order; records with the same key go to the "
        f"same partition (default 1{NODE_DEFAULT})",
    )
    _add_shards(create, f"the shards that share the partitions (default 0{NODE_DEFAULT})")
    _add_limits(create, 0, ("64MiB", "1048576", "the limit of the nodes"))
    _add_retention(create, (ALL + NODE_DEFAULT, FOREVER + NODE_DEFAULT))
    _add_configs(create, "delete")
    describe = add_action(actions, "describe", "show one topic", "distlog topic describe orders")
    _add_name(describe, optional=True)
    _add_configure(actions)
    add_move(actions, topic_name)
    trim = add_action(
        actions,
        "trim",
        "delete the first records of a topic",
        "distlog topic trim orders --before 2026-01-01",
    )
    _add_name(trim)
    add_partition_argument(trim, "the partition to trim (default: all; an offset needs one)")
    trim.add_argument(
        "--before",
        required=True,
        metavar="OFFSET|end|TIME",
        help=(
            "the first offset to keep, or a time (2026-01-31T12:00:00Z): keep the records since "
            "then"
        ),
    )
    delete = add_action(
        actions,
        "delete",
        "delete a topic with all its records",
        "distlog topic delete orders --yes",
    )
    _add_name(delete)
    delete.add_argument(
        "--yes", action="store_true", help="do not ask; required without a terminal"
    )


def _add_configure(actions: Any) -> None:
    configure = add_action(
        actions,
        "configure",
        "change the settings of a topic, or add partitions",
        "distlog topic configure orders --retention-age 30d",
    )
    _add_name(configure)
    _add_partitions(configure, "new number of partitions; it can only grow")
    _add_shards(configure, "the shards for new partitions; `topic move` moves existing ones")
    _add_limits(configure, None, ("unchanged",) * 3)
    _add_retention(configure, ("unchanged", "unchanged"))
    _add_configs(configure, "unchanged")
    configure.add_argument(
        "--unset",
        action="append",
        default=[],
        metavar="NAME",
        help="return a setting of --set to its default; may be repeated",
    )
    configure.add_argument(
        "--allow-split",
        action="store_true",
        help=(
            "let a topic on one shard gain another, although gRPC programs that know no shards and "
            "Python's transactions can then no longer use it"
        ),
    )
    configure.add_argument(
        "--force",
        action="store_true",
        help=(
            "change the cleanup policy although that deletes records, set max.compaction.lag.ms "
            "without compaction, or add partitions although the topic is compacted or an ordered "
            "queue reads it. Implies --allow-split"
        ),
    )


def _add_name(parser: argparse.ArgumentParser, *, optional: bool = False) -> None:
    if optional:
        parser.add_argument(
            "name",
            type=topic_name,
            nargs="?",
            metavar="NAME",
            help="the topic (default: default)",
        )
    else:
        parser.add_argument("name", type=topic_name, metavar="NAME", help="the topic")


def _add_partitions(parser: argparse.ArgumentParser, meaning: str) -> None:
    parser.add_argument("--partitions", type=partition_count, metavar="N", help=meaning)


def _add_shards(parser: argparse.ArgumentParser, meaning: str) -> None:
    parser.add_argument("--shards", type=placement, metavar=f"{ALL}|N,...", help=meaning)


def _add_limits(
    parser: argparse.ArgumentParser, default: int | None, default_texts: tuple[str, str, str]
) -> None:
    """Add the flags for the sizes of segments and records, with `default_texts` in their help."""
    parser.add_argument(
        "--segment-size",
        type=segment_size,
        metavar="BYTES",
        default=default,
        help=(
            f"size of the records in one file, 4KiB to 1GiB (default: {default_texts[0]}). "
            "Retention removes whole files"
        ),
    )
    parser.add_argument(
        "--segment-records",
        type=segment_record_count,
        metavar="N",
        default=default,
        help=f"number of records in one file, 16 to 16777216 (default: {default_texts[1]})",
    )
    parser.add_argument(
        "--record-size-max",
        type=record_size,
        metavar=f"BYTES|{USUAL}",
        default=default,
        help=f"largest record, and largest batch of a Kafka client (default: {default_texts[2]})",
    )


def _add_retention(parser: argparse.ArgumentParser, default_texts: tuple[str, str]) -> None:
    """Add the flags for retention by size and by age, with `default_texts` in their help."""
    parser.add_argument(
        "--retention-size",
        type=kept_size,
        metavar=f"BYTES|{ALL}",
        help=f"keep at least this many bytes of the newest records (default: {default_texts[0]})",
    )
    parser.add_argument(
        "--retention-age",
        type=kept_age_ms,
        metavar=f"AGE|{FOREVER}",
        help=f"keep records at least this long: 7d, 12h, 30m, 90s (default: {default_texts[1]})",
    )


def _add_configs(parser: argparse.ArgumentParser, default_policy: str) -> None:
    parser.add_argument(
        "--cleanup-policy",
        choices=POLICIES,
        metavar="POLICY",
        help=(
            "delete: apply the retention. compact: keep the last record of each key. "
            f"compact,delete: both (default: {default_policy})"
        ),
    )
    parser.add_argument(
        "--trim-finished",
        action=argparse.BooleanOptionalAction,
        help="delete records once all queues and groups of the topic have finished them",
    )
    parser.add_argument(
        "--set",
        type=config_pair,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help=(
            "a setting by Kafka's name; may be repeated. For compaction: delete.retention.ms, "
            "min.compaction.lag.ms, max.compaction.lag.ms, min.cleanable.dirty.ratio, segment.ms"
        ),
    )


def config_pair(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise argparse.ArgumentTypeError(f"must be NAME=VALUE, not {text!r}")
    return name, value


def topic_name(text: str) -> str:
    """Parse a topic's name."""
    if not NAME.fullmatch(text) or text in (".", ".."):
        allowed = "1 to 249 of A-Z a-z 0-9 . _ - and neither '.' nor '..'"
        raise argparse.ArgumentTypeError(f"must be {allowed}, not {text!r}")
    return text


def segment_size(text: str) -> int:
    value = size(text)
    if value not in SEGMENT_SIZE_RANGE:
        raise argparse.ArgumentTypeError(f"must be from 4KiB to 1GiB, not {text!r}")
    return value


def record_size(text: str) -> int:
    """Parse the largest record of a topic; 0: the limit of the nodes."""
    value = 0 if text == USUAL else size(text)
    if value == 0 and text != USUAL:
        raise argparse.ArgumentTypeError(f"must be 1 byte or more, or {USUAL}, not {text!r}")
    return value


def segment_record_count(text: str) -> int:
    if not text.isdecimal() or int(text) not in SEGMENT_RECORD_COUNT_RANGE:
        raise argparse.ArgumentTypeError(f"must be a number from 16 to 16777216, not {text!r}")
    return int(text)


def partition_count(text: str) -> int:
    if not text.isdecimal() or len(text) > 9 or not 0 < int(text) <= PARTITION_MAX + 1:
        problem = f"must be a number from 1 to {PARTITION_MAX + 1}, not {text!r}"
        raise argparse.ArgumentTypeError(problem)
    return int(text)


def placement(text: str) -> str:
    try:
        return parse_shards(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}, not {text!r}") from None


def run(namespace: argparse.Namespace) -> int:
    if namespace.action == "move":
        return asyncio.run(run_moves(namespace))
    # Check the combination of arguments before calling the cluster.
    if namespace.action == "create":
        _configs(namespace)
    elif namespace.action == "configure":
        if not _changed_settings(namespace) and not namespace.partitions:
            flags = ", ".join(
                (*SETTINGS.values(), "--cleanup-policy", "--trim-finished", "--set", "--unset")
            )
            problem = f"nothing to change: give --partitions, {flags}"
            raise ConfigurationInvalid("distlog topic configure", problem)
    elif namespace.action == "trim":
        first_kept(namespace.before)
    elif (
        namespace.action == "delete" and not namespace.yes and not confirm_deletion(namespace.name)
    ):
        print_error(f"the name is different: {namespace.name!r} was not deleted")
        return 1
    asyncio.run(act(namespace))
    return 0


def _changed_settings(namespace: argparse.Namespace) -> dict[str, Any]:
    """Return the settings to change, by the client's names for them."""
    values = {
        name: getattr(namespace, flag[2:].replace("-", "_")) for name, flag in SETTINGS.items()
    }
    values["configs"] = _configs(namespace) or None
    return {name: value for name, value in values.items() if value is not None}


def _configs(namespace: argparse.Namespace) -> dict[str, str | None]:
    """Return the settings that are given by Kafka's names.

    Raises ConfigurationInvalid if a setting is given twice.
    """
    pairs = [*namespace.set, *((name, None) for name in getattr(namespace, "unset", ()))]
    if namespace.cleanup_policy:
        pairs.append(("cleanup.policy", namespace.cleanup_policy))
    if namespace.shards:
        pairs.append((PLACEMENT, namespace.shards))
    if namespace.trim_finished is not None:
        pairs.append((TRIMS_FINISHED, "true" if namespace.trim_finished else None))
    for name, count in Counter(name for name, _ in pairs).items():
        if count > 1:
            raise ConfigurationInvalid("--set", f"{name} is given twice")
    return dict(pairs)


def confirm_deletion(name: str) -> bool:
    """Ask the user to type the topic's name; return whether the answer is right.

    Raises ConfigurationInvalid without a terminal.
    """
    if not is_terminal(sys.stdin) or not is_terminal(sys.stderr):
        problem = "a deletion cannot be undone: give --yes, or run the command on a terminal"
        raise ConfigurationInvalid("--yes", problem)
    write_line(
        sys.stderr, f"This deletes {name!r} with all its records. Type its name to continue:"
    )
    return sys.stdin.readline().rstrip("\n") == name


async def act(namespace: argparse.Namespace) -> None:
    """Run the action, and print its result."""
    await print_action(namespace, ACTIONS[namespace.action])


async def list_topics(client: Client, namespace: argparse.Namespace) -> ActionResult:
    from distlog.client.topic_admin import list_available

    topics, unavailable = await list_available(client)
    fields = {"topics": [topic_fields(topic) for topic in topics]}
    rows = [LIST_COLUMNS, *map(list_cells, topics)]
    if any(data_shards_in(topic.shards) for topic in topics):
        rows = with_column(rows, "SHARDS", [numbers_text(topic.shards) for topic in topics])
    if any(topic.others for topic in topics):
        rows = with_column(rows, "PARTITIONS", [str(len(topic.partitions)) for topic in topics])
    text = table(rows[0], rows[1:])
    if unavailable:
        # A person can use the other topics.  A program must not take them for all.
        if not namespace.json:
            print(text, flush=True)
        shard = min(min(shards) for shards in unavailable.values())
        raise ShardUnavailable(f"the list is missing {', '.join(unavailable)}", 0.0, shard)
    return fields, text


async def create_topic(client: Client, namespace: argparse.Namespace) -> ActionResult:
    await client.create_topic(
        namespace.name,
        partition_count=namespace.partitions,
        segment_size_max=namespace.segment_size,
        segment_record_count_max=namespace.segment_records,
        retention_size=namespace.retention_size,
        retention_age_ms=namespace.retention_age,
        record_size_max=namespace.record_size_max,
        configs=_configs(namespace),
    )
    return _outcome(await client.describe_topic(namespace.name), f"created {namespace.name}")


async def describe_topic(client: Client, namespace: argparse.Namespace) -> ActionResult:
    topic = await client.describe_topic(namespace.name or "")
    return topic_fields(topic), description(topic)


async def configure_topic(client: Client, namespace: argparse.Namespace) -> ActionResult:
    name = namespace.name
    count = namespace.partitions
    before = await client.describe_topic(name) if count else None
    # The client checks the partitions too, but its errors name no flags.
    grows = before is not None and _grows(before, namespace)
    if not namespace.force and _configs(namespace).keys() & {CLEANUP_POLICY, COMPACTION_LAG_MAX}:
        _check_policy(before or await client.describe_topic(name), namespace)
    if grows and not namespace.force and await client.has_ordered_queue(name):
        problem = (
            f"an ordered queue reads {name}, and new jobs of a key could overtake its old ones: "
            "stop the producers until these are finished, and give --force. One partition serves "
            "any number of workers"
        )
        raise InvalidRequest("--partitions", problem)
    consent = {"force": namespace.force, "allow_split": namespace.allow_split}
    changed = _changed_settings(namespace)
    try:
        if changed:
            count = count if grows else None
            await client.configure_topic(name, **changed, partition_count=count, **consent)
        elif grows:
            await client.add_partitions(name, partition_count=count, **consent)
    except InvalidRequest as error:
        problem = error.problem.replace("pass force", "give --force")
        problem = problem.replace("pass allow_split", "give --allow-split")
        raise InvalidRequest(error.field, problem) from None
    after = await client.describe_topic(name)
    if before is not None and grows and namespace.force:
        _print_lifted_guards(before, after, namespace)
    if LIMITS & {*changed, *changed.get("configs", ())}:
        _warn_of_promotion(after)
    fields, text = _outcome(after, f"configured {name}")
    if PLACEMENT in changed.get("configs", ()):
        text += "\nthe setting places only new partitions; `distlog topic move` moves existing ones"
    return fields, text


def _policy_after(topic: TopicRange, namespace: argparse.Namespace) -> str:
    """Return the cleanup policy that the command would give a topic."""
    policy = _configs(namespace).get(CLEANUP_POLICY, topic.cleanup_policy)
    return DELETE if policy is None else policy


def _check_policy(topic: TopicRange, namespace: argparse.Namespace) -> None:
    """Raise InvalidRequest if the cleanup policy would delete more, or less, than it seems to."""
    policy = _policy_after(topic, namespace)
    configs = _configs(namespace)
    if configs.get(COMPACTION_LAG_MAX) and COMPACT not in policy:
        problem = (
            f"would erase nothing, because {topic.name} is not compacted: to erase a key, copy "
            "the other records to a new topic, and delete this one. --force sets it all the same"
        )
        raise InvalidRequest(COMPACTION_LAG_MAX, problem)
    if all(each.start_offset == each.high_watermark for each in topic.partitions):
        return
    if COMPACT in policy and not topic.is_compacted:
        problem = (
            f"{topic.name} has records, and compaction permanently deletes all but the last one "
            "of each key: give --force if you accept that"
        )
        raise InvalidRequest(CLEANUP_POLICY, problem)
    # A limit that this command sets is no surprise.
    keeps_age = namespace.retention_age is None and "retention.ms" not in configs
    keeps_size = namespace.retention_size is None and "retention.bytes" not in configs
    has_old_limit = (keeps_age and topic.retention_age_ms) or (keeps_size and topic.retention_size)
    if DELETE in policy and DELETE not in topic.cleanup_policy and has_old_limit:
        problem = (
            f"{topic.name} has a retention, which would now delete its older records: set "
            "--retention-age and --retention-size too, or give --force"
        )
        raise InvalidRequest(CLEANUP_POLICY, problem)


def _warn_of_promotion(topic: TopicRange) -> None:
    """Warn if the topic's limits spare the records that were restored, or copied by a mirror."""
    promoted_ms = int(topic.configs.get(MIRROR_PROMOTED, 0))
    if not promoted_ms or DELETE not in topic.cleanup_policy:
        return
    ends = []
    if topic.retention_age_ms:
        if promoted_ms + topic.retention_age_ms < 1000 * time.time():
            return
        ends.append("the retention age has passed since then")
    if any(0 < topic.retention_size < each.size for each in topic.partitions):
        ends.append("their partition's later records alone exceed the retention size")
    if ends:
        print_warning(
            f"any records from before the restore or promotion at {time_text(promoted_ms)} stay "
            f"until {', or '.join(ends)}: to free their space now, run "
            f"`distlog topic configure {topic.name} --unset {MIRROR_PROMOTED}`"
        )


def _print_lifted_guards(
    before: TopicRange, after: TopicRange, namespace: argparse.Namespace
) -> None:
    if after.is_compacted:
        print_warning(
            "--force lifted the guard for compacted topics: keys that move keep their old values "
            "in their old partitions, and can return after a deletion"
        )
    if len(before.shards) == 1 and len(after.shards) > 1 and not namespace.allow_split:
        print_warning(
            "--force lifted the guard against a second shard: gRPC programs that know no shards "
            "and Python's transactions can no longer use the topic. --allow-split lifts only this "
            "guard"
        )


def _grows(topic: TopicRange, namespace: argparse.Namespace) -> bool:
    """Tell whether the topic needs more partitions.

    Raises InvalidRequest if the topic already has more, or if a compacted topic would grow.
    """
    found = len(topic.partitions)
    wanted = int(namespace.partitions)
    if found > wanted:
        problem = f"{topic.name} has {found}, and the number can only grow: records would be lost"
        raise InvalidRequest("--partitions", problem)
    if found < wanted and COMPACT in _policy_after(topic, namespace) and not namespace.force:
        problem = (
            f"{topic.name} is compacted, and keys that move would keep their old values in their "
            "old partitions: give --force if you accept that"
        )
        raise InvalidRequest("--partitions", problem)
    return found < wanted


async def trim_topic(client: Client, namespace: argparse.Namespace) -> ActionResult:
    before = first_kept(namespace.before)
    topic = await chosen(client, namespace.name, namespace.partition)
    if isinstance(before, int):
        require_one(topic, "--before")
    # Find all offsets first, so that a failed search leaves every partition as it is.
    offsets = {}
    for each in topic.partitions:
        if before is None:
            offsets[each.partition] = each.high_watermark
        elif isinstance(before, TrimTime):
            position = await client.offset_for_time(
                searched_ms(before.timestamp_ms), topic=topic.name, partition=each.partition
            )
            offsets[each.partition] = position.offset
        else:
            offsets[each.partition] = before
    lines: list[tuple[int, int]] = []
    for partition, offset in offsets.items():
        try:
            start_offset = await client.trim_topic(
                topic.name, start_offset=offset, partition=partition
            )
        except DistlogError as error:
            if not lines:
                raise
            cause = f"the partitions before {partition} were trimmed, but then this failed: {error}"
            raise OutcomeUnknown(cause) from None
        lines.append((partition, start_offset))
    if topic.partition_count == 1:
        fields = {"name": topic.name, "start_offset": start_offset}
        return fields, f"{topic.name} now begins at offset {start_offset}"
    trimmed = [{"partition": partition, "start_offset": offset} for partition, offset in lines]
    text = "\n".join(
        f"partition {partition} of {topic.name} now begins at offset {offset}"
        for partition, offset in lines
    )
    return {"name": topic.name, "partitions": trimmed}, text


async def delete_topic(client: Client, namespace: argparse.Namespace) -> ActionResult:
    await client.delete_topic(namespace.name)
    return {"name": namespace.name, "deleted": True}, f"deleted {namespace.name}"


ACTIONS: dict[str, Callable[[Client, argparse.Namespace], Awaitable[ActionResult]]] = {
    "list": list_topics,
    "create": create_topic,
    "describe": describe_topic,
    "configure": configure_topic,
    "trim": trim_topic,
    "delete": delete_topic,
}


class TrimTime(NamedTuple):
    """A time as the value of --before, as opposed to an offset."""

    timestamp_ms: int


def first_kept(text: str) -> int | TrimTime | None:
    """Parse where a trimmed topic begins: at an offset, at a time, or (None) at its end."""
    if text == "end":
        return None
    if is_offset(text):
        return int(text)
    timestamp_ms = moment_ms(text)
    if timestamp_ms is None:
        problem = f"must be an offset, end or {TIME_FORMAT_TEXT}, not {text!r}"
        raise ConfigurationInvalid("--before", problem)
    return TrimTime(timestamp_ms)


def _outcome(topic: TopicRange, done: str) -> ActionResult:
    has = f"has {len(topic.partitions)} partitions and " if topic.others else ""
    if data_shards_in(topic.shards):
        noun = "shard" if len(topic.shards) == 1 else "shards"
        done += f" on {noun} {numbers_text(topic.shards)}"
    return topic_fields(topic), f"{done}; it {has}keeps {kept_text(topic)}"


# --- The output ---

LIST_COLUMNS = ("TOPIC", "START OFFSET", "HIGH WATERMARK", "SIZE", "LAST RECORD", "KEEPS")


def with_column(
    rows: Sequence[Sequence[str]], heading: str, cells: Sequence[str]
) -> list[Sequence[str]]:
    """Return the rows of a table with a new second column."""
    pairs = zip((heading, *cells), rows, strict=True)
    return [(first, cell, *rest) for cell, (first, *rest) in pairs]


def numbers_text(numbers: Sequence[int]) -> str:
    return ",".join(map(str, numbers))


def list_cells(topic: TopicRange) -> Sequence[str]:
    if topic.others:
        # Each partition has its own offsets, which `describe` shows.
        start = "-"
        end = "-"
    else:
        start = str(topic.start_offset)
        end = str(topic.high_watermark)
    return (
        topic.name,
        start,
        end,
        size_text(topic.size),
        show_last(*topic.partitions),
        "a mirror of its source" if mirror_of(topic) else kept_text(topic),
    )


def kept_text(topic: TopicRange) -> str:
    """Describe what the cleanup policy and the retention keep."""
    limits = (topic.retention_size, topic.retention_age_ms)
    if "delete" not in topic.cleanup_policy:
        limits = (0, 0)
    if topic.is_compacted:
        kept = "last record per key"
    elif topic.configs.get(TRIMS_FINISHED) == "true":
        kept = "unfinished records"
    else:
        return retention_text(*limits)
    if any(limits):
        kept += f", {retention_text(*limits)}"
    return kept


class Mirror(NamedTuple):
    """The source of a mirror topic, and when the topic was last caught up, if that is known."""

    source: str
    synced_ms: int | None


def mirror_of(topic: TopicRange) -> Mirror | None:
    source = topic.configs.get(MIRROR_SOURCE)
    if not source:
        return None
    synced = topic.configs.get(MIRROR_SYNCED, "")
    return Mirror(source, int(synced) if synced.isdecimal() else None)


def description(topic: TopicRange) -> str:
    """Return the description of a topic, one property per line."""
    rows = [("topic", topic.name), ("id", str(topic.topic_id))]
    if mirror := mirror_of(topic):
        rows += [
            ("mirror", "read-only, and without retention, until it is promoted"),
            ("source", printable(mirror.source)),
            ("last caught up", time_text(mirror.synced_ms) if mirror.synced_ms else "-"),
        ]
    if data_shards_in(topic.shards):
        rows.append(("shards", numbers_text(topic.shards)))
    if topic.others:
        rows.append(("partitions", str(len(topic.partitions))))
        rows.append(("records", str(topic.record_count)))
    else:
        rows.append(("start offset", str(topic.start_offset)))
        rows.append(("high watermark", str(topic.high_watermark)))
    segments = f"{size_text(topic.segment_size_max)} or {topic.segment_record_count_max} records"
    rows += [
        ("size", size_text(topic.size)),
        ("last record", show_last(*topic.partitions)),
        ("keeps", kept_text(topic)),
        ("segments", segments),
    ]
    if topic.record_size_max:
        rows.append(("largest record", size_text(topic.record_size_max)))
    for name, value in topic.configs.items():
        if not mirror or name not in (MIRROR_SOURCE, MIRROR_SYNCED):
            rows.append(("setting", f"{name}={value}"))
    text = "\n".join(f"{name + ':':<15} {value}" for name, value in rows)
    if not topic.others:
        return text
    cells = [PARTITION_COLUMNS, *map(partition_cells, topic.partitions)]
    if data_shards_in(topic.shards):
        cells = with_column(cells, "SHARD", [str(each.shard) for each in topic.partitions])
    return f"{text}\n\n{table(cells[0], cells[1:])}"


PARTITION_COLUMNS = ("PARTITION", "START OFFSET", "HIGH WATERMARK", "SIZE", "LAST RECORD")


def partition_cells(partition: PartitionRange) -> Sequence[str]:
    return (
        str(partition.partition),
        str(partition.start_offset),
        str(partition.high_watermark),
        size_text(partition.size),
        show_last(partition),
    )


def show_last(*partitions: PartitionRange) -> str:
    times = [each.last_timestamp_ms for each in partitions if each.high_watermark]
    return time_text(max(times)) if times else "-"


def topic_fields(topic: TopicRange) -> dict[str, Any]:
    """Return the JSON fields of a topic.  A retention of null keeps all records.

    With several partitions, the offsets belong to partition 0, and `partitions` lists all offsets.
    """
    times = [each.last_timestamp_ms for each in topic.partitions if each.high_watermark]
    fields = {
        "name": topic.name,
        "topic_id": topic.topic_id,
        "start_offset": topic.start_offset,
        "high_watermark": topic.high_watermark,
        "size": topic.size,
        "last_timestamp_ms": max(times, default=None),
        "segment_size_max": topic.segment_size_max,
        "segment_record_count_max": topic.segment_record_count_max,
        "retention_size": topic.retention_size or None,
        "retention_age_ms": topic.retention_age_ms or None,
        "record_size_max": topic.record_size_max or None,
        "cleanup_policy": topic.cleanup_policy,
        "configs": dict(topic.configs),
    }
    if mirror := mirror_of(topic):
        fields["mirror"] = mirror._asdict()
    partitions = [partition_fields(each) for each in topic.partitions]
    if data_shards_in(topic.shards):
        fields["shards"] = list(topic.shards)
        for each in topic.partitions:
            partitions[each.partition]["shard"] = each.shard
    if topic.others:
        fields["record_count"] = topic.record_count
        fields["partitions"] = partitions
    return fields


def partition_fields(partition: PartitionRange) -> dict[str, Any]:
    return {
        "partition": partition.partition,
        "start_offset": partition.start_offset,
        "high_watermark": partition.high_watermark,
        "size": partition.size,
        "last_timestamp_ms": partition.last_timestamp_ms if partition.high_watermark else None,
    }

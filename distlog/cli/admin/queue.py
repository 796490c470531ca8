"""Manage queues and Kafka's share groups.

List, retry or cancel their jobs, pause them, change their settings, and send dead letters back.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from distlog.base.display import count_text, duration_text, printable
from distlog.cli.admin import queue_jobs
from distlog.cli.admin.resets import add_reset_arguments, check_reset, run_reset
from distlog.cli.common.arguments import add_action
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import (
    UNKNOWN,
    table,
)
from distlog.errors import InvalidRequest

if TYPE_CHECKING:
    from distlog.client import Client, QueueDescription, QueuePartition, QueueSummary

EXAMPLES = ("distlog queue list", "distlog queue describe mail", "distlog queue redrive mail")
COUNT_COLUMNS = ("WAITING", "LOCKED", "DELAYED", "DEAD", "OLDEST")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")

    def named(action: str, summary: str, example: str = "") -> argparse.ArgumentParser:
        added = add_action(
            actions, action, summary, f"distlog queue {action} mail {example}".strip()
        )
        added.add_argument("name", metavar="NAME", help="the queue")
        return added

    add_action(actions, "list", "show all queues, and count their jobs", EXAMPLES[0])
    named("describe", "show the partitions, the workers and the settings of a queue")
    jobs = named(
        "jobs", "show the jobs that are running, retried or delayed, or block a key, with errors"
    )
    queue_jobs.add_list_arguments(jobs)
    queue_jobs.add_retry_arguments(named("retry", "run retried or delayed jobs now", "jobs:0:17"))
    cancel = named("cancel", "finish jobs without running them", "jobs:0:17")
    queue_jobs.add_cancel_arguments(cancel)
    named("pause", "hand out no jobs; workers finish those that they have")
    named("resume", "end the pause of a queue")
    configure = named(
        "configure", "create a queue, or change its settings", "share.delivery.count.limit=10"
    )
    configure.add_argument(
        "configs",
        nargs="*",
        type=setting,
        metavar="SETTING=VALUE",
        help="`distlog queue describe` lists the settings; an empty value restores Kafka's default",
    )
    redrive = named(
        "redrive",
        "send the dead letters of a queue back; consumer groups of its topics see these records "
        "again",
    )
    redrive.add_argument(
        "--skip",
        action="store_true",
        help=(
            "pass over dead letters that cannot go back, instead of stopping; they stay in their "
            "topic, but no longer count as dead"
        ),
    )
    reset = named(
        "reset",
        "redeliver or skip the jobs of a queue that has no workers",
        "--to latest --dry-run",
    )
    add_reset_arguments(reset, "queue")
    named("delete", "delete a queue that has no workers; its topics stay")


def setting(text: str) -> tuple[str, str]:
    name, is_pair, value = text.partition("=")
    if not is_pair:
        raise argparse.ArgumentTypeError(
            f"must be like share.delivery.count.limit=10, not {text!r}"
        )
    return name, value


def run(namespace: argparse.Namespace) -> int:
    if namespace.action == "reset":
        check_reset(namespace)
    if namespace.action in ("retry", "cancel"):
        return asyncio.run(queue_jobs.change_jobs(namespace))
    asyncio.run(print_action(namespace, ACTIONS[namespace.action]))
    return 0


async def list_queues(client: Client, namespace: argparse.Namespace) -> ActionResult:
    queues = await client.list_queues()
    fields = {"queues": [asdict(each) for each in queues]}
    return fields, queue_table(queues) if queues else "there are no queues"


def queue_table(queues: Sequence[QueueSummary]) -> str:
    rows = [
        (
            printable(each.name),
            str(each.worker_count),
            *_counts(each),
            ", ".join(each.topics) or UNKNOWN,
            "paused" if each.is_paused else "",
        )
        for each in queues
    ]
    state = "STATE" if any(each.is_paused for each in queues) else ""
    return table(("QUEUE", "WORKERS", *COUNT_COLUMNS, "TOPICS", state), rows)


def _counts(of: QueueSummary | QueuePartition) -> Sequence[str]:
    age = duration_text(of.oldest_age_ms) if of.waiting_count or of.locked_count else UNKNOWN
    counts = of.waiting_count, of.locked_count, of.delayed_count, of.dead_count
    return *map(str, counts), age


async def describe_queue(client: Client, namespace: argparse.Namespace) -> ActionResult:
    queue = await client.describe_queue(namespace.name)
    parts = [queue_table([queue])]
    parts += _problems(queue)
    if queue.partitions:
        parts.append(_partition_table(queue))
    if queue.workers:
        workers = [
            (printable(each.member_id), printable(each.host) or UNKNOWN, str(each.locked_count))
            for each in queue.workers
        ]
        parts.append(table(("WORKER", "HOST", "LOCKED"), workers))
    if len(queue.dead_letter_topics) > 1:
        parts.append(f"dead letters go to {', '.join(queue.dead_letter_topics)}")
    settings = [(name, printable(text) or UNKNOWN) for name, text in queue.configs.items()]
    return asdict(queue), "\n\n".join([*parts, table(("SETTING", "VALUE"), settings)])


def _problems(queue: QueueSummary) -> Iterator[str]:
    problem = printable(queue.problem)
    if problem:
        yield problem if queue.is_ordered else f"cannot write dead letters: {problem}"
    if queue.fullness >= 1 and queue.is_ordered:
        yield "reads no further in a partition: too many jobs are blocked, retried or delayed"
    elif queue.fullness >= 1:
        yield "hands out no new jobs: too many wait for a retry"
    if queue.delay_fullness >= 1:
        yield "has too many delayed jobs: new ones are refused, and Kafka's may come late"


def _partition_table(queue: QueueDescription) -> str:
    columns = ["TOPIC", "PARTITION", "START", "END", *COUNT_COLUMNS]
    if queue.is_ordered:
        columns.append("BLOCKED")
    rows = []
    for each in queue.partitions:
        numbers = each.partition, each.start_offset, each.end_offset
        row = [each.topic, *map(str, numbers), *_counts(each)]
        if queue.is_ordered:
            row.append(str(each.blocked_count))
        rows.append(row)
    return table(columns, rows)


async def pause_queue(client: Client, namespace: argparse.Namespace) -> ActionResult:
    await client.pause_queue(namespace.name)
    return {"name": namespace.name, "is_paused": True}, f"paused {printable(namespace.name)}"


async def resume_queue(client: Client, namespace: argparse.Namespace) -> ActionResult:
    await client.resume_queue(namespace.name)
    return {"name": namespace.name, "is_paused": False}, f"resumed {printable(namespace.name)}"


async def configure_queue(client: Client, namespace: argparse.Namespace) -> ActionResult:
    is_new = await client.configure_queue(namespace.name, dict(namespace.configs))
    text = f"{'created' if is_new else 'configured'} {printable(namespace.name)}"
    return {"name": namespace.name, "created": is_new}, text


async def redrive_queue(client: Client, namespace: argparse.Namespace) -> ActionResult:
    result = await client.redrive_queue(namespace.name, skip=namespace.skip)
    text = (
        f"sent {count_text(result.sent_count, 'dead letter')} back to {printable(namespace.name)}"
    )
    if result.refusal and not namespace.skip:
        raise InvalidRequest(
            "dead letters",
            f"{text}, but {result.refusal}. Pass --skip to leave out such dead letters",
        )
    if result.refusal:
        text += f", and skipped {result.skipped_count}: {result.refusal}"
    return asdict(result), text


async def reset_queue(client: Client, namespace: argparse.Namespace) -> ActionResult:
    return await run_reset(client.reset_queue, namespace)


async def delete_queue(client: Client, namespace: argparse.Namespace) -> ActionResult:
    await client.delete_queue(namespace.name)
    return {"name": namespace.name, "deleted": True}, f"deleted {printable(namespace.name)}"


ACTIONS: dict[str, Callable[[Client, argparse.Namespace], Awaitable[ActionResult]]] = {
    "list": list_queues,
    "describe": describe_queue,
    "jobs": queue_jobs.list_jobs,
    "pause": pause_queue,
    "resume": resume_queue,
    "configure": configure_queue,
    "redrive": redrive_queue,
    "reset": reset_queue,
    "delete": delete_queue,
}

"""The actions that move partitions: `topic move`, `shard drain` and `shard moves`.

The cluster runs each move automatically.  A command only starts it and watches it.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import textwrap
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any

from distlog.base.display import count_text, duration_text, printable, size_text
from distlog.base.shard_roles import CONTROLLER
from distlog.cli.common.arguments import add_action, partition, shard_number
from distlog.cli.common.connecting import ActionResult, connected
from distlog.cli.common.terminal import (
    UNKNOWN,
    ProgressBar,
    clear_progress,
    is_terminal,
    line,
    print_error,
    print_remark,
    table,
)
from distlog.cli.common.units import kept_age_ms, size
from distlog.errors import ConfigurationInvalid, DistlogError, InvalidRequest, TopicNotFound

if TYPE_CHECKING:
    from distlog.client import Client, MovePlan, MoveStatus

# The time between two looks at a move, and between two lines of progress without a terminal.
WATCH_INTERVAL_S = 0.25
LINE_INTERVAL_S = 10.0
GOES_ON = "the move continues: watch it with `distlog shard moves`, or stop it with its --cancel"
WAITING_REMEDY = "Remove the obstacle and run `distlog shard moves --resume`, or give --cancel"
BACK_UP = "Next: run `distlog backup`, because older backups have these partitions on another shard"
PARAGRAPH_WIDTH = 80
COLUMNS = ("TOPIC", "PARTITIONS", "FROM", "TO", "PHASE", "COPIED", "RATE LIMIT")


def add_move(actions: Any, topic_name: Callable[[str], str]) -> None:
    parser = add_action(
        actions,
        "move",
        "move partitions to another shard, while clients use them",
        "distlog topic move orders --to 1 --dry-run",
        "distlog topic move jobs jobs.dead --to 2 --rate 200MiB",
    )
    parser.add_argument(
        "topics", type=topic_name, nargs="+", metavar="NAME", help="the topics; they move together"
    )
    parser.add_argument(
        "--to", type=shard_number, required=True, metavar="N", help="the shard that gets them"
    )
    parser.add_argument(
        "--partitions",
        type=partition_numbers,
        metavar="N,...",
        help="the numbers of the partitions to move (default: all)",
    )
    _add_start_flags(parser)


def add_drain(actions: Any) -> None:
    parser = add_action(
        actions,
        "drain",
        "move all partitions off a shard, and keep new ones off it",
        "distlog shard drain 2",
        "distlog shard drain 2 --undo",
    )
    parser.add_argument("number", type=shard_number, metavar="N", help="the shard's number")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--to",
        type=shard_number,
        metavar="N",
        help="the shard that gets the partitions (default: the one with the most free space)",
    )
    choice.add_argument(
        "--undo", action="store_true", help="allow new partitions again; nothing moves back"
    )
    _add_start_flags(parser)


def add_moves(actions: Any) -> None:
    parser = add_action(
        actions,
        "moves",
        "show the running or the last move, or cancel or resume it",
        "distlog shard moves",
        "distlog shard moves --resume --rate 10MiB",
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--cancel", action="store_true", help="leave the partitions on the source; delete the copy"
    )
    choice.add_argument(
        "--resume",
        action="store_true",
        help="let a waiting move try again; also applies the flags below to a running one",
    )
    _add_settings(parser, "unchanged")


def _add_start_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="only show the plan")
    _add_settings(parser, "50MiB")
    parser.add_argument(
        "--allow-split",
        action="store_true",
        help=(
            "let a topic end up on several shards, although Python's transactions can then no "
            "longer write to it"
        ),
    )
    parser.add_argument(
        "--allow-leaving-first-shard",
        action="store_true",
        help=(
            "let a topic leave shard 0, although gRPC programs that know no shards, and Python's "
            "transactions that commit offsets, can then no longer use it"
        ),
    )


def _add_settings(parser: argparse.ArgumentParser, default_rate: str) -> None:
    parser.add_argument(
        "--rate",
        type=rate,
        metavar="BYTES",
        help=f"copy at most this much in a second; 0 for no limit (default: {default_rate})",
    )
    parser.add_argument(
        "--wait",
        type=wait_s,
        metavar="DURATION",
        help="let a cutover wait this long, instead of 30s for jobs and 10s for transactions",
    )
    parser.add_argument(
        "--rerun-jobs",
        action="store_true",
        help="do not wait for the running jobs of queues; they run again after the move",
    )


def rate(text: str) -> int:
    """Parse bytes per second: 0, 50MiB, 50MiB/s."""
    amount = text.removesuffix("/s")
    return 0 if amount == "0" else size(amount)


def wait_s(text: str) -> float:
    """Parse the wait of a cutover: 90s, 5m, or 0 for the defaults."""
    if text == "0":
        return 0.0
    with suppress(argparse.ArgumentTypeError):
        if wait_ms := kept_age_ms(text):
            return wait_ms / 1000
    problem = f"must be a duration like 90s or 5m, or 0 for the defaults, not {text!r}"
    raise argparse.ArgumentTypeError(problem)


def partition_numbers(text: str) -> list[int]:
    """Parse numbers with commas between them."""
    return [partition(each.strip()) for each in text.split(",")]


async def run_moves(namespace: argparse.Namespace) -> int:
    """Run `topic move` or `shard drain`, and return the exit code."""
    async with connected(namespace, timeout_s=namespace.timeout) as client:
        return await MoveCommand(client, namespace).run()


class MoveCommand:
    """Runs the moves that one command needs, one for each source."""

    def __init__(self, client: Client, namespace: argparse.Namespace) -> None:
        self._client = client
        self._namespace = namespace
        self._is_drain = namespace.action == "drain"
        self._request = _request_of(client, namespace)
        # The plans that the command has shown, and the last status of each started move.
        self._plans: list[MovePlan] = []
        self._moves: list[MoveStatus] = []

    async def run(self) -> int:
        """Print the plans, the progress and the result.  Return the exit code."""
        if self._namespace.dry_run:
            plan = await self._show_plan()
            for objection in plan.objections:
                self._say(_paragraph("needs consent", objection))
            self._say("this was a dry run: nothing has changed")
            failure = ""
        else:
            failure = await self._move_all()
        if self._namespace.json:
            fields = {
                "plans": [asdict(each) for each in self._plans],
                "moves": [asdict(each) for each in self._moves],
            }
            print(json.dumps(fields, indent=2))
        if failure:
            print_error(printable(failure))
        return 1 if failure else 0

    async def _move_all(self) -> str:
        """Return why some partitions have not moved, or ""."""
        while True:
            await self._show_plan()
            plan = await self._request(dry_run=False)
            if not plan.topics:
                break
            status = await self._follow(plan.move_id)
            self._moves.append(status)
            if status.phase == "waiting":
                return f"the move waits for you: {status.problem}. {WAITING_REMEDY}"
            has_next_move = bool(plan.later_sources) and await self._skip_deleted_topics()
            if status.phase == "done":
                self._say(f"moved {_partition_count_text(status)} to shard {plan.target}")
            elif not status.topics and (has_next_move or self._is_drain):
                self._say("all topics of the move were deleted")
            else:
                return f"the move has ended early, because {status.problem}"
            if not has_next_move:
                break
        if any(each.phase == "done" for each in self._moves):
            self._say(BACK_UP)
        return await self._end_drain() if self._is_drain else ""

    async def _skip_deleted_topics(self) -> bool:
        """Leave the deleted topics out of further requests, and tell whether any topic is left."""
        while self._namespace.topics:
            try:
                await self._request(dry_run=True)
            except TopicNotFound as error:
                if error.topic not in self._namespace.topics:
                    raise
                self._namespace.topics.remove(error.topic)
                self._request = _request_of(self._client, self._namespace)
            else:
                return True
        return False

    async def _show_plan(self) -> MovePlan:
        plan = await self._request(dry_run=True)
        self._plans.append(plan)
        self._say(_plan_text(plan))
        return plan

    async def _follow(self, move_id: int) -> MoveStatus:
        """Give the move this command's settings, and watch it until it ends or waits."""
        try:
            status = await self._client.wait_for_move(move_id, timeout_s=0)
            if _needs_resume(status, self._namespace):
                await _resume(self._client, move_id, self._namespace)
            return await _watch(self._client, move_id)
        except InvalidRequest:
            # The move has ended.
            raise
        except asyncio.CancelledError, DistlogError:
            print_remark(GOES_ON)
            raise

    async def _end_drain(self) -> str:
        """Name the next step, or return why the shard is not empty."""
        number = self._namespace.number
        shards = await self._client.list_shards()
        if left_count := sum(each.partition_count for each in shards if each.number == number):
            return (
                f"shard {number} still has {count_text(left_count, 'partition')}: follow the "
                "remedies in the plan, and run the command again. To keep the shard instead: "
                f"`distlog shard drain {number} --undo`"
            )
        text = f"shard {number} is empty, and gets no new partitions"
        if number != CONTROLLER:
            text += f". To retire it: `distlog shard remove {number}`"
        self._say(text)
        return ""

    def _say(self, text: str) -> None:
        if not self._namespace.json:
            clear_progress()
            print(text, flush=True)


def _request_of(
    client: Client, namespace: argparse.Namespace
) -> Callable[..., Awaitable[MovePlan]]:
    """Return the client's call for the command, which lacks only `dry_run`."""
    options = {
        "to": namespace.to,
        "allow_split": namespace.allow_split,
        "allow_leaving_first_shard": namespace.allow_leaving_first_shard,
        "rerun_jobs": namespace.rerun_jobs,
        "wait_s": namespace.wait or 0,
    }
    if namespace.rate is not None:
        options["rate_max"] = namespace.rate
    if namespace.action == "drain":
        return partial(client.drain_shard, namespace.number, **options)
    return partial(client.move_topics, namespace.topics, partitions=namespace.partitions, **options)


def _needs_resume(status: MoveStatus, namespace: argparse.Namespace) -> bool:
    """Return whether a repeated command finds its move waiting, or with other settings."""
    if status.phase not in ("copying", "quiescing"):
        return status.phase == "waiting"
    has_new_rate = namespace.rate not in (None, status.rate_max)
    has_new_wait = namespace.wait not in (None, status.wait_s)
    return has_new_rate or has_new_wait or (namespace.rerun_jobs and not status.rerun_jobs)


async def _resume(client: Client, move_id: int, namespace: argparse.Namespace) -> None:
    rerun_jobs = namespace.rerun_jobs or None
    await client.resume_move(
        move_id, rate_max=namespace.rate, rerun_jobs=rerun_jobs, wait_s=namespace.wait
    )


async def _watch(client: Client, move_id: int) -> MoveStatus:
    """Show the progress and each new obstacle, until the move ends or waits."""
    now = asyncio.get_running_loop().time
    next_line_at = now() + LINE_INTERVAL_S
    shown_problem = ""
    with ProgressBar("copied") as bar:
        while True:
            status = await client.wait_for_move(move_id, timeout_s=WATCH_INTERVAL_S)
            if status.has_ended or status.phase == "waiting":
                return status
            if status.problem not in ("", shown_problem):
                shown_problem = status.problem
                print_remark(f"the move is delayed: {printable(status.problem)}")
            if not status.size:
                continue
            bar.sized(status.phase)(_copied_size(status), status.size)
            if not is_terminal(sys.stderr) and now() >= next_line_at:
                next_line_at = now() + LINE_INTERVAL_S
                print_remark(line(status.phase, _copied_size(status), status.size))


def _copied_size(status: MoveStatus) -> int:
    return max(0, status.size - status.remaining_size)


def _plan_text(plan: MovePlan) -> str:
    lines = ["nothing to move"]
    route = f"from shard {plan.source} to shard {plan.target}"
    if plan.move_id:
        lines = [f"the move of {_partition_count_text(plan)} {route} has already begun"]
    elif plan.topics:
        total = size_text(sum(each.size for each in plan.topics))
        rows = [
            (each.name, _ranges_text(each.partitions), size_text(each.size)) for each in plan.topics
        ]
        lines = [
            f"plan: move {_partition_count_text(plan)} ({total}) {route}",
            table(("TOPIC", "PARTITIONS", "SIZE"), rows),
        ]
    lines += [_paragraph("warning", each) for each in plan.warnings]
    lines += [
        f"{name} cannot move, because {printable(why)}" for name, why in plan.unmovable.items()
    ]
    lines += [f"then: the partitions on shard {each}" for each in plan.later_sources]
    return "\n".join(lines)


def _paragraph(label: str, text: str) -> str:
    """Return a labelled text: wrapped for a terminal, and as one line for a script."""
    labelled = f"{label}: {printable(text)}"
    if not is_terminal(sys.stdout):
        return labelled
    return textwrap.fill(
        labelled,
        PARAGRAPH_WIDTH,
        subsequent_indent="  ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def _partition_count_text(plan: MovePlan | MoveStatus) -> str:
    return count_text(sum(len(each.partitions) for each in plan.topics), "partition")


def _ranges_text(numbers: Sequence[int]) -> str:
    """Return ascending numbers in the form "0-3,7"."""
    parts = []
    for _, pairs in groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0]):
        first, *others = (number for _, number in pairs)
        parts.append(f"{first}-{others[-1]}" if others else str(first))
    return ",".join(parts)


async def undo_drain(client: Client, namespace: argparse.Namespace) -> ActionResult:
    """Run `shard drain --undo`."""
    if namespace.dry_run:
        raise ConfigurationInvalid("--undo and --dry-run", "exclude each other")
    if all(each.number != namespace.number for each in await client.list_shards()):
        problem = f"there is no shard {namespace.number}: see `distlog shard list`"
        raise InvalidRequest("shard", problem)
    await client.undrain_shard(namespace.number)
    text = f"shard {namespace.number} gets new partitions again"
    status = await client.describe_move()
    if status and not status.has_ended and status.source == namespace.number:
        text += f"\n{GOES_ON}"
    return {"shard": namespace.number, "is_draining": False}, text


async def show_moves(client: Client, namespace: argparse.Namespace) -> ActionResult:
    """Run `shard moves`."""
    has_settings = namespace.rate is not None or namespace.wait is not None or namespace.rerun_jobs
    if has_settings and not namespace.resume:
        raise ConfigurationInvalid("--rate, --wait and --rerun-jobs", "need --resume")
    status = await client.describe_move()
    if namespace.cancel or namespace.resume:
        if status is None or status.has_ended:
            raise InvalidRequest("--cancel" if namespace.cancel else "--resume", "no move runs")
        if namespace.cancel:
            await client.cancel_move(status.move_id)
        else:
            await _resume(client, status.move_id, namespace)
        status = await client.describe_move()
    if status is None:
        return {"moves": []}, "no move runs"
    return {"moves": [asdict(status)]}, _status_text(status)


def _status_text(status: MoveStatus) -> str:
    has_progress = status.size and not status.has_ended
    copied = f"{size_text(_copied_size(status))} of {size_text(status.size)}"
    whole = [
        str(status.source),
        str(status.target),
        status.phase,
        copied if has_progress else UNKNOWN,
        f"{size_text(status.rate_max)}/s" if status.rate_max else "none",
    ]
    # The topics of an ended move may have been deleted.
    topics = [[each.name, _ranges_text(each.partitions)] for each in status.topics]
    first, *others = topics or [[UNKNOWN, UNKNOWN]]
    blanks = ["" for _ in whole]
    lines = [table(COLUMNS, [first + whole, *(each + blanks for each in others)])]
    if status.wait_s and not status.has_ended:
        wait = duration_text(1000 * status.wait_s)
        lines += ["", f"--wait is {wait}: Kafka transactions with a shorter timeout can abort"]
    if status.problem or status.is_stuck:
        label = "stuck" if status.is_stuck else "reason" if status.has_ended else "delayed"
        lines += ["", f"{label}: {printable(status.problem) or 'it does not advance'}"]
    if status.phase == "waiting":
        lines.append(WAITING_REMEDY)
    return "\n".join(lines)

"""The methods of `Client` that move partitions between shards, and their values."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import AdminCalls
from distlog.client.arguments import (
    Duration,
    check_type,
    duration_s,
    flag,
    optional_number,
    topic_name,
    whole_number,
)
from distlog.client.transport.attempts import Deadline
from distlog.errors import InvalidRequest

# The default limit of a copy, in bytes per second.
MOVE_RATE_MAX = 50 << 20
POLL_INTERVAL_S = 0.25


@dataclass(frozen=True, slots=True)
class MovedTopic:
    """The partitions of one topic in a move.

    Attributes:
        name: The topic's name.
        partitions: The numbers of the partitions.
        size: Their bytes on the source.  It is 0 except in the plan of a new move.
    """

    name: str
    partitions: tuple[int, ...]
    size: int


@dataclass(frozen=True, slots=True)
class MovePlan:
    """The plan of one move, as `move_topics` and `drain_shard` return it.

    Attributes:
        move_id: The id of the move; 0 if it has not started.
        source: The shard that has the partitions.
        target: The shard that gets them.
        topics: The partitions that move; empty if nothing is left to move.
        warnings: The adverse effects of the move on clients, as sentences.
        objections: Why the move cannot start without `allow_split` or `allow_leaving_first_shard`;
            empty if the request needs no further option.
        unmovable: The topics that a drain leaves behind, each with the reason and the remedy.
        later_sources: Further shards with requested partitions.  Send the same request again when
            this move is done.
    """

    move_id: int
    source: int
    target: int
    topics: tuple[MovedTopic, ...]
    warnings: tuple[str, ...]
    objections: tuple[str, ...]
    unmovable: Mapping[str, str]
    later_sources: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class MoveStatus:
    """A move and its progress.

    Attributes:
        move_id: The id of the move.
        source: The shard that the partitions leave.
        target: The shard that gets them.
        topics: The partitions that move.
        phase: "copying", "quiescing", "sealed", "committed" and "done", in this order; or
            "waiting" for `resume_move`, or "cancelled".
        size: The bytes of the partitions; 0 while unknown.
        remaining_size: The bytes that the target does not have yet.
        rate_max: The limit of the copy in bytes per second; 0 for none.
        rerun_jobs: Whether the move goes ahead while jobs run.
        failure_count: The number of failed cutovers.
        problem: Why the move does not advance, or was cancelled; otherwise "".
        is_stuck: Whether the move is "waiting", or has not advanced for a minute.  The wait of
            a cutover for jobs or transactions does not count.
        wait_s: How long a cutover may wait for jobs and transactions; 0 for the defaults.
    """

    move_id: int
    source: int
    target: int
    topics: tuple[MovedTopic, ...]
    phase: str
    size: int
    remaining_size: int
    rate_max: int
    rerun_jobs: bool
    failure_count: int
    problem: str
    is_stuck: bool
    wait_s: float = 0.0

    @property
    def has_ended(self) -> bool:
        """Whether the move is done or cancelled."""
        return self.phase in ("done", "cancelled")


class MoveMethods(AdminCalls):
    async def move_topics(
        self,
        topics: str | Sequence[str],
        *,
        to: int,
        partitions: Sequence[int] | None = None,
        rate_max: int = MOVE_RATE_MAX,
        allow_split: bool = False,
        allow_leaving_first_shard: bool = False,
        rerun_jobs: bool = False,
        wait_s: Duration = 0,
        dry_run: bool = False,
    ) -> MovePlan:
        """Begin to move partitions to another shard, and return the plan.

        The cluster finishes the move automatically: see `wait_for_move`.  A retried call returns
        the running move.  A move has one source, so call again for the plan's `later_sources`.

        Args:
            topics: A topic, or several that change their shard at the same time.
            to: The shard that gets the partitions.
            partitions: The numbers of the partitions in each topic; None for all.
            rate_max: The limit of the copy in bytes per second, 50 MiB by default; 0 for none.
            allow_split: Whether a topic on one shard may end up on several.  Python's transactions
                can then no longer write to it.
            allow_leaving_first_shard: Whether a topic may leave shard 0.  Python transactions that
                commit offsets can then no longer write to it, and clients without shard support can
                no longer use it.
            rerun_jobs: Whether to go ahead while jobs of queues run.  These jobs are then
                redelivered.
            wait_s: How long the cutover waits for running jobs and open transactions, at most a
                day.  The defaults are 30 s for jobs and 10 s for Kafka's transactions, and a
                shorter time does not lower them.  If the cutover holds a transaction back beyond
                its timeout, the transaction aborts.
            dry_run: Whether to return the plan without starting the move.

        Returns:
            The plan.  It has no topics, and no id, if nothing is left to move.

        Raises:
            InvalidRequest: The partitions cannot move, the move needs `allow_split` or
                `allow_leaving_first_shard`, or another move runs.
            TopicNotFound: A topic does not exist.
        """
        check_type("topics", topics, Iterable, "a str, or a list of them")
        check_type("partitions", partitions, Iterable | None, "a list of numbers")
        move = _wanted_move(rate_max, wait_s, allow_split, allow_leaving_first_shard, rerun_jobs)
        move.target = _uint32("to", to)
        move.topics.extend(map(topic_name, [topics] if isinstance(topics, str) else topics))
        if partitions is not None:
            move.partitions.extend(_uint32("partitions", number) for number in partitions)
            if not move.partitions:
                # The node would take an empty list for all partitions.
                raise InvalidRequest("partitions", "name at least one, or pass None for all")
        if flag("dry_run", dry_run):
            return await self._plan_move(move)
        return await self._start_move(move)

    async def drain_shard(
        self,
        shard: int,
        *,
        to: int | None = None,
        rate_max: int = MOVE_RATE_MAX,
        allow_split: bool = False,
        allow_leaving_first_shard: bool = False,
        rerun_jobs: bool = False,
        wait_s: Duration = 0,
        dry_run: bool = False,
    ) -> MovePlan:
        """Begin to move all partitions off a shard, and return the plan.

        From now on, the shard gets no new partitions.

        The plan's `unmovable` lists the topics that stay.  The shard remains in the cluster.

        See `move_topics` for the other arguments.

        Args:
            shard: The shard to empty.
            to: The shard that gets the partitions; None for the one with the most free space.
            dry_run: Whether to return the plan without changing anything.

        Returns:
            The plan.  It has no topics, and no id, if nothing is left to move.

        Raises:
            InvalidRequest: No shard can take the partitions, the move needs `allow_split` or
                `allow_leaving_first_shard`, or another move runs.
        """
        move = _wanted_move(rate_max, wait_s, allow_split, allow_leaving_first_shard, rerun_jobs)
        move.drained_shard = _uint32("shard", shard)
        if to is not None:
            move.target = _uint32("to", to)
        if flag("dry_run", dry_run):
            return await self._plan_move(move)
        # Mark the shard first, unless the move would be refused.
        if not (await self._plan_move(move)).objections:
            request = log_pb2.SetDrainingRequest(shard=move.drained_shard, is_draining=True)
            await self._at_leader(lambda node: node.cluster.SetDraining, request)
        return await self._start_move(move)

    async def _plan_move(self, move: log_pb2.WantedMove) -> MovePlan:
        request = log_pb2.PlanMoveRequest(move=move)
        response = await self._ask_controller(lambda node: node.cluster.PlanMove, request)
        return _plan_of(response.plan)

    async def _start_move(self, move: log_pb2.WantedMove) -> MovePlan:
        request = log_pb2.StartMoveRequest(move=move)
        response = await self._at_leader(lambda node: node.cluster.StartMove, request)
        return _plan_of(response.plan)

    async def undrain_shard(self, shard: int) -> None:
        """Allow new partitions on a drained shard again.

        No partition moves back, and a running move continues.

        Args:
            shard: The shard's number.
        """
        request = log_pb2.SetDrainingRequest(shard=_uint32("shard", shard), is_draining=False)
        await self._at_leader(lambda node: node.cluster.SetDraining, request)

    async def describe_move(self) -> MoveStatus | None:
        """Return the running move, or else the last one; None if there has been none."""
        request = log_pb2.DescribeMoveRequest()
        response = await self._ask_controller(lambda node: node.cluster.DescribeMove, request)
        return _status_of(response.move) if response.HasField("move") else None

    async def wait_for_move(self, move_id: int, *, timeout_s: Duration) -> MoveStatus:
        """Wait until a move is "done", "cancelled" or "waiting", and return its status.

        Args:
            move_id: The id from the move's plan.
            timeout_s: After this time, return the status in any phase.  The move continues.

        Returns:
            The status.  Only the phase "done" means success.

        Raises:
            InvalidRequest: This is not the cluster's latest move.
        """
        move_id = whole_number("move_id", move_id)
        deadline = Deadline(duration_s("timeout_s", timeout_s))
        while True:
            status = await self.describe_move()
            if status is None or status.move_id != move_id:
                problem = f"the cluster knows only its latest move, and that is not {move_id}"
                raise InvalidRequest("move_id", problem)
            if status.has_ended or status.phase == "waiting" or not deadline.remaining_s():
                return status
            await asyncio.sleep(min(POLL_INTERVAL_S, deadline.remaining_s()))

    async def cancel_move(self, move_id: int) -> None:
        """Cancel a move.  The partitions stay on the source, and the target deletes its copy.

        Args:
            move_id: The id from the move's plan or status.

        Raises:
            InvalidRequest: The move is unknown, or already committed.
        """
        request = log_pb2.CancelMoveRequest(move_id=whole_number("move_id", move_id))
        await self._at_leader(lambda node: node.cluster.CancelMove, request)

    async def resume_move(
        self,
        move_id: int,
        *,
        rate_max: int | None = None,
        rerun_jobs: bool | None = None,
        wait_s: Duration | None = None,
    ) -> None:
        """Let a waiting move try again, or change the settings of a running one.

        Args:
            move_id: The id from the move's plan or status.
            rate_max: As for `move_topics`; None keeps the setting.
            rerun_jobs: As for `move_topics`; None keeps the setting.
            wait_s: As for `move_topics`; None keeps the setting.

        Raises:
            InvalidRequest: The move is not running.
        """
        request = log_pb2.ResumeMoveRequest(
            move_id=whole_number("move_id", move_id),
            rate_max=optional_number("rate_max", rate_max),
            rerun_jobs=None if rerun_jobs is None else flag("rerun_jobs", rerun_jobs),
            wait_ms=None if wait_s is None else _wait_ms(wait_s),
        )
        await self._at_leader(lambda node: node.cluster.ResumeMove, request)


def _wanted_move(
    rate_max: int,
    wait_s: Duration,
    allow_split: bool,
    allow_leaving_first_shard: bool,
    rerun_jobs: bool,
) -> log_pb2.WantedMove:
    """Return a move with only its settings.  Raises TypeError and InvalidRequest."""
    return log_pb2.WantedMove(
        rate_max=whole_number("rate_max", rate_max),
        wait_ms=_wait_ms(wait_s),
        allow_split=flag("allow_split", allow_split),
        allow_leaving_first_shard=flag("allow_leaving_first_shard", allow_leaving_first_shard),
        rerun_jobs=flag("rerun_jobs", rerun_jobs),
    )


def _wait_ms(wait_s: object) -> int:
    # The node refuses a wait that is too long.
    return round(min(1000 * duration_s("wait_s", wait_s), 1 << 63))


def _uint32(name: str, value: object) -> int:
    number = whole_number(name, value)
    if number >= 1 << 32:
        raise InvalidRequest(name, f"{number} is too large")
    return number


def _plan_of(plan: log_pb2.MovePlan) -> MovePlan:
    return MovePlan(
        move_id=plan.move_id,
        source=plan.source,
        target=plan.target,
        topics=tuple(map(_topic_of, plan.topics)),
        warnings=tuple(plan.warnings),
        objections=tuple(plan.objections),
        unmovable=dict(sorted(plan.unmovable.items())),
        later_sources=tuple(plan.later_sources),
    )


def _status_of(move: log_pb2.MoveStatus) -> MoveStatus:
    return MoveStatus(
        move_id=move.move_id,
        source=move.source,
        target=move.target,
        topics=tuple(map(_topic_of, move.topics)),
        phase=move.phase,
        size=move.size,
        remaining_size=move.remaining_size,
        rate_max=move.rate_max,
        rerun_jobs=move.rerun_jobs,
        failure_count=move.failure_count,
        problem=move.problem,
        is_stuck=move.is_stuck,
        wait_s=move.wait_ms / 1000,
    )


def _topic_of(topic: log_pb2.MovedTopic) -> MovedTopic:
    return MovedTopic(topic.name, tuple(topic.partitions), topic.size)

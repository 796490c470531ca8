"""The calls with which operators move partitions between shards."""

from distlog.api.log.v1 import log_pb2
from distlog.cluster.moves.values import MovedTopic, MovePlan, MoveRequest, MoveStatus
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import InvalidRequest
from distlog.server.common.deadlines import confirm_leadership, read_deadline, write_deadline
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.requests import check_topic
from distlog.state.shards.records import wait_ms_of

# The most topics, and the most partition numbers, in a request.
NAMED_COUNT_MAX = 10_000
WAIT_MS_MAX = 86_400_000


class MoveCalls:
    """Serves the calls about moves, on the controller's leader."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits

    async def plan(self, request: log_pb2.PlanMoveRequest, call: Call) -> log_pb2.PlanMoveResponse:
        """Describe the move that a request needs, and change nothing."""
        wanted = _request_of(request.move)
        await self._confirm()
        async with read_deadline(self._limits.read_timeout_s):
            plan = await self._log.moves.plan(wanted)
        return log_pb2.PlanMoveResponse(plan=_plan_message(plan, wanted))

    async def start(
        self, request: log_pb2.StartMoveRequest, call: Call
    ) -> log_pb2.StartMoveResponse:
        """Begin a move."""
        wanted = _request_of(request.move)
        await self._confirm()
        async with write_deadline(self._limits.write_timeout_s):
            plan = await self._log.moves.start(wanted)
        if call.access is not None and plan.topics:
            # The audit log then names the topics, also those of a drain.
            call.access.audited_resource = ",".join(each.name for each in plan.topics)
        return log_pb2.StartMoveResponse(plan=_plan_message(plan, wanted))

    async def describe(
        self, request: log_pb2.DescribeMoveRequest, call: Call
    ) -> log_pb2.DescribeMoveResponse:
        """Describe the running move, or else the last one."""
        await self._confirm()
        status = self._log.moves.status()
        return log_pb2.DescribeMoveResponse(move=_status_message(status) if status else None)

    async def cancel(
        self, request: log_pb2.CancelMoveRequest, call: Call
    ) -> log_pb2.CancelMoveResponse:
        """Cancel a move that is not committed."""
        await self._confirm()
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.moves.cancel(request.move_id)
        return log_pb2.CancelMoveResponse()

    async def resume(
        self, request: log_pb2.ResumeMoveRequest, call: Call
    ) -> log_pb2.ResumeMoveResponse:
        """Let a waiting move try again, and change the settings of a move."""
        rate_max = request.rate_max if request.HasField("rate_max") else None
        reruns_jobs = request.rerun_jobs if request.HasField("rerun_jobs") else None
        wait_ms = _checked_wait(request.wait_ms) if request.HasField("wait_ms") else None
        await self._confirm()
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.moves.resume(request.move_id, rate_max, reruns_jobs, wait_ms)
        return log_pb2.ResumeMoveResponse()

    async def set_draining(
        self, request: log_pb2.SetDrainingRequest, call: Call
    ) -> log_pb2.SetDrainingResponse:
        """Keep new partitions off a shard, or allow them again."""
        await self._confirm()
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.moves.set_draining(request.shard, request.is_draining)
        return log_pb2.SetDrainingResponse()

    async def _confirm(self) -> None:
        await confirm_leadership(self._log, self._limits.read_timeout_s)


def _request_of(move: log_pb2.WantedMove) -> MoveRequest:
    """Check the form of a request.  Raises InvalidRequest."""
    is_drain = move.HasField("drained_shard")
    if is_drain == bool(move.topics):
        raise InvalidRequest("topics", "name either topics, or a shard to drain")
    if is_drain and move.partitions:
        raise InvalidRequest("partitions", "a drain takes all partitions of its shard")
    if not is_drain and not move.HasField("target"):
        raise InvalidRequest("target", "name the shard that gets the partitions")
    for field, named in (("topics", move.topics), ("partitions", move.partitions)):
        if len(named) > NAMED_COUNT_MAX:
            raise InvalidRequest(field, f"name at most {NAMED_COUNT_MAX}")
    for topic in move.topics:
        check_topic(topic)
    return MoveRequest(
        topics=tuple(sorted(set(move.topics))),
        partitions=tuple(sorted(set(move.partitions))),
        drained_shard=move.drained_shard if is_drain else None,
        target=move.target if move.HasField("target") else None,
        rate_max=move.rate_max,
        allows_split=move.allow_split,
        allows_leaving_first_shard=move.allow_leaving_first_shard,
        reruns_jobs=move.rerun_jobs,
        wait_ms=_checked_wait(move.wait_ms),
    )


def _checked_wait(wait_ms: int) -> int:
    if wait_ms > WAIT_MS_MAX:
        raise InvalidRequest("wait", "must be at most a day")
    return wait_ms


def _plan_message(plan: MovePlan, request: MoveRequest) -> log_pb2.MovePlan:
    return log_pb2.MovePlan(
        move_id=plan.move_id,
        source=plan.source,
        target=plan.target,
        topics=map(_topic_message, plan.topics),
        warnings=plan.warnings,
        objections=plan.objections,
        unmovable=dict(plan.unmovable),
        later_sources=plan.later_sources,
        wait_ms=request.wait_ms,
    )


def _status_message(status: MoveStatus) -> log_pb2.MoveStatus:
    move = status.move
    return log_pb2.MoveStatus(
        move_id=move.move_id,
        source=move.source,
        target=move.target,
        topics=map(_topic_message, status.topics),
        phase=status.phase.name.lower(),
        size=status.size,
        remaining_size=status.remaining_size,
        rate_max=move.rate_max,
        rerun_jobs=move.reruns_jobs,
        failure_count=move.failure_count,
        problem=status.problem,
        is_stuck=status.is_stuck,
        wait_ms=wait_ms_of(move),
    )


def _topic_message(topic: MovedTopic) -> log_pb2.MovedTopic:
    return log_pb2.MovedTopic(name=topic.name, partitions=topic.partitions, size=topic.size)

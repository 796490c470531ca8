"""On the controller's leader: asks source and target, and proposes the next phase of the move.

A cutover first waits for jobs, and then for transactions.  These are the longest times by default:

    replicated phase    COPYING, its last 20 s    QUIESCING, 10 s    SEALED, 10 s
    new jobs            paused                    paused             paused
    new transactions    admitted                  held back          held back

The operator sees the first two columns as "quiescing", and can prolong both with --wait.
Only the work of a healthy source, with a healthy target, prolongs a wait beyond 10 s.
"""

import asyncio
import logging
import math
from dataclasses import dataclass

from distlog.base.runtime import Clock
from distlog.cluster.moves.copier import CopyProgress
from distlog.cluster.moves.reports import REPORT, REPORT_WAIT_S, Question, Report
from distlog.cluster.moves.steps import RETRY_DELAY_S, obstacle_of
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.rounds import Job
from distlog.cluster.shards.shards import Shards
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError, InvalidRequest
from distlog.records.kafka.header import leader_epoch
from distlog.state.commands import ChangeMove
from distlog.state.moves.transitions import advanced
from distlog.state.shards.records import Move, MovePhase, Ownership, wait_ms_of
from distlog.state.tables import State

logger = logging.getLogger("distlog.consensus.moves")

REPORT_TIMEOUT_S = 3.0
# A cutover fails if the source is not quiet after this time, or has been sealed for as long.
# Only a wait for jobs or transactions can be longer.
CUTOVER_PHASE_MAX_S = 10.0
JOB_WAIT_S = 30.0
# After a failed cutover, clients work undisturbed for this long.
CUTOVER_RETRY_DELAY_S = 10.0
# A failed cutover keeps the copy, because an election must not cost hours of copying.
FAILURE_COUNT_MAX = 3
STUCK_S = 60.0
# The new leader epoch allows for this many elections on the source after its last report.
LATE_ELECTION_COUNT = 1000
OUTRUN = (
    "clients write as fast as the target copies: write less, or raise the move's --rate. "
    "`distlog shard moves --resume --rate 0` lifts the limit"
)


@dataclass(slots=True)
class Observation:
    """What this leader has seen during one phase of a move."""

    move: Move
    began_at: float
    # When the phase began, the copy last came closer to the end than ever, or the source last
    # reported work that the phase waits for while the target was healthy.
    advanced_at: float
    progress: CopyProgress
    least_remaining_size: float = math.inf
    # Why the last attempt has not led to the next phase.
    obstacle: str = ""
    # As in the last `Report`.
    awaited: str = ""
    # While COPYING: when the cutover began to wait for jobs; None before that.
    jobs_paused_at: float | None = None


class Mover:
    """Runs the move of the cluster."""

    def __init__(
        self, attachment: Attachment, writes: Writes, shards: Shards, clock: Clock
    ) -> None:
        self._attachment = attachment
        self._writes = writes
        self._shards = shards
        self._clock = clock
        self._job = Job(attachment.term_tasks, clock, interval_s=0.0)
        self._seen: Observation | None = None

    def tick(self) -> None:
        """Call it while this node leads the controller, and a move runs."""
        self._job.tick(self._run)

    def stop(self) -> None:
        self._seen = None

    # --- For the operator ------------------------------------------------------------------------

    def progress_of(self, move: Move) -> CopyProgress:
        seen = self._seen
        return seen.progress if seen and seen.move.move_id == move.move_id else CopyProgress()

    def phase_of(self, move: Move) -> MovePhase:
        seen = self._seen
        if seen is None or _stage_of(seen.move) != _stage_of(move) or seen.jobs_paused_at is None:
            return move.phase
        return MovePhase.QUIESCING

    def is_stuck(self, move: Move) -> bool:
        seen = self._seen
        if seen is None or seen.move != move or move.phase is MovePhase.WAITING:
            return move.phase is MovePhase.WAITING
        return self._clock.monotonic() - seen.advanced_at >= STUCK_S

    def problem_of(self, move: Move) -> str:
        seen = self._seen
        if seen is None or seen.move != move or move.phase is MovePhase.WAITING:
            return move.problem
        is_outrun = move.phase is MovePhase.COPYING and self.is_stuck(move)
        return seen.awaited or seen.obstacle or (OUTRUN if is_outrun else move.problem)

    # --- The phases ------------------------------------------------------------------------------

    async def _run(self) -> None:
        while move := self._attachment.state.moves.running:
            if self._seen is None or _stage_of(self._seen.move) != _stage_of(move):
                now = self._clock.monotonic()
                self._seen = Observation(move, now, now, self.progress_of(move))
            seen = self._seen
            seen.move = move
            try:
                if following := await self._next_step(seen):
                    await self._writes.propose_as_leader(ChangeMove(following))
                    log_step(following)
                    continue
            except DistlogError as error:
                seen.obstacle = obstacle_of(error)
                seen.awaited = ""
            await asyncio.sleep(RETRY_DELAY_S)

    async def _next_step(self, seen: Observation) -> Move | None:
        """Return the next step of the move; None if it must stay in its phase for now."""
        move = seen.move
        elapsed_s = self._clock.monotonic() - seen.began_at
        match move.phase:
            case MovePhase.COPYING if seen.jobs_paused_at is not None:
                return await self._await_jobs(seen, seen.jobs_paused_at)
            case MovePhase.COPYING:
                is_caught_up = await self._ask(seen, move.target) is not None
                seen.obstacle = seen.progress.problem
                has_rested = not move.failure_count or elapsed_s >= CUTOVER_RETRY_DELAY_S
                if is_caught_up and has_rested:
                    seen.jobs_paused_at = self._clock.monotonic()
                    seen.advanced_at = seen.jobs_paused_at
                    return await self._await_jobs(seen, seen.jobs_paused_at)
            case MovePhase.QUIESCING if move.failure_count >= FAILURE_COUNT_MAX:
                return advanced(move, MovePhase.WAITING)
            case MovePhase.QUIESCING if not self._may_wait(seen, _quiescing_end(seen)):
                return _failed(move, seen.obstacle)
            case MovePhase.SEALED if elapsed_s >= CUTOVER_PHASE_MAX_S:
                return _failed(move, seen.obstacle)
            case MovePhase.QUIESCING:
                is_ready = await self._ask(seen, move.source) and await self._ask(seen, move.target)
                if seen.awaited:
                    await self._prolong(seen)
                return advanced(move, MovePhase.SEALED) if is_ready else None
            case MovePhase.SEALED:
                return await self._commit(seen)
            case MovePhase.COMMITTED if await self._ask(seen, move.target):
                # No shard in reach may send a client back to the source after its release.
                await self._shards.await_propagation()
                return advanced(move, MovePhase.DONE)
        return None

    async def _await_jobs(self, seen: Observation, paused_at: float) -> Move | None:
        """Let the source pause its jobs.  QUIESCING follows even if some still run."""
        move = seen.move
        wait_s = max(JOB_WAIT_S, wait_ms_of(move) / 1000)
        # The jobs get the rest of their wait while QUIESCING.
        end_at = paused_at + wait_s - CUTOVER_PHASE_MAX_S
        if move.reruns_jobs:
            return advanced(move, MovePhase.QUIESCING)
        if not self._may_wait(seen, math.inf):
            return _failed(move, seen.obstacle)
        has_waited = bool(seen.obstacle)
        await self._ask(seen, move.source)
        if seen.awaited or has_waited:
            # QUIESCING would give a target that has failed meanwhile another 10 s.
            await self._prolong(seen)
        if seen.awaited and self._clock.monotonic() < end_at:
            return None
        return advanced(move, MovePhase.QUIESCING)

    async def _prolong(self, seen: Observation) -> None:
        """Let the wait for the source's work go on.  Raises DistlogError if the target fails."""
        left_s = seen.advanced_at + CUTOVER_PHASE_MAX_S - self._clock.monotonic()
        # A target that hangs must not delay the end of the wait.
        timeout_s = min(REPORT_TIMEOUT_S, max(left_s, 2 * REPORT_WAIT_S))
        question = Question(seen.move.move_id, seen.move.step)
        report = await self._shards.links.call(seen.move.target, REPORT, question, timeout_s)
        if report.progress.problem:
            raise InvalidRequest("move", report.progress.problem)
        seen.advanced_at = self._clock.monotonic()

    def _may_wait(self, seen: Observation, end_at: float) -> bool:
        """Tell whether a wait goes on.  Any obstacle but the awaited work ends a long one early."""
        return self._clock.monotonic() < min(end_at, seen.advanced_at + CUTOVER_PHASE_MAX_S)

    async def _commit(self, seen: Observation) -> Move | None:
        move = seen.move
        source = await self._ask(seen, move.source)
        if source is None:
            # The source decides when it applies the seal, so waiting would not help.
            return _failed(move, seen.obstacle)
        target = await self._ask(seen, move.target, source.digest)
        if target is None:
            return None
        ownership = _next_ownership(self._attachment.state, move, source.term, target.term)
        return advanced(
            move, MovePhase.COMMITTED, problem="", digest=source.digest, ownership=ownership
        )

    async def _ask(self, seen: Observation, shard: int, digest: int = 0) -> Report | None:
        """Return the report of a shard if it is ready for the next phase."""
        question = Question(seen.move.move_id, seen.move.step, digest)
        report = await self._shards.links.call(shard, REPORT, question, REPORT_TIMEOUT_S)
        seen.obstacle = report.obstacle
        seen.awaited = report.awaited
        if shard == seen.move.target:
            self._note(seen, report.progress)
        return None if report.obstacle else report

    def _note(self, seen: Observation, progress: CopyProgress) -> None:
        if not progress.size:
            # A new leader of the target knows no sizes yet.
            seen.progress = seen.progress._replace(problem=progress.problem)
            return
        # After an outage, the copy may need long to get as close as it was.
        has_resumed = bool(seen.progress.problem) and not progress.problem
        seen.progress = progress
        if has_resumed or progress.remaining_size < seen.least_remaining_size:
            seen.least_remaining_size = progress.remaining_size
            seen.advanced_at = self._clock.monotonic()


def _stage_of(move: Move) -> tuple[int, ...]:
    """Return the fields whose change restarts the clocks.  A topic's deletion changes none."""
    return move.move_id, move.phase, move.failure_count, move.rate_max


def _quiescing_end(seen: Observation) -> float:
    return seen.began_at + max(CUTOVER_PHASE_MAX_S, wait_ms_of(seen.move) / 1000)


def _failed(move: Move, obstacle: str) -> Move:
    count = move.failure_count + 1
    if count < FAILURE_COUNT_MAX:
        phase = MovePhase.COPYING
    elif move.phase is MovePhase.COPYING:
        # Released versions refuse WAITING after COPYING, so the move passes through this phase.
        phase = MovePhase.QUIESCING
    else:
        phase = MovePhase.WAITING
    return advanced(move, phase, failure_count=count, problem=obstacle)


def _next_ownership(state: State, move: Move, source_term: int, target_term: int) -> Ownership:
    rows = [state.ownership.of(each) for each in move.partition_ids]
    old_offset = max(each.leader_epoch_offset for each in rows)
    first_epoch = leader_epoch(source_term + LATE_ELECTION_COUNT, old_offset)
    return Ownership(
        shard=move.target,
        epoch=max(each.epoch for each in rows) + 1,
        leader_epoch_offset=max(0, first_epoch - target_term),
        first_term=target_term,
    )


def log_step(move: Move) -> None:
    logger.info(
        "a move has entered a phase phase=%s source=%d target=%d partitions=%d problem=%r",
        move.phase.name.lower(),
        move.source,
        move.target,
        len(move.partition_ids),
        move.problem,
    )

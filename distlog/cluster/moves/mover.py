"""On the controller's leader: asks source and target, and proposes the next phase of the move."""

from __future__ import annotations

import asyncio
import logging
import math
from dataclasses import dataclass

from distlog.base.runtime import Clock
from distlog.cluster.maintenance.job import Job
from distlog.cluster.moves.copier import CopyProgress
from distlog.cluster.moves.reports import REPORT, Question, Report
from distlog.cluster.moves.steps import RETRY_DELAY_S, obstacle_of
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.shards import Shards
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError
from distlog.records.kafka.header import leader_epoch
from distlog.state.commands import ChangeMove
from distlog.state.moves.transitions import advanced
from distlog.state.shards.records import Move, MovePhase, Ownership
from distlog.state.tables import State

logger = logging.getLogger("distlog.consensus.moves")

REPORT_TIMEOUT_S = 3.0
# A cutover fails if the source is not quiet after this time, or has been sealed for as long.
CUTOVER_PHASE_MAX_S = 10.0
# After a failed cutover, clients work undisturbed for this long.
CUTOVER_RETRY_DELAY_S = 10.0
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
    """What this leader has seen during one step of a move."""

    move: Move
    began_at: float
    # When the step began, or the copy last came closer to the end than ever.
    advanced_at: float
    progress: CopyProgress
    least_remaining_size: float = math.inf
    # Why the last attempt has not led to the next phase.
    obstacle: str = ""


class Mover:
    """Runs the move of the cluster."""

    def __init__(
        self, attachment: Attachment, writes: Writes, shards: Shards, clock: Clock
    ) -> None:
        self._attachment = attachment
        self._writes = writes
        self._shards = shards
        self._clock = clock
        self._job = Job(clock, interval_s=0.0)
        self._seen: Observation | None = None

    def tick(self) -> None:
        """Call it while this node leads the controller, and a move runs."""
        self._job.tick(self._run)

    def stop(self) -> None:
        self._job.stop()
        self._seen = None

    # --- For the operator ------------------------------------------------------------------------

    def progress_of(self, move: Move) -> CopyProgress:
        seen = self._seen
        return seen.progress if seen and seen.move.move_id == move.move_id else CopyProgress()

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
        return seen.obstacle or (OUTRUN if is_outrun else move.problem)

    # --- The phases ------------------------------------------------------------------------------

    async def _run(self) -> None:
        while move := self._attachment.state.moves.running:
            if self._seen is None or self._seen.move != move:
                now = self._clock.monotonic()
                self._seen = Observation(move, now, now, self.progress_of(move))
            seen = self._seen
            try:
                if following := await self._next_step(seen):
                    await self._writes.propose_as_leader(ChangeMove(following))
                    log_step(following)
                    continue
            except DistlogError as error:
                seen.obstacle = obstacle_of(error)
            await asyncio.sleep(RETRY_DELAY_S)

    async def _next_step(self, seen: Observation) -> Move | None:
        """Return the next step of the move; None if it must stay in its phase for now."""
        move = seen.move
        elapsed_s = self._clock.monotonic() - seen.began_at
        match move.phase:
            case MovePhase.COPYING:
                is_caught_up = await self._ask(seen, move.target) is not None
                seen.obstacle = seen.progress.problem
                has_rested = not move.failure_count or elapsed_s >= CUTOVER_RETRY_DELAY_S
                return advanced(move, MovePhase.QUIESCING) if is_caught_up and has_rested else None
            case MovePhase.QUIESCING | MovePhase.SEALED if elapsed_s >= CUTOVER_PHASE_MAX_S:
                return _failed(move, seen.obstacle)
            case MovePhase.QUIESCING:
                is_ready = await self._ask(seen, move.source) and await self._ask(seen, move.target)
                return advanced(move, MovePhase.SEALED) if is_ready else None
            case MovePhase.SEALED:
                return await self._commit(seen)
            case MovePhase.COMMITTED if await self._ask(seen, move.target):
                # No shard in reach may send a client back to the source after its release.
                await self._shards.spread()
                return advanced(move, MovePhase.DONE)
        return None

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


def _failed(move: Move, obstacle: str) -> Move:
    count = move.failure_count + 1
    phase = MovePhase.COPYING if count < FAILURE_COUNT_MAX else MovePhase.WAITING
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

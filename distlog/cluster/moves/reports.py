"""On the leaders of source and target: answers the controller's questions."""

from collections.abc import Collection
from typing import NamedTuple, Protocol

import msgspec

from distlog.cluster.moves.copier import Copier, CopyProgress
from distlog.cluster.moves.steps import confirmed_move, until
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Method, Origin
from distlog.cluster.shards.shards import Shards
from distlog.cluster.shards.usage import Usage
from distlog.state.moves.refusals import open_transaction, seal_obstacle, source_refusals
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import Count, Move, MovePhase

# A shard holds a question for this long while the answer would name an obstacle.
REPORT_WAIT_S = 0.5
STALE = (
    "shard {shard} keeps a stale copy of it from before a recovery: see `distlog shard list`, and "
    "run `distlog shard discard {shard}`"
)


class Survey(msgspec.Struct, frozen=True):
    """What one shard contributes to the plan of a move."""

    # By partition id: the bytes of its records, and those of all its files.
    sizes: dict[Count, tuple[Count, Count]]
    # By topic: why it cannot move.
    refusals: dict[str, str]
    usage: Usage
    # The delayed jobs in these partitions, and those on the whole shard.
    delayed_count: Count
    all_delayed_count: Count
    # The bytes by which the leader's journal may still grow.
    journal_growth_max: Count


class Question(NamedTuple):
    move_id: Count
    step: Count
    # For the target, while the source is sealed: the digest that its copy must have.
    digest: Count = 0


class Report(msgspec.Struct, frozen=True):
    # Why the shard is not ready for the next phase; "" if it is.
    obstacle: str
    term: Count
    digest: Count
    progress: CopyProgress
    # Describes the obstacle without a remedy, if it is work that the phase is meant to wait for:
    # jobs while COPYING, and a transaction while QUIESCING.
    awaited: str = ""


class MovingJobs(Protocol):
    """The queues of the source: see cluster/queues/job_cutover.py."""

    def pause(self, move: Move) -> None: ...

    def running_jobs(self, partition_ids: Collection[int]) -> str: ...

    def follow_moves(self) -> None: ...


# Takes the ids of the partitions, and the target.
SURVEY = Method("SurveyMove", tuple[list[int], int], Survey)
REPORT = Method("ReportMove", Question, Report)


class Reporter:
    """Serves `SURVEY` and `REPORT`."""

    def __init__(
        self,
        attachment: Attachment,
        shards: Shards,
        copier: Copier,
        jobs: MovingJobs,
    ) -> None:
        self._attachment = attachment
        self._shards = shards
        self._copier = copier
        self._jobs = jobs
        shards.links.serve(SURVEY, self._answer_survey)
        shards.links.serve(REPORT, self._answer_report)

    async def _answer_survey(self, _origin: Origin, request: tuple[list[int], int]) -> Survey:
        partition_ids, target = request
        await self._shards.catch_up()
        self._shards.require_current()
        state = self._attachment.state
        if target == self._shards.number:
            parked = filter(None, map(state.topic_table.parked.get, partition_ids))
            stale = [each.partition.topic.name for each in parked if each.cause is Parking.STALE]
            refusals = dict.fromkeys(stale, STALE.format(shard=target))
        else:
            refusals = source_refusals(state, partition_ids, target)
        sizes = {
            each.partition_id: (each.size, sum(log.files_size for log in each.logs))
            for each in filter(None, map(state.partition_by_id, partition_ids))
        }
        delayed_count = sum(
            queue.positions[partition_id].rows.usage.delayed_count
            for queue in state.queues.by_name.values()
            for partition_id in queue.positions.keys() & sizes.keys()
        )
        journal = self._attachment.replica.journal
        assert journal.size_max is not None, "a node limits its journal"
        return Survey(
            sizes=sizes,
            refusals=refusals,
            usage=self._shards.meter.usage(),
            delayed_count=delayed_count,
            all_delayed_count=state.queues.usage.delayed_count,
            journal_growth_max=max(0, journal.size_max - journal.size),
        )

    async def _answer_report(self, _origin: Origin, question: Question) -> Report:
        move = await confirmed_move(self._attachment, self._shards, question.move_id, question.step)
        is_source = move.source == self._shards.number
        if is_source and move.phase is MovePhase.COPYING and move.step == question.step:
            self._jobs.pause(move)
        elif is_source:
            # The workers must hear of a seal before the controller does, and not at the next tick.
            self._jobs.follow_moves()

        def obstacle() -> str:
            self._attachment.require_leadership()
            if is_source:
                return self._obstacle_of_source(move)
            return self._obstacle_of_target(move, question.digest)

        await until(lambda: not obstacle(), REPORT_WAIT_S)
        return Report(
            obstacle=obstacle(),
            term=self._attachment.leading_term(),
            digest=self._attachment.state.moves.digest,
            progress=self._copier.progress_of(move),
            awaited=self._awaited_by_source(move) if is_source else "",
        )

    def _awaited_by_source(self, move: Move) -> str:
        jobs = self._awaited_jobs(move)
        if move.phase is MovePhase.COPYING:
            return jobs
        name = open_transaction(self._attachment.state, move)
        return f"the transaction {name!r} is open" if name and not jobs else ""

    def _awaited_jobs(self, move: Move) -> str:
        return "" if move.reruns_jobs else self._jobs.running_jobs(move.partition_ids)

    def _obstacle_of_source(self, move: Move) -> str:
        state = self._attachment.state
        if state.moves.has_seal:
            return ""
        if move.phase is MovePhase.SEALED:
            return seal_obstacle(state, move) or f"shard {move.source} could not seal in time"
        if jobs := self._awaited_jobs(move):
            return f"{jobs}: pass a longer --wait, or stop the workers, or pass --rerun-jobs"
        return "" if move.phase is MovePhase.COPYING else seal_obstacle(state, move)

    def _obstacle_of_target(self, move: Move, digest: int) -> str:
        table = self._attachment.state.moves
        progress = self._copier.progress_of(move)
        match move.phase:
            case MovePhase.COMMITTED:
                is_ready = table.is_activated
            case MovePhase.SEALED:
                is_ready = table.digest == digest
            case _:
                is_ready = progress.is_caught_up
        if is_ready:
            return ""
        return progress.problem or f"the copy on shard {move.target} has not caught up"

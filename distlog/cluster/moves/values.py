"""The requests, plans and reports of moves, as the servers see them."""

from dataclasses import dataclass

from distlog.state.shards.records import Move, MovePhase


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveRequest:
    """Names either topics, or a shard to drain."""

    topics: tuple[str, ...] = ()
    # The numbers of the partitions in each topic; empty for all.
    partitions: tuple[int, ...] = ()
    # Move all partitions of this shard that can move.
    drained_shard: int | None = None
    # None lets a drain choose the shard with the most free space.
    target: int | None = None
    # Bytes per second; 0 for no limit.
    rate_max: int = 0
    allows_split: bool = False
    allows_leaving_first_shard: bool = False
    reruns_jobs: bool = False
    # Raises a cutover's waits for jobs and for transactions to this time.
    wait_ms: int = 0


@dataclass(frozen=True, slots=True)
class MovedTopic:
    """The partitions of one topic in a move."""

    name: str
    partitions: tuple[int, ...]
    # Their bytes on the source.  Only a plan has them.
    size: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MovePlan:
    """The next move that a request needs.  It has no topics if nothing is left to move."""

    source: int
    target: int
    topics: tuple[MovedTopic, ...] = ()
    # What clients lose, in whole sentences.
    warnings: tuple[str, ...] = ()
    # The consents that the request lacks, each with its flag.  The move cannot start without them.
    objections: tuple[str, ...] = ()
    # Only for a drain: each topic that stays, with the reason and the remedy.
    unmovable: tuple[tuple[str, str], ...] = ()
    # Further shards with requested partitions.  Repeat the request when this move is done.
    later_sources: tuple[int, ...] = ()
    # 0 until the move has started.
    move_id: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveStatus:
    """A move, with the progress that the controller's leader has seen."""

    move: Move
    # The phase that clients notice: QUIESCING from the moment at which jobs pause.
    phase: MovePhase
    topics: tuple[MovedTopic, ...]
    # The bytes of the partitions, and those that the target still lacks; both 0 while unknown.
    size: int
    remaining_size: int
    # Why the move does not advance, or was cancelled; otherwise "".
    problem: str
    # The move waits for the operator, or has not advanced for a minute.
    is_stuck: bool

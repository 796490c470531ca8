"""The state that all connections and handlers of a Kafka port share."""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field

from distlog.base.histogram import DURATIONS_S, Histogram
from distlog.base.runtime import Clock, Worker
from distlog.base.tasks import INCIDENT_ID_SIZE, Tasks, incident
from distlog.base.throttle import Throttle
from distlog.base.tracing.spans import Tracer
from distlog.cluster.reads.tails import Watch
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.server.common.backlog_turns import BacklogTurns
from distlog.server.common.deadlines import expire_now
from distlog.server.common.gate import Gate
from distlog.server.common.quotas import Meters
from distlog.server.kafka.handling.caller import Caller
from distlog.server.kafka.handling.fetch_sessions import FetchSessions, SessionPartition
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.handling.offset_waits import OffsetWaits
from distlog.server.kafka.handling.pacing import Turns
from distlog.server.kafka.handling.patterns import Search
from distlog.server.kafka.handling.share_sessions import ShareSessions
from distlog.state.kafka_producers import WINDOWS

logger = logging.getLogger("distlog.kafka.listen")

CLIENT_ID_SIZE_LOGGED = 100
# The minimum time between two log lines about closed connections, or about one missing feature.
LOG_INTERVAL_S = 5.0


class ApiStats:
    """The responses of one API: their counts by first error, and their durations."""

    def __init__(self) -> None:
        # By error code; 0: there was no error.
        self.errors: Counter[int] = Counter()
        self.durations = Histogram(DURATIONS_S)


class KafkaStats:
    """The counters of a port."""

    def __init__(self) -> None:
        # Bytes of requests and of responses.
        self.received_size = 0
        self.sent_size = 0
        # Bytes of the responses that clients have not read yet, including unfinished ones.
        self.unread_size = 0
        # By the name of the API.
        self.by_api: defaultdict[str, ApiStats] = defaultdict(ApiStats)
        # Connections that this node has closed, by reason.
        self.refusals: Counter[str] = Counter()
        # Responses to Fetch that named a preferred replica.
        self.redirect_count = 0


@dataclass(slots=True, kw_only=True, eq=False, repr=False)
class KafkaContext:
    """The parts of the node that handlers use, and the requests that wait."""

    log: ReplicatedLog
    node_id: str
    gate: Gate
    meters: Meters
    limits: KafkaLimits
    clock: Clock
    # Checks, unpacks and converts large batches.
    worker: Worker
    tracer: Tracer
    # Makes the ids of incidents.
    random_bytes: Callable[[int], bytes]
    # Whether the node creates topics when clients first ask for them.
    creates_topics: bool
    # The data directory.
    directory: str
    # Returns the free bytes on the disk of the data directory.  Raises DistlogError.
    disk_free_size: Callable[[], int]
    # The first and the last version of each API, by its key.
    api_versions: Mapping[int, tuple[int, int]]
    fetch_sessions: FetchSessions
    share_sessions: ShareSessions

    stats: KafkaStats = field(default_factory=KafkaStats)
    # Requests take turns to parse large bodies, and to match regular expressions.
    turns: Turns = field(default_factory=Turns)
    backlog_turns: BacklogTurns = field(default_factory=BacklogTurns)
    # The latest searches for the topics of subscriptions, the oldest first.
    searches: dict[Hashable, Search] = field(default_factory=dict)
    role_change_count: int = 0
    # The Fetch requests that wait for records.
    fetch_waits: dict[Watch[SessionPartition], None] = field(default_factory=dict)
    # The requests that wait for the other members of a group.
    group_waits: set[asyncio.Timeout] = field(default_factory=set)
    offset_waits: OffsetWaits = field(default_factory=OffsetWaits)
    # Produce requests that wait for room take this lock in turn, so that small batches cannot
    # starve a large batch.
    room_line: asyncio.Lock = field(default_factory=asyncio.Lock)
    # Tasks that complete a pipelined request.  The event loop keeps no reference to them.
    tasks: Tasks = field(default_factory=Tasks)
    is_stopping: bool = False
    # As a follower, this node has applied everything that was acknowledged before this time.
    confirmed_at_s: float = float("-inf")
    _throttle: Throttle = field(default_factory=lambda: Throttle(LOG_INTERVAL_S))

    def role_changed(self) -> None:
        """Wake the Fetch requests, so that they check all their partitions again."""
        self.role_change_count += 1
        self.wake_fetches()

    def wake_fetches(self) -> None:
        for watch in self.fetch_waits:
            watch.wake()

    def stop(self) -> None:
        """End all waits.  From now on, a Fetch does not wait for records."""
        self.is_stopping = True
        self.wake_fetches()
        for scope in self.group_waits:
            expire_now(scope)

    def refused(self, caller: Caller | None, reason: str, problem: str) -> None:
        """Count and log a connection that the node closes."""
        self.stats.refusals[reason] += 1
        if self._throttle.allows(self.clock.monotonic()):
            address = "an unknown address" if caller is None else caller.address
            logger.warning("closed a Kafka connection address=%s problem=%s", address, problem)

    def lacks(self, caller: Caller, client_id: bytes, problem: str) -> None:
        """Log that a client wants a feature that distlog does not have.

        Args:
            problem: A constant text.  The log's rate limit keeps an entry for each distinct text.
        """
        if self._throttle.allows(self.clock.monotonic(), problem):
            logger.warning(
                "a Kafka client asked for a missing feature address=%s client_id=%r problem=%s",
                caller.address,
                client_id[:CLIENT_ID_SIZE_LOGGED].decode(errors="replace"),
                problem,
            )

    def lacks_window(self, caller: Caller, transactional_id: str | None, limit: int) -> None:
        """Log that a producer's first batch in a partition has found no room for its window."""
        if self._throttle.allows(self.clock.monotonic(), (WINDOWS, limit)):
            logger.warning(
                "refused a new Kafka producer, because too many pairs of a producer and a "
                "partition have written in the last ten minutes: reuse producers, and give Flink "
                "TransactionNamingStrategy.POOLING address=%s transactional_id=%r limit=%d",
                caller.address,
                (transactional_id or "")[:CLIENT_ID_SIZE_LOGGED],
                limit,
            )

    def failed(self, error: BaseException) -> None:
        """Log an internal error."""
        incident(error, logger, self.random_bytes(INCIDENT_ID_SIZE).hex())

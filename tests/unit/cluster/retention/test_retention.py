"""When the leader proposes trims.

It proposes none twice, none without effect, and none after losing leadership.
"""

import asyncio
from asyncio import Future
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from distlog.base.tasks import Tasks
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.retention.retention import PARTITIONS_PER_STEP, Trimmer, plan_partitions
from distlog.errors import Overloaded, StorageFull
from distlog.state.commands import (
    AddPartitions,
    Command,
    ConfigureTopic,
    CreateTopic,
    DeleteTopic,
    TrimTopic,
    encode_entry,
)
from distlog.state.topics import Partition
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.retention import Retention
from distlog.storage.segment_files import TABLE, SegmentLimits, segment_path
from tests.support.entries import append
from tests.support.states import TOPICS, Replica
from tests.support.voters import ManualClock

# Each segment holds one record of 3,000 bytes.
SMALL = SegmentLimits(4096, 16)
RECORD = bytes(3000)
INTERVAL_S = 10.0
EVENTS = 2


@pytest.fixture(autouse=True)
def loop() -> Iterator[None]:
    """An event loop that runs only when the test says so."""
    with asyncio.Runner() as runner:
        runner.get_loop()
        yield


class HeldWorker:
    """A worker whose jobs run when the test says so."""

    def __init__(self) -> None:
        self.loop = asyncio.get_event_loop()
        self.jobs: list[tuple[Future[Any], Callable[[], Any]]] = []

    def submit(self, function: Callable[..., Any], *args: Any) -> Any:
        future: Future[Any] = self.loop.create_future()
        self.jobs.append((future, lambda: function(*args)))
        return future

    def sync(self, file: Any) -> Any:
        return self.submit(file.sync)

    def run(self) -> None:
        jobs = self.jobs
        self.jobs = []
        for future, job in jobs:
            future.set_result(job())

    def close(self) -> None:
        return


class Leader:
    """A node with a state machine and a trimmer.

    The test decides when its proposals are applied.
    """

    def __init__(self, retention: Retention = Retention(size=3000)) -> None:  # noqa: B008 (frozen)
        self.replica = Replica()
        self.replica.apply(CreateTopic("events", SMALL, retention))
        self.clock = ManualClock()
        self.worker = HeldWorker()
        self.loop = self.worker.loop
        self.is_leader = True
        self.refusal: Exception | None = None
        self.proposed: list[tuple[Command, Future[Any]]] = []
        self.failures: list[BaseException] = []
        self.tasks = Tasks(self.failures.append)
        self.trimmer = Trimmer(
            tasks=self.tasks,
            clock=LeaderClock(self.clock),
            worker=self.worker,
            propose=self._propose,
            interval_s=INTERVAL_S,
        )

    def _propose(self, command: Command) -> Future[Any]:
        if self.refusal is not None:
            raise self.refusal
        future: Future[Any] = self.loop.create_future()
        self.proposed.append((command, future))
        return future

    def tick(self) -> None:
        self.loop.call_soon(
            lambda: self.trimmer.tick(self.replica.machine, is_leader=self.is_leader)
        )
        self._run_loop()

    def run_worker(self) -> None:
        self.worker.run()
        self._run_loop()

    def _run_loop(self) -> None:
        """Run the callbacks that are ready, and those that they schedule."""
        for _ in range(5):
            self.loop.call_soon(self.loop.stop)
            self.loop.run_forever()
        assert not self.failures

    def fill(self, count: int, partition_id: int = EVENTS) -> None:
        """Append records, each of which becomes a segment, a second apart."""
        for _ in range(count):
            self.clock.now += 1
            command = append(RECORD, partition_id=partition_id)
            self.replica.apply(command, timestamp_ms=self.clock.wall_ms())

    def round(self, ticks: int = 3) -> list[Command]:
        """Advance one interval and run a round; return the pending proposals."""
        self.clock.now += INTERVAL_S
        for _ in range(ticks):
            self.tick()
            self.run_worker()
        return [command for command, _ in self.proposed]

    def settle(self) -> None:
        """Commit and apply the pending proposals."""
        proposed = self.proposed
        self.proposed = []
        for command, future in proposed:
            (result,) = self.replica.apply(command)
            future.set_result(result)
        self._run_loop()

    @property
    def start_offset(self) -> int:
        topic = self.replica.machine.partition_by_id(EVENTS)
        assert topic is not None
        return topic.log.start_offset


def test_size_trim_has_one_proposal_at_a_time() -> None:
    leader = Leader()
    leader.fill(5)
    assert leader.round() == [TrimTopic(EVENTS, 4)]
    assert leader.round() == [TrimTopic(EVENTS, 4)], "what was not applied is not proposed again"
    leader.settle()
    assert leader.start_offset == 4
    assert leader.round() == []
    leader.fill(1)
    assert leader.round() == [TrimTopic(EVENTS, 5)]


def test_topic_is_trimmed_by_segment_age() -> None:
    leader = Leader(Retention(age_ms=60_000))
    leader.fill(5)
    assert leader.round() == []
    leader.clock.now += 60 - INTERVAL_S - 3 - INTERVAL_S
    # Only the first record is older than 60 s.  The next one is a second younger.
    assert leader.round() == [TrimTopic(EVENTS, 1)]
    leader.settle()
    leader.clock.now += 3600
    assert leader.round() == [TrimTopic(EVENTS, 5)], "the segment that is written, too"
    leader.settle()
    assert leader.round() == []


def time_of_first(topic: Partition) -> int:
    (batch, *_) = topic.log.plan_read(topic.log.start_offset, 1).run()
    return int(batch.timestamp_ms)


def test_slow_topic_keeps_at_most_a_tenth_extra() -> None:
    leader = Leader()
    leader.replica.apply(CreateTopic("visits", SegmentLimits(), Retention(age_ms=100_000)))
    (visits,) = (each for each in leader.replica.machine.topics() if each.name == "visits")
    oldest_s = 0.0
    trim_count = 0
    for _ in range(60):
        leader.fill(1, visits.topic_id)
        trim_count += len(leader.round())
        leader.settle()
        age_ms = leader.clock.wall_ms() - time_of_first(visits.partitions[0])
        oldest_s = max(oldest_s, age_ms / 1000)
    assert 100 <= oldest_s <= 100 * 1.1 + INTERVAL_S + 1
    # In 660 seconds, only some of the checks trim.
    assert 5 <= trim_count <= 33


def test_future_timestamps_warn_once_an_hour(
    caplog: pytest.LogCaptureFixture,
) -> None:
    leader = Leader()
    leader.is_leader = False
    leader.fill(1)
    leader.round()
    assert caplog.messages == []
    year_ms = 365 * 24 * 3600 * 1000
    leader.replica.apply(
        append(RECORD, partition_id=EVENTS), timestamp_ms=leader.clock.wall_ms() + year_ms
    )
    leader.round()
    leader.round()
    (message,) = caplog.messages
    assert "record timestamps are in the future" in message
    assert message.endswith("ahead_s=31535990")
    leader.clock.now += 3600
    leader.round()
    assert len(caplog.messages) == 2


def test_topic_without_retention_is_not_checked() -> None:
    leader = Leader(Retention())
    leader.fill(5)
    assert leader.round() == []
    assert leader.worker.jobs == []
    leader.replica.apply(ConfigureTopic(EVENTS, 6000, None))
    assert leader.round() == [TrimTopic(EVENTS, 3)]


def test_nothing_happens_before_first_interval() -> None:
    leader = Leader()
    leader.fill(3)
    leader.clock.now += INTERVAL_S - 4
    leader.tick()
    assert leader.proposed == []
    leader.clock.now += 1
    leader.tick()
    assert len(leader.proposed) == 1


def test_deposed_leader_proposes_nothing() -> None:
    leader = Leader(Retention(age_ms=1))
    leader.fill(3)
    leader.is_leader = False
    assert leader.round() == []
    leader.is_leader = True
    leader.clock.now += INTERVAL_S
    leader.tick()
    assert len(leader.worker.jobs) == 1
    leader.tasks.cancel()
    leader.run_worker()
    assert leader.proposed == []
    assert leader.round() == [TrimTopic(EVENTS, 3)]


def test_failed_trim_is_retried_next_round() -> None:
    leader = Leader()
    leader.fill(3)
    leader.refusal = Overloaded("journal", 1)
    assert leader.round() == []
    leader.refusal = None
    assert leader.round() == [TrimTopic(EVENTS, 2)]
    for _, future in leader.proposed:
        future.set_exception(StorageFull("reserve"))
    leader.proposed.clear()
    assert leader.round() == [TrimTopic(EVENTS, 2)]
    for _, future in leader.proposed:
        future.cancel()
    leader.proposed.clear()
    assert leader.round() == [TrimTopic(EVENTS, 2)]


def test_topic_deleted_during_check_is_not_trimmed() -> None:
    leader = Leader(Retention(age_ms=1))
    leader.fill(3)
    leader.clock.now += INTERVAL_S
    leader.tick()
    leader.replica.apply(DeleteTopic(EVENTS))
    leader.run_worker()
    assert leader.proposed == []
    leader.replica.checkpoint()
    assert leader.replica.disk.list_directory(TOPICS) == [f"{1:020d}"], "nothing holds its files"


def test_many_topics_are_checked_in_batches() -> None:
    leader = Leader(Retention(age_ms=1))
    count = 2 * PARTITIONS_PER_STEP + 5
    for number in range(count - 1):
        leader.replica.apply(CreateTopic(f"t{number}", SMALL, Retention(age_ms=1)))
    ids = [topic.topic_id for topic in leader.replica.machine.topics() if topic.topic_id > 1]
    for topic_id in ids:
        leader.fill(2, topic_id)
    leader.clock.now += INTERVAL_S
    sizes = []
    for _ in range(4):
        before = len(leader.proposed)
        leader.tick()
        leader.tick()
        assert len(leader.worker.jobs) <= 1
        leader.run_worker()
        sizes.append(len(leader.proposed) - before)
    assert sizes == [PARTITIONS_PER_STEP, PARTITIONS_PER_STEP, 5, 0]
    assert {command for command, _ in leader.proposed} == {TrimTopic(each, 2) for each in ids}


def test_unreadable_segment_expires_with_next_one() -> None:
    leader = Leader(Retention(age_ms=60_000))
    leader.fill(4)
    disk = leader.replica.disk
    file = disk.open(segment_path(f"{TOPICS}/{EVENTS:020d}", 0, TABLE))
    file.truncate(0)
    file.close()
    assert leader.round() == []
    leader.clock.now += 3600
    assert leader.round() == [TrimTopic(EVENTS, 4)]


@pytest.mark.parametrize("retention", [Retention(size=1), Retention(age_ms=1)])
def test_empty_topic_is_not_checked(retention: Retention) -> None:
    leader = Leader(retention)
    topics = list(leader.replica.machine.partitions())
    assert plan_partitions(topics, LeaderClock(ManualClock())) == []
    leader.fill(1)
    assert [
        planned.partition_id for planned in plan_partitions(topics, LeaderClock(ManualClock()))
    ] == [EVENTS]
    leader.replica.apply(TrimTopic(EVENTS, 1))
    assert plan_partitions(topics, LeaderClock(ManualClock())) == []


def test_trim_is_independent_of_local_clock() -> None:
    leader = Leader()
    leader.fill(6)
    leader.round()
    (command, _) = leader.proposed[0]
    leader.settle()
    other = Replica(journal=leader.replica.journal)
    entry = JournalEntry(encode_entry([command], 0), len(other.journal) + 1, 1)
    # A second leader that proposes the same trim changes nothing.
    before = other.state()
    other.machine.apply_payload(entry.raft_index, entry.term, entry.payload)
    assert before == leader.replica.state()
    topic = other.machine.partition_by_id(EVENTS)
    assert topic is not None
    assert topic.log.start_offset == leader.start_offset == 5


def test_added_partition_is_trimmed_and_logged_by_number(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "distlog")
    leader = Leader()
    leader.replica.apply(AddPartitions(EVENTS, 3))
    last = leader.replica.partition("events:2")
    leader.fill(4, last.partition_id)
    assert leader.round() == [TrimTopic(last.partition_id, 3)]
    leader.settle()
    assert "trimmed topic=events partition=2 start_offset=3" in caplog.messages

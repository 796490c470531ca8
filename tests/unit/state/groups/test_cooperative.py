"""Groups of distlog's own clients, whose members join, leave, work slowly and die at any time."""

import dataclasses
from random import Random
from typing import Any

import pytest

from distlog.errors import (
    DistlogError,
    GroupMemberUnknown,
    InvalidRequest,
    PartitionNotAssigned,
    TopicNotFound,
)
from distlog.records.partitions import TopicPartition
from distlog.state.groups.consumer_protocol import decode_assignment
from distlog.state.groups.cooperative import (
    END_WAIT_S,
    CooperativeGroup,
    HeartbeatRequest,
    HeartbeatResponse,
)
from distlog.state.groups.stored import StoredGroup

SESSION_S = 9.0
RELEASE_S = 20.0
TOPICS = {"jobs": 8, "mail": 3}


class Worker:
    """A member that sends heartbeats, and releases a partition once it has finished its record."""

    def __init__(self, name: str, topics: tuple[str, ...] = ("jobs",)) -> None:
        self.name = name
        self.topics = topics
        self.generation = self.number = 0
        # The partitions that it reads, and those that it is still processing.
        self.reads: frozenset[TopicPartition] = frozenset()
        self.finishing: frozenset[TopicPartition] = frozenset()
        self.is_waiting = self.is_at_end = self.is_finished = False
        self.error: DistlogError | None = None

    @property
    def held(self) -> frozenset[TopicPartition]:
        return self.reads | self.finishing

    def member_heartbeat(self, leader: Leader) -> None:
        self.number += 1
        number = self.number
        self.is_waiting = True

        def reply(answer: HeartbeatResponse | DistlogError) -> None:
            if number != self.number:
                return
            self.is_waiting = False
            if isinstance(answer, DistlogError):
                self.error = answer
                self.generation = 0
                self.reads = frozenset()
                self.finishing = frozenset()
                return
            leader.is_sound_answer(self, answer)
            self.generation = answer.generation
            self.is_finished = answer.is_finished
            self.finishing = (self.finishing | self.reads) - answer.partitions
            self.reads = answer.partitions

        request = HeartbeatRequest(
            self.name,
            number,
            self.generation,
            "test",
            "/::1",
            SESSION_S,
            RELEASE_S,
            self.topics,
            self.held,
            self.is_at_end,
        )
        leader.call(leader.group.member_heartbeat, request, leader.now, reply)


class Leader:
    """Runs the group, stores its changes, and checks them."""

    def __init__(self) -> None:
        self.now = 0.0
        self.topics = dict(TOPICS)
        self.stored = StoredGroup("workers")
        self.storing: StoredGroup | None = None
        self.group = self._new()
        # Since when each partition has had no owner.
        self.unowned_since: dict[TopicPartition, float] = {}

    def _new(self) -> CooperativeGroup:
        return CooperativeGroup("workers", lambda topic: self.topics.get(topic, 0))

    def call(self, function: Any, *arguments: Any) -> Any:
        found = function(*arguments)
        if self.storing is None:
            self.storing = self.group.take_to_store()
        return found

    def store(self) -> None:
        """Commit the pending change."""
        group = self.storing
        self.storing = None
        if group is not None:
            assert group.generation > self.stored.generation
            self.stored = group
            owners = [
                each for member in group.members for each in decode_assignment(member.assignment)
            ]
            assert len(owners) == len(set(owners)), "a partition has two owners"
            self.call(self.group.stored, group, self.now)

    def replace(self) -> None:
        """Change the leader.  A change in flight may or may not have been stored."""
        self.group.abandon(GroupMemberUnknown("workers", "nobody"))
        self.storing = None
        self.group = self._new()
        self.group.restore(self.stored, self.now)

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self.call(self.group.tick, self.now)

    def settle(self) -> None:
        while self.storing is not None:
            self.store()

    def owners(self) -> dict[TopicPartition, str]:
        return {
            partition: member.member_id
            for member in self.stored.members
            for partition in decode_assignment(member.assignment)
        }

    def is_sound_answer(self, worker: Worker, answer: HeartbeatResponse) -> None:
        """Check that a member is assigned only partitions that are stored as its own."""
        assert answer.generation == self.stored.generation
        owners = self.owners()
        assert all(owners[partition] == worker.name for partition in answer.partitions)


def run(leader: Leader, *workers: Worker) -> None:
    """Let the group settle: members finish their records and send heartbeats."""
    for _ in range(20):
        for worker in workers:
            worker.finishing = frozenset()
            if not worker.is_waiting or worker.finishing:
                worker.member_heartbeat(leader)
        leader.settle()
        # Members that have released a partition report it at once.
        for worker in workers:
            if worker.is_waiting and worker.finishing:
                worker.member_heartbeat(leader)


def test_joiner_gets_half_and_dead_one_is_replaced() -> None:
    leader = Leader()
    a = Worker("a")
    b = Worker("b")
    run(leader, a)
    assert len(a.reads) == 8
    run(leader, a, b)
    assert (len(a.reads), len(b.reads)) == (4, 4)
    assert not a.reads & b.reads
    # a dies, and b keeps sending heartbeats.
    for _ in range(4):
        leader.advance(SESSION_S / 3)
        run(leader, b)
    assert len(b.reads) == 8


def test_partition_moves_after_owner_finishes() -> None:
    leader = Leader()
    a = Worker("a")
    b = Worker("b")
    run(leader, a)
    b.member_heartbeat(leader)
    leader.settle()
    leaving = a.finishing
    assert len(leaving) == 4
    a.member_heartbeat(leader)
    leader.settle()
    assert not b.reads
    assert leader.owners().keys() >= leaving
    a.finishing = frozenset()
    a.member_heartbeat(leader)
    leader.settle()
    b.member_heartbeat(leader)
    assert b.reads == leaving


def test_unreleased_partition_moves_after_timeout() -> None:
    leader = Leader()
    a = Worker("a")
    b = Worker("b")
    run(leader, a)
    b.member_heartbeat(leader)
    leader.settle()
    leaving = a.finishing
    for _ in range(round(RELEASE_S / SESSION_S * 3) + 1):
        a.member_heartbeat(leader)
        b.member_heartbeat(leader)
        leader.advance(SESSION_S / 3)
        leader.settle()
    assert b.reads == leaving


def test_timeout_during_store_does_not_spin() -> None:
    leader = Leader()
    a = Worker("a")
    b = Worker("b")
    run(leader, a)
    b.member_heartbeat(leader)
    leader.settle()
    a.member_heartbeat(leader)
    leader.now += RELEASE_S - 1
    a.member_heartbeat(leader)
    # Another generation is in flight when the release timeout expires.
    Worker("c").member_heartbeat(leader)
    assert leader.storing is not None
    leader.advance(2.0)
    assert leader.group.deadline_s > leader.now


def test_cluster_leader_change_changes_nothing() -> None:
    leader = Leader()
    a = Worker("a")
    b = Worker("b")
    run(leader, a, b)
    before = (a.reads, b.reads)
    stored = leader.stored
    leader.replace()
    a.error = b.error = None
    a.generation = b.generation = stored.generation
    a.reads, b.reads = before
    run(leader, a, b)
    assert ((a.reads, b.reads), leader.stored) == (before, stored)


def test_unknown_members_and_bad_requests_fail() -> None:
    leader = Leader()
    a = Worker("a")
    a.generation = 3
    a.member_heartbeat(leader)
    assert isinstance(a.error, GroupMemberUnknown)
    a.topics = ("none",)
    a.member_heartbeat(leader)
    assert isinstance(a.error, TopicNotFound)
    good = HeartbeatRequest("b", 1, 0, "test", "/::1", SESSION_S, RELEASE_S, ("jobs",), frozenset())
    for change, words in (
        ({"session_s": 0.5}, "session_timeout: must be 1 to 1800 seconds"),
        ({"release_s": 1e9}, "release_timeout"),
        ({"topics": ()}, "name at least one"),
    ):
        answers: list[Any] = []
        leader.group.member_heartbeat(dataclasses.replace(good, **change), 0.0, answers.append)
        assert isinstance(answers[0], InvalidRequest)
        assert words in str(answers[0])


def test_new_partitions_are_read_deleted_topic_fails() -> None:
    leader = Leader()
    a = Worker("a", ("jobs", "mail"))
    run(leader, a)
    a.member_heartbeat(leader)
    leader.topics["mail"] = 5
    leader.call(leader.group.topics_changed, leader.now)
    leader.settle()
    assert len(a.reads) == 13
    a.member_heartbeat(leader)
    del leader.topics["mail"]
    leader.call(leader.group.topics_changed, leader.now)
    assert isinstance(a.error, TopicNotFound)


def test_offsets_skip_recreated_topic() -> None:
    leader = Leader()
    a = Worker("a")
    b = Worker("b", ("mail",))
    ids = {"jobs": 1, "mail": 2}
    leader.group.topic_id = ids.__getitem__
    run(leader, a, b)
    a.member_heartbeat(leader)
    b.member_heartbeat(leader)
    at = "a", leader.stored.generation, TopicPartition("jobs", 0), leader.now
    assert leader.group.check_commit(*at) is None
    ids["jobs"] = 3
    assert isinstance(leader.group.check_commit(*at), PartitionNotAssigned)
    leader.call(leader.group.topics_changed, leader.now)
    # The member rejoins and asks where to start.
    assert isinstance(a.error, GroupMemberUnknown)
    assert b.error is None
    run(leader, a, b)
    assert len(a.reads) == 8
    at = "a", leader.stored.generation, TopicPartition("jobs", 0), leader.now
    assert leader.group.check_commit(*at) is None


@pytest.mark.seeds(40)
def test_each_partition_has_exactly_one_reader(seed: int) -> None:
    random = Random(seed)
    leader = Leader()
    workers = [Worker(f"m{number}") for number in range(4)]
    alive = set(workers[:1])
    waits_since: dict[TopicPartition, float] = {}
    for _ in range(400):
        worker = random.choice(workers)
        match random.random():
            case x if x < 0.55 and worker in alive:
                if random.random() < 0.7:
                    worker.finishing = frozenset()
                worker.member_heartbeat(leader)
            case x if x < 0.75:
                leader.store()
            case x if x < 0.9:
                leader.advance(random.random() * SESSION_S / 6)
                for each in alive:
                    # A live member sends its heartbeat in time.
                    if random.random() < 0.9:
                        each.member_heartbeat(leader)
            case x if x < 0.94:
                alive.add(worker)
            case x if x < 0.97 and len(alive) > 1 and worker in alive:
                alive.remove(worker)
                if random.random() < 0.5:
                    leader.call(leader.group.leave, worker.name, leader.now)
            case x if x > 0.985:
                leader.replace()
        readers = [partition for each in workers for partition in each.reads if each in alive]
        owners = leader.owners()
        for each in alive:
            # A member that reads a partition owns it, unless the member was silent or too slow.
            current = each.generation == leader.stored.generation
            assert not current or all(
                owners.get(partition) == each.name for partition in each.reads
            )
        for partition in (TopicPartition("jobs", number) for number in range(8)):
            if partition in readers:
                waits_since.pop(partition, None)
            since = waits_since.setdefault(partition, leader.now)
            # The owner may die, and the next owner may have to release the partition at once.
            assert leader.now - since <= 3 * (SESSION_S + RELEASE_S)


def at_end(leader: Leader, worker: Worker) -> None:
    worker.is_at_end = True
    worker.member_heartbeat(leader)
    leader.settle()


def test_spare_member_finishes_once_owner_attends() -> None:
    leader = Leader()
    owner = Worker("a")
    spare = Worker("b")
    leader.topics["jobs"] = 1
    run(leader, owner)
    run(leader, owner, spare)
    at_end(leader, spare)
    assert not spare.is_finished
    assert not owner.is_waiting
    owner.member_heartbeat(leader)
    assert spare.is_finished


@pytest.mark.parametrize("partition_count", [1, 8])
def test_member_at_end_waits_for_dead_members(partition_count: int) -> None:
    leader = Leader()
    dead = Worker("a")
    also_dead = Worker("b")
    heir = Worker("c")
    leader.topics["jobs"] = partition_count
    run(leader, dead)
    leader.advance(1)
    run(leader, also_dead)
    run(leader, heir)
    at_end(leader, heir)
    while len(heir.reads) < partition_count:
        assert not heir.is_finished
        assert leader.now <= 1 + SESSION_S
        leader.advance(0.5)
        run(leader, heir)


def test_busy_owner_keeps_partitions_of_finished_member() -> None:
    leader = Leader()
    owner = Worker("a")
    late = Worker("b")
    run(leader, owner)
    late.member_heartbeat(leader)
    leader.settle()
    at_end(leader, late)
    owner.member_heartbeat(leader)
    assert len(owner.finishing) == 4
    assert not late.is_finished
    leader.advance(END_WAIT_S)
    late.member_heartbeat(leader)
    assert late.is_finished
    assert len(owner.reads) == 8


def test_finished_member_inherits_nothing() -> None:
    leader = Leader()
    done = Worker("a")
    leaving = Worker("b")
    later = Worker("c")
    run(leader, done, leaving)
    at_end(leader, done)
    run(leader, done, leaving)
    assert done.is_finished
    leader.call(leader.group.leave, "b", leader.now)
    run(leader, done)
    assert len(done.reads) == 4
    run(leader, done, later)
    assert len(done.reads | later.reads) == 8

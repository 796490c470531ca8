"""Kafka's consumer protocol in a simulated cluster: no partition ever has two owners."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import GroupMemberUnknown
from distlog.records.partitions import TopicPartition
from distlog.state.groups.consumer import (
    ConsumerGroup,
    ConsumerHeartbeat,
    ConsumerResponse,
    Resolved,
    Subscription,
)
from distlog.state.groups.epochs import ASSIGNORS, AWAY, JOINING, LEAVING
from distlog.state.groups.stored import StoredGroup
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.faults import Faults
from tests.simulation.groups.group_members import GROUP, SESSION_S, TOPIC, Member, Progress
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, wait_for_leader
from tests.support.virtual_loop import VirtualLoop

PARTITION_COUNT = 6
RECORD_COUNT = 100
# A commit before a release may need many attempts.
RELEASE_S = 600.0
LOSS_CHANCE = 0.1


class Consumer(Member):
    """Sends only what has changed, and everything after an error, as Kafka's clients do.

    It loses some responses.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        name: str,
        progress: Progress,
        all_members: list[Consumer],
        instance_id: str = "",
    ) -> None:
        super().__init__(cluster, name, progress)
        self.instance_id = instance_id
        self._all = all_members
        assignor = self._random.choice(ASSIGNORS)
        self._resolved = Resolved(Subscription((TOPIC,), assignor=assignor), (TOPIC,))
        # The partitions that the cluster has confirmed; None: the next heartbeat has all fields.
        self._reported: frozenset[tuple[int, int]] | None = None
        self._topic_id = 0
        all_members.append(self)

    @property
    def reads(self) -> frozenset[TopicPartition]:
        """The partitions that no other member may have.

        One that stood still for a session cannot know that it has lost them.
        """
        is_out = self._was_away or self.task.done()
        return frozenset() if is_out else self._assigned.union(self._positions)

    def _heartbeat(self, epoch: int) -> ConsumerHeartbeat:
        return ConsumerHeartbeat(
            self.name, epoch, self._resolved, SESSION_S, RELEASE_S, instance_id=self.instance_id
        )

    async def _send_heartbeat(self) -> None:
        await asyncio.sleep(0.1 * self._random.random())
        held = frozenset(
            (self._topic_id, p.partition) for p in self._assigned.union(self._positions)
        )
        reported = self._reported
        self._reported = None
        request = replace(
            self._heartbeat(self.generation),
            held=None if held == reported else held,
            is_full=reported is None,
        )
        answer = await self._ask(lambda log: confirmed_heartbeat(log, request))
        if answer is None or self._random.random() < LOSS_CHANCE:
            return
        if isinstance(answer, GroupMemberUnknown):
            if self.generation and not self._was_away:
                self._cluster.watch.fail(f"{self.name} attends, and is forgotten: {answer}")
            self.generation = JOINING
            self._assigned = frozenset()
            self._positions.clear()
        else:
            self._reported = held
            self._follow(answer)
        self._was_away = False

    def _follow(self, answer: ConsumerResponse) -> None:
        self.generation = answer.epoch
        if answer.partitions is None:
            return
        self._assigned = frozenset(TopicPartition(TOPIC, each) for _, each in answer.partitions)
        self._topic_id = min(answer.partitions, default=(self._topic_id,))[0]
        for other in self._all:
            if other is not self and other.reads & self._assigned:
                self._cluster.watch.fail(f"two owners: {other.name} and {self.name}")

    async def _leave(self) -> None:
        request = self._heartbeat(AWAY if self.instance_id else LEAVING)
        await self._ask(lambda log: log.groups.consumer_heartbeat(GROUP, request))


async def confirmed_heartbeat(log: ReplicatedLog, request: ConsumerHeartbeat) -> ConsumerResponse:
    """Send a heartbeat, and confirm the leadership before a refusal, as the Kafka port does.

    A deposed leader does not know the members that have joined its successor.
    """
    response = await log.groups.consumer_heartbeat(GROUP, request)
    if response.problem:
        raise await log.writes.confirmed_refusal(GroupMemberUnknown(GROUP, request.member_id))
    return response


async def work(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic(TOPIC, SegmentLimits(4096, 16), partition_count=PARTITION_COUNT)
    for number in range(PARTITION_COUNT):
        await log.writes.propose_append(
            TopicPartition(TOPIC, number), block(*[b"job"] * RECORD_COUNT)
        )
    progress = Progress(cluster)
    faults = Faults(cluster)
    members = list[Consumer]()

    def join(instance_id: str = "") -> Consumer:
        return Consumer(cluster, f"m{len(members)}", progress, members, instance_id)

    static = join("static")
    other = join()
    for ending in (Consumer.die, Consumer.stop, Consumer.die):
        join()
        await faults.run(cluster.loop.time() + 2.0)
        ending(other)
        static.stop()
        static = join("static")
        other = join()
    await faults.heal()
    wanted = [RECORD_COUNT] * PARTITION_COUNT
    await cluster.wait_until(
        lambda: list(progress.committed.values()) == wanted, "all records are committed", 300.0
    )
    for member in members:
        member.stop()
    _, pending = await asyncio.wait([each.task for each in members], timeout=60.0)
    assert not pending, "a member cannot leave after everything was healed"
    for machine in cluster.machines.values():
        await machine.stop()


def failures_of(seed: int) -> list[str]:
    async def run() -> list[str]:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loop.set_exception_handler(lambda _loop, _context: None)
        cluster = SimulatedCluster(loop, seed)
        await cluster.start()
        await work(cluster)
        return cluster.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())


@pytest.mark.seeds(4)
@pytest.mark.timeout(600)
def test_no_partition_has_two_owners(seed: int, caplog: pytest.LogCaptureFixture) -> None:
    assert not failures_of(seed)
    assert "consumer group was reset" not in caplog.text


def moves_before_the_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ConsumerGroup, "_next_owned", _wanted_at_once)


def _wanted_at_once(group: ConsumerGroup, *_: object) -> dict[str, set[TopicPartition]]:
    return {each: set(group.targets().get(each, ())) for each in group.members}


def forgets_members_with_their_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    restore = ConsumerGroup.restore

    def forgetful(group: ConsumerGroup, stored: StoredGroup, now_s: float) -> None:
        restore(group, replace(stored, members=()), now_s)

    monkeypatch.setattr(ConsumerGroup, "restore", forgetful)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("plant", "violated"),
    [
        (moves_before_the_release, "two owners"),
        (forgets_members_with_their_leader, "is forgotten"),
    ],
)
def test_faulty_group_is_detected(
    plant: Callable[[pytest.MonkeyPatch], None], violated: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    assert any(violated in each for seed in range(30) for each in failures_of(seed))

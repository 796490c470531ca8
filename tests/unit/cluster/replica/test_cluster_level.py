"""When a leader raises the cluster level, and when it refuses the command instead."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from distlog.base.reserve import Reserve
from distlog.base.runtime import SystemClock
from distlog.cluster.raft.space import Space
from distlog.cluster.replica.cluster_level import ClusterLevel, Obstacle
from distlog.cluster.replica.proposals import Proposals
from distlog.errors import DistlogError, StorageFull, UpgradeNeeded
from distlog.records.block import Block
from distlog.security.passwords import Mechanism, credential_of
from distlog.security.policy import Permission, RoleMembership
from distlog.security.users import StoredUser
from distlog.state.commands import (
    Append,
    AppendCleaned,
    ChangePolicy,
    Command,
    OpenProducer,
    ProducerStamp,
    RaiseLevel,
    SetUser,
    TrimTopic,
    decode_entry,
    need_of,
)
from distlog.state.results import LevelRaised
from tests.support.entries import append
from tests.support.kafka_batches import kafka_batch
from tests.support.simulated_disk import SimulatedDisk
from tests.support.states import Replica


class Leader:
    """Proposals of a leader with one other member, which knows the levels up to `other_knows`."""

    def __init__(self) -> None:
        self.machine = Replica().machine
        self.other_knows = 2
        self.disk = SimulatedDisk()
        self.reserve = Reserve(self.disk, "reserve", 4 << 20)
        self.level = ClusterLevel(self.machine, self._lacking, lambda: False)
        space = Space(self.reserve, range(1))
        self.proposals = Proposals(
            self.machine, SystemClock(), space, 1 << 30, lambda: None, self.level
        )

    def _lacking(self, level: int) -> dict[str, Obstacle]:
        return {"n2": Obstacle.TOO_OLD} if self.other_knows < level else {}

    def submit(self, *commands: Command) -> list[asyncio.Future[Any]]:
        return [self.proposals.submit(command) for command in commands]

    def taken(self) -> list[list[type[Command]]]:
        """Take a step, leaving its entries in flight; return each entry's kinds of commands."""
        entries = [decode_entry(payload) for payload, _ in self.proposals.take_entries()]
        return [[type(command) for command in entry.commands] for entry in entries]


def new() -> Append:
    """Return a command that level 1 does not have."""
    return Append(1, Block.from_kafka(kafka_batch([b"new"])))


def story(body: Callable[[Leader], None]) -> None:
    async def main() -> None:
        body(Leader())

    asyncio.run(main())


def error_of(future: asyncio.Future[Any]) -> BaseException | None:
    return future.exception() if future.done() else None


@pytest.mark.parametrize(
    "command",
    [
        new(),
        append(b"x", stamp=ProducerStamp(1, 0, 0, is_kafka=True)),
        OpenProducer(0, is_kafka=True),
        ChangePolicy((Permission("root", "*", "*"), Permission("Jane Doe", "*", "consume")), ()),
        ChangePolicy((RoleMembership("jane", "all writers"),), ()),
    ],
    ids=[
        *("a Kafka batch", "a Kafka producer's records", "a Kafka producer"),
        *("a subject with a blank", "a role with a blank"),
    ],
)
def test_commands_after_first_release_need_level_2(command: Command) -> None:
    need = need_of(command)
    assert need.level == 2
    assert need.feature


def test_rule_for_a_transactional_id_needs_level_4() -> None:
    assert need_of(ChangePolicy((Permission("jane", "transaction:app", "produce"),), ())).level == 4


@pytest.mark.parametrize(("size", "level"), [(0, 5), (7, 5), (8, 3)])
def test_short_salt_needs_level_5(size: int, level: int) -> None:
    credential = credential_of(Mechanism.SCRAM_SHA_256, 4096, bytes(size), bytes(32))
    assert need_of(SetUser(StoredUser("jane", (credential,)))).level == level


@pytest.mark.parametrize(("size", "level"), [(9 << 20, 1), (32 << 20, 5)])
def test_output_of_a_pass_may_exceed_the_usual_entry(size: int, level: int) -> None:
    command = AppendCleaned(1, 2, 0, 0, 1, Block.from_records([bytes(size)]))
    assert need_of(command).level == level

    def body(leader: Leader) -> None:
        assert leader.proposals._size_of(command) > size

    story(body)


def test_consumer_group_rule_needs_level_3() -> None:
    change = ChangePolicy((Permission("Jane Doe", "group:workers", "consume"),), ())
    assert need_of(change).level == 3


@pytest.mark.parametrize(
    "command",
    [
        append(b"x"),
        append(b"x", stamp=ProducerStamp(1, 0, 0)),
        OpenProducer(0),
        TrimTopic(1, 0),
        # Removing a rule that cannot exist is harmless on every version.
        ChangePolicy((Permission("jane", "*", "*"),), (Permission("Jane Doe", "*", "*"),)),
    ],
    ids=lambda command: type(command).__name__,
)
def test_first_release_commands_need_level_1(command: Command) -> None:
    assert need_of(command).level == 1


def test_an_expected_offset_needs_level_3() -> None:
    assert need_of(append(b"x", expected=0)).level == 3


def test_level_is_raised_once_in_earlier_entry() -> None:
    def body(leader: Leader) -> None:
        leader.submit(append(b"x"), new(), append(b"y"), new())
        assert leader.taken() == [[RaiseLevel], [Append] * 4]
        # The new level is not applied yet, and must not be proposed again.
        assert (leader.machine.level, leader.level.reached) == (1, 2)
        leader.submit(new(), append(bytes(300 << 10)))
        assert leader.taken() == [[Append, Append]]

    story(body)


def test_outdated_member_is_named_at_once() -> None:
    def body(leader: Leader) -> None:
        leader.other_knows = 1
        with pytest.raises(UpgradeNeeded) as refused:
            leader.submit(new())
        assert "upgrade or start n2 (older version), and try again" in str(refused.value)
        leader.submit(append(b"x"))
        assert leader.taken() == [[Append]]

    story(body)


def test_member_joining_meanwhile_blocks_raise() -> None:
    def body(leader: Leader) -> None:
        plain, refused, also_plain = leader.submit(append(b"x"), new(), append(b"y"))
        leader.other_knows = 1
        assert leader.taken() == [[Append, Append]]
        assert isinstance(error_of(refused), UpgradeNeeded)
        assert not plain.done()
        assert not also_plain.done()
        assert leader.level.reached == 1
        leader.other_knows = 2
        leader.submit(new(), append(bytes(300 << 10)))
        assert leader.taken() == [[RaiseLevel], [Append, Append]]

    story(body)


def test_full_disk_refuses_command_and_keeps_level() -> None:
    def body(leader: Leader) -> None:
        refused, _ = leader.submit(new(), TrimTopic(1, 0))
        leader.disk.capacity = leader.disk.used
        assert leader.reserve.give_up(4 << 10)
        assert leader.taken() == [[TrimTopic]]
        assert isinstance(error_of(refused), StorageFull)
        assert leader.level.reached == 1

    story(body)


def test_deposed_leader_forgets_pending_raise() -> None:
    def body(leader: Leader) -> None:
        (lost,) = leader.submit(new())
        assert leader.taken() == [[RaiseLevel], [Append]]
        leader.proposals.abandon("it was cut off", lambda: DistlogError())
        assert lost.exception() is not None
        assert leader.level.reached == 1

    story(body)


def test_the_level_never_falls() -> None:
    replica = Replica()
    raised: list[int] = []
    replica.machine.level_raised.append(lambda: raised.append(replica.machine.level))
    assert replica.apply(RaiseLevel(2), RaiseLevel(1)) == [LevelRaised(2), LevelRaised(2)]
    assert replica.apply(RaiseLevel(2)) == [LevelRaised(2)]
    assert raised == [2]

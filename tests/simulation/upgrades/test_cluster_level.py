"""The cluster level, and clusters with nodes of two versions.

Old nodes run the release's own code.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import pytest

from distlog.cluster.replica.cluster_level import TIME_LEFT
from distlog.cluster.replica.replica import Replica
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import LeadershipNotTransferred, NoLeader, OutcomeUnknown, UpgradeNeeded, causes
from distlog.records.block import Block
from distlog.security.authorizer import Authorizer
from distlog.security.policy import Permission, Policy
from distlog.state.checkpoint import read_checkpoint
from distlog.state.commands import (
    Append,
    Command,
    CreateTopic,
    RaiseLevel,
    SetTopicSettings,
    decode_entry,
)
from distlog.state.configs import APPEND_TIME, TIMESTAMP_TYPE
from distlog.state.configuration import Addresses
from distlog.state.settings import SettingsChange
from distlog.storage.segment_files import SegmentLimits
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.scenarios import configured_topic
from tests.compat.kafka_parity.wire import encoded
from tests.simulation.consoles import Console, basic
from tests.simulation.load import Load
from tests.simulation.member_changes import upgrade
from tests.support.compacted import compacted
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_recorder import Port
from tests.support.partitions import DEFAULT, partition_named
from tests.support.released import RELEASES
from tests.support.rotation import in_rotation
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import (
    THREE,
    block,
    followers,
    log_of,
    records_of,
    settled,
    simulated,
    wait_for_leader,
)

CHECKPOINT = "data/groups/0/checkpoint"


def new_block(value: bytes = b"new") -> Block:
    """Return a block that a cluster at level 1 refuses."""
    return Block.from_kafka(kafka_batch([value]))


def level_of(machine: Machine) -> int:
    return int(machine.replica.state_machine.level)


async def everybody_is_there(cluster: SimulatedCluster) -> None:
    """Wait until the leader, which runs this version, knows that every member supports level 2."""

    def known() -> bool:
        leader = cluster.leader()
        return leader is not None and not leader.replica.membership.lacking(2)

    assert await cluster.wait_until(known, "every member has said that it knows level 2")


async def everybody_is_connected(cluster: SimulatedCluster) -> None:
    def connected() -> bool:
        leader = cluster.leader()
        return leader is not None and len(leader.replica.raft.replicas.reachable) == 2

    assert await cluster.wait_until(connected, "every member is connected")


async def led_by_new(cluster: SimulatedCluster) -> Machine:
    """Wait until a node of this version leads; return its machine."""
    while True:
        await wait_for_leader(cluster)
        leader = cluster.leader()
        assert leader is not None
        if not leader.release:
            return leader
        target = next(each.name for each in cluster.machines.values() if not each.release)
        # A restarted node may need a moment before it can lead.
        with suppress(LeadershipNotTransferred):
            await log_of(leader).admin.transfer_leadership(target)


def commands_of(replica: Replica) -> Iterator[Command]:
    """Yield the commands of a journal in order."""
    journal = replica.journal
    for raft_index in range(journal.first_index, journal.last_index + 1):
        payload = journal.entry(raft_index).payload
        if payload[:3] == b"\x64\x01\x01":
            yield from decode_entry(payload).commands


@run_by(simulated, released=THREE)
async def test_level_rises_after_last_node_is_upgraded(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    load = Load(cluster, pause_s=0.01)
    working = asyncio.ensure_future(load.run())
    await asyncio.sleep(1.0)
    for name, old in (
        ("n1", "n2 (older version), n3 (older version)"),
        ("n2", "n3 (older version)"),
    ):
        await upgrade(cluster, name)
        leader = await led_by_new(cluster)
        with pytest.raises(UpgradeNeeded, match="n3") as refused:
            await log_of(leader).writes.propose_append(DEFAULT, new_block())
        assert refused.value.nodes == old
    await upgrade(cluster, "n3")
    assert [level_of(machine) for machine in cluster.machines.values()] == [1, 1, 1]
    await everybody_is_there(cluster)
    await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, new_block())
    await load.stop(working)
    log = await wait_for_leader(cluster)
    await settled(cluster, log.reads.extent(DEFAULT).high_watermark)
    assert [level_of(machine) for machine in cluster.machines.values()] == [2, 2, 2]
    assert len(load.acknowledged) > 50
    kept = [record for record in await records_of(log) if record.startswith(b"r")]
    assert [record for record in kept if record not in load.unknown] == load.acknowledged


def test_subject_with_space_needs_full_upgrade() -> None:
    rules = Permission("root", "*", "*"), Permission("Jane Doe", "*", "consume")

    async def story(cluster: SimulatedCluster) -> None:
        leader = await led_by_new(cluster)
        with pytest.raises(UpgradeNeeded, match="n3"):
            await log_of(leader).policy.change(rules, ())
        await upgrade(cluster, "n3")
        await wait_for_leader(cluster)
        await everybody_is_there(cluster)
        await (await wait_for_leader(cluster)).policy.change(rules, ())
        assert await cluster.wait_until(
            lambda: all(
                log_of(machine).policy.current == Policy(rules)
                for machine in cluster.machines.values()
            ),
            "one policy everywhere",
        )

    simulated(story, released=("n3",))


@run_by(simulated, released=("n3",))
async def test_partitions_need_full_upgrade(cluster: SimulatedCluster) -> None:
    leader = await led_by_new(cluster)
    log = log_of(leader)
    await everybody_is_connected(cluster)
    with pytest.raises(UpgradeNeeded, match=r"n3 \(older version\)"):
        await log.admin.create_topic("orders", SegmentLimits(), partition_count=3)
    await log.admin.create_topic("orders", SegmentLimits())
    with pytest.raises(UpgradeNeeded, match="partitions"):
        await log.admin.add_partitions("orders", 3)
    await upgrade(cluster, "n3")
    await everybody_is_there(cluster)
    log = await wait_for_leader(cluster)
    await log.admin.add_partitions("orders", 3)
    for name in ("orders", "orders:1", "orders:2"):
        await log.writes.propose_append(partition_named(name), block(name.encode()))
    for machine in cluster.machines.values():
        await log_of(machine).reads.confirm()
        for name in ("orders", "orders:1", "orders:2"):
            assert await records_of(log_of(machine), name) == [name.encode()]


@run_by(simulated, released=THREE, version="0.2.0")
async def test_level_3_nodes_upgrade_under_load(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    load = Load(cluster, pause_s=0.01)
    working = asyncio.ensure_future(load.run())
    await upgrade(cluster, "n1")
    leader = await led_by_new(cluster)
    await everybody_is_there(cluster)
    await log_of(leader).admin.create_topic("orders", SegmentLimits(), partition_count=3)
    await log_of(leader).writes.propose_append(partition_named("orders:2"), new_block())
    await log_of(leader).policy.change(
        (Permission("*", "*", "*"), Permission("*", "group:g", "consume")), ()
    )
    await log_of(leader).admin.transfer_leadership("n2")
    await asyncio.sleep(1.0)
    assert cluster.leader().release is not None
    assert [level_of(machine) for machine in cluster.machines.values()] == [3, 3, 3]
    for name in ("n2", "n3"):
        await upgrade(cluster, name)
        await asyncio.sleep(0.5)
    await load.stop(working)
    await settled(cluster, (await wait_for_leader(cluster)).reads.extent(DEFAULT).high_watermark)
    assert len(load.acknowledged) > 50
    for log in map(log_of, cluster.machines.values()):
        kept = [record for record in await records_of(log) if record not in load.unknown]
        assert kept == load.acknowledged
        assert log.reads.extent(partition_named("orders:2")).high_watermark == 1


@pytest.mark.parametrize("version", in_rotation(RELEASES))
@run_by(simulated)
async def test_cluster_without_new_features_downgrades(
    cluster: SimulatedCluster, *, version
) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"first"))
    for machine in cluster.machines.values():
        await machine.stop()
        machine.release = RELEASES[version]
        await machine.start()
        await wait_for_leader(cluster)
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"second"))
    assert await records_of(log) == [b"first", b"second"]


@run_by(simulated)
async def test_level_rises_before_command_that_needs_it(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    leader = cluster.leader()
    assert leader is not None
    waiting = [log.writes.propose_append(DEFAULT, block(b"%d" % number)) for number in range(100)]
    waiting += [log.writes.propose_append(DEFAULT, new_block()) for _ in range(3)]
    waiting += [log.writes.propose_append(DEFAULT, block(b"%d" % number)) for number in range(100)]
    await asyncio.gather(*waiting)
    found = list(commands_of(leader.replica))
    raised = [place for place, each in enumerate(found) if isinstance(each, RaiseLevel)]
    new = [
        place
        for place, each in enumerate(found)
        if isinstance(each, Append) and each.block.attributes
    ]
    assert (len(raised), len(new)) == (1, 3)
    assert raised[0] < new[0]
    await settled(cluster, 203)
    assert [level_of(machine) for machine in cluster.machines.values()] == [2, 2, 2]


@run_by(simulated)
async def test_level_survives_checkpoint_and_restart(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, new_block())
    for machine in cluster.machines.values():
        await machine.stop()
        image = read_checkpoint(machine.disk, CHECKPOINT)
        assert image is not None
        assert image.level == 2
    await cluster.restart_all()
    await wait_for_leader(cluster)
    assert [level_of(machine) for machine in cluster.machines.values()] == [2, 2, 2]


@run_by(simulated)
async def test_first_kafka_batch_is_taken_after_leader_died(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    await asyncio.sleep(1.0)
    dead = cluster.leader()
    dead.kill()
    await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, new_block())
    await dead.start()
    await settled(cluster, 1)
    assert [level_of(machine) for machine in cluster.machines.values()] == [2, 2, 2]


@run_by(simulated, released=("n3",))
async def test_absent_older_member_blocks_level_raise(cluster: SimulatedCluster) -> None:
    log = log_of(await led_by_new(cluster))
    await everybody_is_connected(cluster)
    await cluster.machines["n3"].stop()
    await asyncio.sleep(1.0)
    with pytest.raises(UpgradeNeeded, match=r"n3 \(not connected\)"):
        await log.writes.propose_append(DEFAULT, new_block())


@run_by(simulated)
async def test_member_of_unknown_version_blocks_level_raise(cluster: SimulatedCluster) -> None:
    log, away = await restart_without_one(cluster)
    with pytest.raises(UpgradeNeeded) as refused:
        await log.writes.propose_append(DEFAULT, new_block())
    assert refused.value.nodes == f"{away.name} (not connected)"
    assert refused.value.cause == causes.MEMBERS_NOT_CONNECTED
    await log.writes.propose_append(DEFAULT, block(b"what needs nothing new is taken"))
    await away.start()
    await everybody_is_there(cluster)
    await log.writes.propose_append(DEFAULT, new_block())


async def restart_without_one(cluster: SimulatedCluster) -> tuple[ReplicatedLog, Machine]:
    """Return a leader that has never heard of one member, and that member."""
    await wait_for_leader(cluster)
    await asyncio.sleep(1.0)
    away, *others = cluster.machines.values()
    for machine in (away, *others):
        machine.crash()
    for machine in others:
        await machine.start()
    return await wait_for_leader(cluster), away


@run_by(simulated)
async def test_feature_waits_for_a_member_that_connects(cluster: SimulatedCluster) -> None:
    log, away = await restart_without_one(cluster)
    with pytest.raises(UpgradeNeeded) as refused:
        await log.writes.propose_append(DEFAULT, new_block())
    append = asyncio.ensure_future(log.writes.confirmed_refusal(refused.value))
    created = asyncio.ensure_future(log.admin.create_topic("t", SegmentLimits(), partition_count=2))
    await asyncio.sleep(3.0)
    assert (created.done(), append.done(), level_of(cluster.leader())) == (False, False, 1)
    await away.start()
    await created
    assert isinstance(await append, NoLeader), "clients send it again"


@pytest.mark.parametrize(
    ("left_s", "error", "wait_s"),
    [(None, UpgradeNeeded, 8.0), (2.0, UpgradeNeeded, 1.5), (30.0, NoLeader, 8.0)],
)
@run_by(simulated)
async def test_wait_for_a_member_ends_within_the_request(
    cluster: SimulatedCluster, *, left_s: float | None, error: type[Exception], wait_s: float
) -> None:
    log, away = await restart_without_one(cluster)
    began_s = cluster.loop.time()
    TIME_LEFT.set(lambda: left_s)
    with pytest.raises(error, match=rf"{away.name} \(not connected\)"):
        await log.admin.create_topic("t", SegmentLimits(), partition_count=2)
    assert cluster.loop.time() - began_s == pytest.approx(wait_s, abs=0.2)


@run_by(simulated)
async def test_client_repeats_a_write_until_the_member_connects(cluster: SimulatedCluster) -> None:
    client = client_of(cluster, timeout_s=60.0)
    _, away = await restart_without_one(cluster)
    async with client:
        created = asyncio.ensure_future(client.create_topic("t", partition_count=2))
        written = asyncio.ensure_future(client.produce(None, key=b"k"))
        await asyncio.sleep(20.0)
        await away.start()
        await created
        assert await written == 0


@run_by(simulated)
async def test_stream_may_try_again_at_a_leader_that_has_just_started(
    cluster: SimulatedCluster,
) -> None:
    log, away = await restart_without_one(cluster)
    with pytest.raises(UpgradeNeeded) as refused:
        await log.writes.propose_append(DEFAULT, new_block())
    TIME_LEFT.set(lambda: 0.0)
    early = await log.writes.confirmed_refusal(refused.value)
    assert isinstance(early, NoLeader)
    assert away.name in early.problem
    await asyncio.sleep(8.0)
    assert await log.writes.confirmed_refusal(refused.value) is refused.value


@run_by(simulated)
async def test_http_write_waits_for_a_member_that_connects(cluster: SimulatedCluster) -> None:
    log, away = await restart_without_one(cluster)
    await log.policy.change([Permission("rescue", "*", "*")], ())
    console = Console(cluster, cluster.leader())
    path = "/v1/topics/default/records"
    await asyncio.sleep(0.1)
    headers = basic("rescue") | {"idempotency-key": "k"}
    status = asyncio.ensure_future(console.ask("POST", path, headers, "value"))
    await asyncio.sleep(5.0)
    await away.start()
    assert await status == 201


@run_by(simulated)
async def test_kafka_topic_keeps_its_settings_while_a_member_connects(
    cluster: SimulatedCluster,
) -> None:
    log, away = await restart_without_one(cluster)
    port = Port(cluster.leader(), Authorizer.open_to_all())
    await port.start()
    topic = configured_topic("t", {"cleanup.policy": "compact"})
    request = encoded(SCHEMAS["CreateTopics"], 4, {"topics": [topic], "timeout_ms": 30_000})
    answer = asyncio.ensure_future((await port.connect()).call(request))
    await asyncio.sleep(12.0)
    await away.start()
    await answer
    assert log.reads.settings("t").compaction is not None
    await port.listener.stop(0)


@run_by(simulated, released=THREE, version="0.3.0")
async def test_old_leader_gets_no_command_of_level_5(
    cluster: SimulatedCluster, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would store LogAppendTime at level 4, and only the new nodes would then change batches."""
    await wait_for_leader(cluster)
    new = followers(cluster)[0].name
    await upgrade(cluster, new)
    await asyncio.sleep(1.0)
    leader = cluster.leader()
    admin = log_of(cluster.machines[new]).admin
    assert leader is not None
    assert leader.release
    # Followers delegate only to a leader with a Kafka port.
    monkeypatch.setattr(type(admin._peers), "kafka_address_of", lambda *_: "leader:9092")
    settings = compacted(message_timestamp_type=APPEND_TIME)
    with pytest.raises(UpgradeNeeded, match=f"LogAppendTime .*{leader.name} .older"):
        await admin.by_leader(CreateTopic("t", SegmentLimits(), settings=settings))
    change = SettingsChange(configs=((TIMESTAMP_TYPE, APPEND_TIME),))
    with pytest.raises(UpgradeNeeded):
        await admin.by_leader(SetTopicSettings(1, change))
    await admin.by_leader(CreateTopic("t", SegmentLimits(), settings=compacted()))


@run_by(simulated, released=("n3",), version="0.2.0")
async def test_append_time_is_not_dropped_beside_an_old_member(cluster: SimulatedCluster) -> None:
    leader = await led_by_new(cluster)
    await everybody_is_connected(cluster)
    port = Port(leader, Authorizer.open_to_all())
    await port.start()
    topic = configured_topic("t", {TIMESTAMP_TYPE: APPEND_TIME})
    request = encoded(SCHEMAS["CreateTopics"], 4, {"topics": [topic], "timeout_ms": 30_000})
    await (await port.connect()).call(request)
    assert leader.replica.state_machine.topic_by_name("t") is None
    await port.listener.stop(0)


@run_by(simulated)
async def test_isolated_leader_does_not_raise_level(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    old = cluster.leader()
    assert old is not None
    for other in followers(cluster):
        cluster.network.block(old.name, other.name)
    lost = log.writes.propose_append(DEFAULT, new_block(b"lost"))
    assert await cluster.wait_until(lambda: cluster.leader() not in (None, old), "another one")
    cluster.network.heal()
    with pytest.raises(OutcomeUnknown):
        await lost
    assert await cluster.wait_until(lambda: not log.is_leader, "it follows")
    assert old.replica.level.reached == 1
    await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, new_block(b"again"))
    await settled(cluster, 1)
    assert [level_of(machine) for machine in cluster.machines.values()] == [2, 2, 2]


@run_by(simulated)
async def test_deposed_leader_does_not_demand_upgrade(cluster: SimulatedCluster) -> None:
    """It sees no other member, and its successor may have raised the level already."""
    log = await wait_for_leader(cluster)
    old = cluster.leader()
    assert old is not None
    for other in followers(cluster):
        cluster.network.block(old.name, other.name)
        cluster.network.block(other.name, old.name)
    assert await cluster.wait_until(
        lambda: not old.replica.raft.replicas.reachable or not log.is_leader, "it is alone"
    )
    asked = asyncio.ensure_future(
        old.ask(lambda log: log.writes.propose_append(DEFAULT, new_block()))
    )
    assert await cluster.wait_until(lambda: cluster.leader() not in (None, old), "another one")
    cluster.network.heal()
    with pytest.raises(Exception) as refused:  # noqa: PT011
        await asked
    assert not isinstance(refused.value, UpgradeNeeded)


def test_an_old_node_cannot_join_above_level_1(caplog: pytest.LogCaptureFixture) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, new_block())
        machine = cluster.machines["n4"]
        machine.way = "join"
        await machine.start()
        await asyncio.sleep(5.0)
        configuration = cluster.configuration()
        assert configuration is not None
        assert "n4" not in configuration.members
        await machine.stop()
        machine.release = None
        await machine.start()
        assert await cluster.wait_until(
            lambda: "n4" in cluster.configuration().voters,
            "the newer version joins",  # type: ignore[union-attr]
        )

    simulated(story, spares=("n4",), released=("n4",))
    told = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert any("level 2, but n4 runs an older version" in each for each in told)


def test_downgraded_member_is_refused_then_returns(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        machine = followers(cluster)[0]
        await log.writes.propose_append(DEFAULT, new_block(b"before"))
        # It dies before it has a checkpoint of level 2, with which it would not even start.
        machine.crash()
        image = read_checkpoint(machine.disk, CHECKPOINT)
        assert image is None or image.level == 1
        machine.release = RELEASES["0.1.0"]
        await machine.start()
        await asyncio.sleep(3.0)
        assert machine.name not in cluster.leader().replica.raft.replicas.reachable
        await machine.stop()
        machine.release = None
        await machine.start()
        await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, block(b"after"))
        await settled(cluster, 2)

    simulated(story)
    told = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert any("start it with the version of the other members" in each for each in told)


def test_old_joiner_and_raise_exclude_each_other() -> None:
    async def story(cluster: SimulatedCluster, moment_s: float) -> bool:
        log = await wait_for_leader(cluster)
        machine = cluster.machines["n4"]
        machine.way = "join"
        joining = asyncio.ensure_future(machine.start())
        await asyncio.sleep(moment_s)
        try:
            await log.writes.propose_append(DEFAULT, new_block())
            has_risen = True
        except UpgradeNeeded:
            has_risen = False
        await joining
        await asyncio.sleep(3.0)
        configuration = cluster.configuration()
        assert configuration is not None
        assert ("n4" in configuration.members) is not has_risen
        return has_risen

    outcomes = []
    for moment_ms in range(100, 200, 4):

        async def at_that_moment(cluster: SimulatedCluster, moment_ms: int = moment_ms) -> None:
            outcomes.append(await story(cluster, moment_ms / 1000))

        simulated(at_that_moment, spares=("n4",), released=("n4",))
    assert set(outcomes) == {True, False}, "the moment in which it becomes a member is among them"


@run_by(simulated)
async def test_pending_member_counts_before_its_entry(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    leader = cluster.leader()
    assert leader is not None
    replica = leader.replica
    assert await cluster.wait_until(lambda: replica.membership.is_settled, "members may change")
    replica.membership.ask("n4", "d4", Addresses("n4:8401", "n4:8400"), 1)
    # No await: everything happens in one step of the loop.
    replica.membership.step()
    assert "n4" not in replica.configuration.members
    with pytest.raises(UpgradeNeeded, match="n4"):
        log.writes.propose_append(DEFAULT, new_block())


@run_by(simulated)
async def test_queued_old_joiner_is_refused_after_raise(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    leader = cluster.leader()
    assert leader is not None
    membership = leader.replica.membership
    membership.ask("n4", "d4", Addresses("n4:8401", "n4:8400"), 1)
    membership.ask("n5", "d5", Addresses("n5:8401", "n5:8400"), 2)
    raised = log.writes.propose_append(DEFAULT, new_block())
    leader.replica.level.proposed(2)
    membership.step()
    await raised
    assert await cluster.wait_until(
        lambda: "n5" in leader.replica.configuration.members, "n5 is a member"
    )
    assert "n4" not in leader.replica.configuration.members

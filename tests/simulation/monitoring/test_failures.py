"""Each failure raises its alert in time, and a healthy day raises none.

The nodes are simulated, but their scrapes and the rules are real.  Each test lists all alerts that
have fired, so it also fails on a false one.
"""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import ObjectStoreFailed, Overloaded
from distlog.node import limit_fills
from distlog.node.monitoring import group_troubles
from distlog.node.monitoring.scrapers import Scrapers
from distlog.records.partitions import TopicPartition
from distlog.security.authorizer import Authorizer
from distlog.security.files import DiskFileReader
from distlog.security.policy import Permission
from distlog.security.tls import Credentials
from distlog.server.common.authorization import follow_policy
from distlog.server.grpc.groups import group_service
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.commands import CommitOffsets, StoreGroup
from distlog.state.configs import MIRROR_SYNCED
from distlog.state.groups.limits import STORED
from distlog.state.groups.stored import CommittedOffset, StoredGroup, StoredMember
from tests.compat.kafka_parity.scenarios import producing
from tests.simulation.monitoring.watched import watching
from tests.simulation.moves import moving
from tests.simulation.object_store.replays import MemoryStore
from tests.simulation.shards.kafka_producer import Producer
from tests.support.authorities import NODE_NAME, Pki, der_of
from tests.support.faulty_store import FaultyStore
from tests.support.kafka_batches import kafka_batch
from tests.support.mirrored import MIRROR_CONFIGS, batches_of, record_at, request_of
from tests.support.prometheus import needs_prometheus
from tests.support.running import run_by
from tests.support.stories import block, followers

pytestmark = needs_prometheus

MIB = 1 << 20
MINUTE_DAYS = 1 / 1440
# The topic keeps about 50 records of `write`.
SMALL = {"retention_size": 5000, "segment_size_max": 4096}


def expect(watched, delays, ended=()):
    """Check that exactly these alerts have fired, each about so many minutes after the failure."""
    found = watched.alerts()
    assert found.keys() == delays.keys()
    for name, firing in found.items():
        assert max(0, delays[name] - 2) <= firing.delay <= delays[name], name
        assert firing.is_on == (name not in ended), name


async def expect_silence(watched):
    expect(watched, {})
    assert await watched.doctor() == []


async def write(watched, count=1, size=100, topic="t", partition=0):
    """Append records; return the end of the partition."""
    name = TopicPartition(topic, partition)
    log = watched.shards[watched.log.reads.shard_of(name)].leader().log
    await log.writes.propose_append(name, block(*[bytes(size)] * count))
    return log.reads.extent(name).high_watermark


async def commit(watched, offset, group="g", topic="t"):
    await watched.log.groups.offsets.commit(group, [NewOffset(topic, 0, offset)])


async def abort(watched, count=1):
    """Write an aborted transaction to the topic t."""
    producer = Producer(watched.kafka, 2)
    assert not await producer.open()
    for _ in range(count):
        assert not await producer.write(0, bytes(3000))
    assert not await producer.end(commit=False)


def certify(watched, pki, *, days_left):
    """Give n1 a certificate of seven days."""
    paths = pki.node("n1", begin_days=days_left - 7, days=days_left)
    clock = watched.shards[0]["n1"].clock
    watched.credentials.setdefault("n1", Credentials(paths, DiskFileReader(), clock)).read_again()


# --- Groups and queues ----------------------------------------------------------------------------


@pytest.mark.sampled
@pytest.mark.parametrize("shard", [0, 1])
def test_dead_consumer(shard):
    async def story(watched):
        await watched.client.create_topic("t", shards=shard, retention_age_ms=20 * 60_000)
        await commit(watched, await write(watched))
        await watched.minutes(2)
        watched.fails_now()
        await watched.minutes(18, lambda _: write(watched))
        assert await watched.doctor() == [], "a group without members may be a nightly one"
        await watched.minutes(8, lambda _: write(watched))
        expect(watched, {"GroupStalled g": 19, "GroupLostRecords g": 24})
        assert await watched.doctor() == ["loss g"]
        await watched.client.delete_group("g")
        await watched.minutes(2)
        assert not any(each.is_on for each in watched.alerts().values())

    watching(story, shard + 1)


@run_by(watching)
async def test_stuck_consumers_on_a_quiet_topic(watched):
    await watched.client.create_topic("t")
    await write(watched)
    await commit(watched, 1, "repeats")
    async with watched.client.consume("t", group="hangs") as consumer:
        await anext(consumer)
        await consumer.commit()
        # The one record that waits lies behind a gap that takes several reads.
        await abort(watched, 5)
        await write(watched)
        await watched.minutes(20, lambda _: commit(watched, 1, "repeats"))
        expect(watched, {"GroupStalled hangs": 19, "GroupStalled repeats": 19})
        assert await watched.doctor() == ["group hangs"]


@pytest.mark.sampled
@pytest.mark.parametrize("shard", [0, 1])
def test_slow_consumer_that_skips_between_scrapes(shard):
    async def story(watched):
        async def fall_behind(_):
            for _ in range(4):
                end = await write(watched, 40)
            await asyncio.sleep(15)
            await commit(watched, end)

        await watched.client.create_topic("t", shards=shard, **SMALL)
        await commit(watched, 0)
        await watched.minutes(3, fall_behind)
        assert await watched.doctor() == ["loss g"]
        await watched.minutes(16)
        expect(watched, {"GroupLostRecords g": 2}, ended={"GroupLostRecords g"})
        assert await watched.doctor() == []

    watching(story, shard + 1)


async def restart(watched):
    """Restart all nodes from checkpoints, so that none has seen a trim."""
    for shard in watched.shards:
        for machine in shard.machines.values():
            await machine.stop()
            await machine.start()
    await watched.shards.ready()


@pytest.mark.parametrize(("shard", "target"), [(0, 0), (1, 1), (0, 1), (1, 0)])
def test_aborted_records_are_no_loss_after_a_move_and_a_restart(shard, target):
    async def story(watched):
        await watched.client.create_topic("t", shards=shard)
        await commit(watched, 0, "behind")
        await commit(watched, await write(watched))
        for end, owner in (2, shard), (3, target):
            producer = Producer(watched.kafka, 2)
            assert not await producer.open()
            assert not await producer.send(0, b"x", shard=owner)
            assert not await producer.end(commit=False)
            await asyncio.sleep(1)
            await watched.client.trim_topic("t", start_offset=end)
            if owner != target:
                await moving.start(watched.shards, "t", to=target)
                await moving.finish(watched.shards)
            await restart(watched)
            (finding,) = [each for each in await watched.findings() if each.check == "loss"]
            assert finding.problem.startswith("The group behind has lost 1 record:")

    watching(story, max(shard, target) + 1)


@run_by(watching)
async def test_loss_ends_for_a_member_that_does_not_commit(watched):
    await watched.client.create_topic("t")
    await commit(watched, 0)
    await watched.client.trim_topic("t", start_offset=await write(watched, 10))
    await watched.minutes(16)
    assert await watched.doctor() == ["loss g"]
    member = StoredMember("m", "", "client", "host", 3_600_000, 3_600_000, b"", b"")
    joined = StoredGroup("g", 1, "consumer", "range", "m", (member,))
    await watched.log.writes.propose_as_leader(StoreGroup(joined))
    assert await watched.doctor() == []
    await restart(watched)
    assert await watched.doctor() == []
    await commit_as_member(watched, await write(watched))
    assert await watched.doctor() == [], "the first commit is no new loss"
    await watched.client.trim_topic("t", start_offset=await write(watched))
    assert await watched.doctor() == ["loss g"]


async def commit_as_member(watched, offset):
    topic = watched.log.attached.state_machine.topic_by_name("t")
    offsets = (CommittedOffset(topic.topic_id, 0, offset),)
    await watched.log.writes.propose_as_leader(CommitOffsets("g", "m", 1, offsets))


@run_by(watching)
async def test_loss_of_a_group_without_a_series(watched, *, monkeypatch):
    monkeypatch.setattr(group_troubles, "LABEL_COUNT_MAX", 1)
    await watched.client.create_topic("t", **SMALL)
    await commit(watched, 0, "a")
    await commit(watched, 0, "b")
    await watched.minutes(1)
    watched.fails_now()
    await watched.minutes(4, lambda _: write(watched, 100))
    found = watched.alerts()
    assert len(found) == 2
    assert found["GroupLostRecords *"].is_on
    assert await watched.doctor() == ["loss a", "loss b"]


@run_by(watching)
async def test_queue_without_workers(watched):
    await watched.client.create_topic("t", retention_age_ms=20 * 60_000)
    await watched.client.configure_queue("q")
    await watched.client.reset_queue("q", "earliest", topic="t")
    await watched.minutes(18, lambda _: write(watched))
    assert await watched.doctor() == ["queue q"]
    await watched.minutes(6, lambda _: write(watched))
    expect(watched, {"QueueBacklogOld q": 18, "JobsLost": 23})


@pytest.mark.sampled
@pytest.mark.parametrize("shard", [0, 1])
def test_job_that_fails_for_good(shard):
    async def story(watched):
        await watched.client.create_topic("t", shards=shard)
        await write(watched)
        async with watched.client.queue("t", group="q", attempts=2) as jobs:
            await (await anext(jobs)).retry()
            job = await anext(jobs)
            await watched.minutes(2)
            expect(watched, {})
            watched.fails_now()
            await job.retry()
        await watched.minutes(12)
        expect(watched, {"NewDeadLetters": 1}, ended={"NewDeadLetters"})

    watching(story, shard + 1)


# --- Disks, nodes and clocks ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("period", "delay"), [(1, 21), pytest.param(15, 97, marks=pytest.mark.full)]
)
def test_disk_that_fills_in_three_hours(period, delay):
    async def story(watched):
        async def grow(minute):
            if minute % period == 0:
                await write(watched, period, MIB // 8)

        await watched.client.create_topic("t", segment_size_max=64 << 10)
        watched.shards[0]["n1"].fill_disk(180 * MIB // 8)
        await watched.minutes(delay + 1, grow)
        expect(watched, {"DiskFillsUp n1": delay})

    watching(story)


@run_by(watching, node_count=3)
async def test_followers_that_cannot_reach_each_other(watched):
    one, other = sorted(each.name for each in followers(watched.shards[0]))
    watched.shards.network.partition([one], [other])
    await watched.minutes(7)
    expect(watched, {f"LinkDown {one} {other}": 6, f"LinkDown {other} {one}": 6})
    assert await watched.doctor() == [f"failover {one}"]


@run_by(watching, node_count=3)
async def test_voter_that_connects_and_drops(watched):
    leader = watched.shards[0].leader().name
    victim = followers(watched.shards[0])[0].name

    async def drop(_):
        for _ in range(5):
            watched.shards.network.break_connections(leader, victim)
            await asyncio.sleep(10)

    await watched.minutes(7, drop)
    links = {f"LinkDown {leader} {victim}": 7, f"LinkDown {victim} {leader}": 7}
    expect(watched, links | {f"LeaderChanges {victim}": 2})
    assert await watched.doctor() == [f"node {victim}"]
    await watched.minutes(1)
    assert await watched.doctor() == []


@run_by(watching, node_count=2)
async def test_two_voters(watched):
    await watched.minutes(16)
    expect(watched, {"TwoVoters": 15})
    assert await watched.doctor() == ["voters"]


@run_by(watching)
async def test_node_that_restarts_every_three_minutes(watched):
    machine = watched.shards[0]["n1"]

    async def restart(minute):
        if minute % 3 == 0:
            machine.kill()
            await machine.start()

    await watched.minutes(8, restart)
    expect(watched, {"NodeRestarts n1": 7})


@run_by(watching)
async def test_clock_that_jumps_ahead(watched):
    await watched.minutes(1)
    watched.fails_now()
    watched.shards[0]["n1"].clock.wall_start_ms += 24 * 3_600_000
    await watched.minutes(2)
    expect(watched, {"ClockWrong n1": 1})


# --- The object store -----------------------------------------------------------------------------


async def tier(watched):
    await watched.client.create_topic("t", configs={"remote.storage.enable": "true"})
    await watched.minutes(2)
    watched.fails_now()


def test_store_that_refuses_heartbeats():
    store = FaultyStore(MemoryStore())

    def refuse_writes(operation, _key):
        if operation == "put":
            raise ObjectStoreFailed(store.url, "unavailable", "too many versions")

    async def story(watched):
        await tier(watched)
        store.hook = refuse_writes
        await watched.minutes(6)
        store.hook = None
        await watched.minutes(2)
        name = "ArchiveHeartbeatFails n1"
        expect(watched, {name: 6}, ended=[name])

    watching(story, stores={"n1": store})


def test_heartbeat_of_a_stopped_copy():
    store = MemoryStore()

    async def story(watched):
        await tier(watched)
        folder = f"{watched.log.attached.configuration.cluster_id}/heartbeats/"
        store.put(f"{folder}copy", [b'{"leader": "n1 at elsewhere:8400", "term": 99}'])
        await watched.minutes(20)
        expect(watched, {"ClusterCopied": 3})
        for key, _ in list(store.list(folder)):
            store.delete(key)
        await watched.minutes(7)
        expect(watched, {"ClusterCopied": 3}, ended=["ClusterCopied"])

    watching(story, stores={"n1": store})


# --- Limits ---------------------------------------------------------------------------------------


async def open_producers(watched, numbers):
    for _ in numbers:
        async with watched.client.producer("t") as producer:
            await producer.produce(b"x")


async def open_windows(watched, numbers):
    for number in numbers:
        values = producing({"t": [0]}, kafka_batch([b"x"], producer=(1 << 62 | number, 0, 0)))
        assert await watched.kafka.code(0, "Produce", 9, **values) == Code.NONE


async def open_ids(watched, numbers, *, begins=False):
    for number in numbers:
        producer = Producer(watched.kafka, 2, f"id-{number}")
        assert not await producer.open()
        assert not (begins and await producer.write(0, b"x"))


def lower_limit(watched, table, attribute, field):
    """Let a table of the only node hold ten entries."""
    found = getattr(watched.shards[0]["n1"].replica.state_machine, table)
    setattr(found, attribute, replace(getattr(found, attribute), **{field: 10}))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("limit", "place", "fill"),
    [
        ("producers", ("producers", "_limits", "producer_count_max"), open_producers),
        ("producers", ("producers", "_limits", "window_count_max"), open_producers),
        (
            "kafka_producer_windows",
            ("kafka_producers", "_limits", "window_count_max"),
            open_windows,
        ),
        ("transactional_ids", ("transactions", "limits", "id_count_max"), open_ids),
    ],
)
def test_table_is_near_its_limit_only_while_in_use(limit, place, fill):
    async def story(watched):
        await watched.client.create_topic("t")
        lower_limit(watched, *place)
        await watched.minutes(1, lambda _: fill(watched, range(9)))
        assert await watched.doctor() == [f"limit {limit}"]
        await fill(watched, [9])
        await watched.minutes(11)
        expect(watched, {f"LimitNear {limit}": 1}, ended={f"LimitNear {limit}"})
        assert await watched.doctor() == []

    watching(story)


@run_by(watching)
async def test_groups_with_random_names(watched):
    lower_limit(watched, "groups", "limits", "group_count_max")
    await watched.client.create_topic("t")
    for number in range(8):
        await commit(watched, 0, f"g{number}")
    await watched.minutes(2)
    await expect_silence(watched)
    watched.fails_now()
    await commit(watched, 0, "g8")
    await watched.minutes(1)
    assert await watched.doctor() == ["limit groups"]
    await watched.client.set_offset_lifetime(60_000)
    await watched.minutes(4)
    expect(watched, {"LimitNear groups": 1}, ended={"LimitNear groups"})


@pytest.mark.parametrize("shard", [0, 1])
def test_abandoned_group_holds_finished_records(shard, monkeypatch):
    monkeypatch.setattr(group_service, "STORED", replace(STORED, abandoned_ms=90_000))

    async def story(watched):
        configs = {"distlog.trim.finished.enable": "true"}
        await watched.client.create_topic("t", shards=shard, configs=configs)
        await commit(watched, 0)
        await commit(watched, 0, "harmless", "default")
        await write(watched)
        await watched.minutes(1)
        assert await watched.doctor() == []
        await watched.minutes(1)
        assert await watched.doctor() == ["group g"]

    watching(story, shard + 1)


@run_by(watching)
async def test_many_partitions_and_open_transactions(watched, *, monkeypatch):
    monkeypatch.setattr(limit_fills, "PARTITION_COUNT_MAX", 10)
    lower_limit(watched, "transactions", "limits", "open_count_max")
    await watched.client.create_topic("t", partition_count=8)
    await open_ids(watched, range(9), begins=True)
    assert await watched.doctor() == ["limit open_transactions", "limit partitions"]
    await watched.minutes(1)
    expect(watched, {"LimitNear partitions": 0, "LimitNear open_transactions": 0})


@run_by(watching, replicated_log=ReplicatedLogSettings(proposals_size_max=100_000))
async def test_more_writes_than_the_disk_takes(watched):
    async def flood():
        while True:
            try:
                await write(watched, size=10_000, topic="default")
            except Overloaded:
                await asyncio.sleep(0.5)

    watched.shards[0]["n1"].sync_times_s["journal"] = (3, 4)
    writers = [asyncio.create_task(flood()) for _ in range(12)]
    await watched.minutes(7)
    expect(watched, {"Overloaded writes n1": 6})
    for writer in writers:
        writer.cancel()


# --- Certificates and standbys --------------------------------------------------------------------


@run_by(watching)
async def test_certificate_that_is_not_renewed(watched, *, tmp_path):
    certify(watched, Pki(tmp_path), days_left=7 / 4 + 5 * MINUTE_DAYS)
    await watched.minutes(2)
    assert await watched.doctor() == []
    await watched.minutes(4)
    expect(watched, {"CertificateExpires n1": 5})
    assert await watched.doctor() == ["certificate n1"]


@run_by(watching)
async def test_certificate_that_expires(watched, *, tmp_path):
    certify(watched, Pki(tmp_path), days_left=2 * MINUTE_DAYS)
    await watched.minutes(10)
    delays = {"CertificateExpires n1": 0, "CertificateExpired n1": 3, "NodeDown n1": 4}
    expect(watched, delays | {"NoLeader": 4}, ended={"CertificateExpires n1"})


@run_by(watching)
async def test_first_rule_forgets_prometheus(watched, *, tmp_path):
    pki = Pki(tmp_path)
    certificate = der_of(pki.client("prometheus"))
    policy = watched.log.policy
    authorizer = Authorizer()
    await follow_policy(policy, authorizer, is_strict=True)
    credentials = pki.credentials(pki.node("n1"))
    scrapers = Scrapers(policy, authorizer, credentials, NODE_NAME, watched.shards[0]["n1"].clock)
    watched.shows_names = lambda _: scrapers.may_see_names(certificate)
    await watched.minutes(7)
    await policy.change([Permission("admin", "*", "*")], [])
    watched.fails_now()
    await watched.minutes(7)
    expect(watched, {"NamesWithheld n1": 6})
    await policy.change([Permission("prometheus", "cluster:*", "describe")], [])
    await watched.minutes(1)
    expect(watched, {"NamesWithheld n1": 6}, ended={"NamesWithheld n1"})


async def standby(watched):
    """Create a mirror topic with a group and a paused queue; return a function that copies."""

    async def copy(minute):
        first = 100 * minute
        now_ms = watched.log.clock.wall_ms()
        batches = batches_of([record_at(first + each, now_ms) for each in range(100)], first)
        # The source keeps 30 minutes.
        request = request_of(batches, expected_offset=first, start_offset=max(0, first - 3000))
        leader = await watched.client._routing.leader()
        await leader.cluster.AppendMirrored(request)
        await watched.client.configure_topic("copy", configs={MIRROR_SYNCED: str(now_ms)})

    synced = {MIRROR_SYNCED: str(watched.log.clock.wall_ms())}
    await watched.client.create_topic("copy", configs=MIRROR_CONFIGS | synced)
    await commit(watched, 0, topic="copy")
    await watched.client.configure_queue("q")
    await watched.client.reset_queue("q", "earliest", topic="copy")
    await watched.client.pause_queue("q")
    return copy


@run_by(watching)
async def test_mirror_that_has_stopped(watched):
    await watched.minutes(1, await standby(watched))
    await watched.minutes(32)
    expect(watched, {"MirrorBehind": 32})
    assert await watched.doctor() == ["mirror"]


# --- Healthy days ---------------------------------------------------------------------------------


@pytest.mark.full
@run_by(watching)
async def test_healthy_standby(watched):
    copy = await standby(watched)
    await watched.minutes(55, copy)
    await commit(watched, 5400, topic="copy")
    await watched.minutes(2)
    await expect_silence(watched)


@run_by(watching)
async def test_healthy_idle_day_with_an_aborted_transaction(watched):
    await watched.client.create_topic("t", retention_age_ms=20 * 60_000)
    await commit(watched, await write(watched))
    await watched.client.configure_queue("q", {"share.isolation.level": "read_committed"})
    await watched.client.reset_queue("q", "latest", topic="t")
    await abort(watched, 5)
    await watched.minutes(19)
    assert await watched.doctor() == []
    assert (await watched.client.describe_queue("q")).partitions[0].waiting_count == 0
    await watched.minutes(7)
    assert watched.log.reads.extent(TopicPartition("t", 0)).start_offset == 6
    await expect_silence(watched)


def test_archived_records_wait_only_since_their_append():
    async def story(watched):
        configs = {"remote.storage.enable": "true", "local.retention.bytes": 0}
        await watched.client.create_topic("t", segment_size_max=4096, configs=configs)
        await commit(watched, await write(watched))
        await abort(watched, 5)
        # No scrape sees the records while the node has them.
        await asyncio.sleep(30)
        await watched.minutes(19)
        await expect_silence(watched)
        watched.fails_now()
        end = await write(watched)
        for _ in range(5):
            await write(watched, size=3000)
        await asyncio.sleep(30)
        assert watched.log.attached.state_machine.partition_by_name(("t", 0)).is_remote(end)
        await watched.minutes(20)
        expect(watched, {"GroupStalled g": 19})

    watching(story, stores={"n1": MemoryStore()})


@run_by(watching)
async def test_healthy_busy_day(watched):
    async def work(_):
        # The group is always behind, and the retention always deletes.
        await commit(watched, await write(watched, 2000, 10) - 2000)

    await watched.client.create_topic("t", retention_size=200_000, segment_size_max=64 << 10)
    watched.shards[0]["n1"].fill_disk(20 * MIB)
    await watched.minutes(55, work)
    await expect_silence(watched)


@pytest.mark.full
@pytest.mark.parametrize("first_minute", [pytest.param(0, marks=pytest.mark.full), 20])
def test_healthy_bulk_load(first_minute):
    async def story(watched):
        await watched.client.create_topic("t", segment_size_max=64 << 10)
        watched.shards[0]["n1"].fill_disk(20 * MIB)
        await watched.minutes(first_minute)
        await watched.minutes(10, lambda _: write(watched, 1, MIB // 2))
        await watched.minutes(85 - first_minute, lambda _: write(watched))
        await expect_silence(watched)

    watching(story)


@run_by(watching, node_count=3)
async def test_healthy_rolling_restart(watched):
    async def restart(minute):
        machine = watched.shards[0][f"n{minute + 1}"]
        await machine.stop()
        await asyncio.sleep(20)
        await machine.start()
        await asyncio.sleep(5)
        assert await watched.doctor() == []

    await watched.minutes(3, restart)
    await watched.minutes(7)
    await expect_silence(watched)


@run_by(watching)
async def test_healthy_deleted_group_and_renewed_certificate(watched, *, tmp_path):
    renew = partial(certify, watched, Pki(tmp_path))
    renew(days_left=7 / 4 + 12 * MINUTE_DAYS)
    await watched.client.create_topic("t", retention_age_ms=12 * 60_000)
    await commit(watched, 0)
    await watched.minutes(10, lambda _: write(watched))
    await watched.client.delete_group("g")
    renew(days_left=7)
    await watched.minutes(12, lambda _: write(watched))
    await expect_silence(watched)


@run_by(partial(watching, node_count=3))
async def test_doctor_names_a_node_with_other_rules(watched):
    odd = followers(watched.shards[0])[0]
    for machine in watched.shards[0].used():
        text = str(machine is odd)
        machine.node.shared_settings = {"--acl-policy": text, "--kafka-listen": text}.copy
    (finding,) = await watched.findings()
    assert finding.subject == odd.node_id
    assert finding.problem.endswith(" in --acl-policy.")

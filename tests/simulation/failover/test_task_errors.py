"""A bug in each loop of a node either stops the node, or is logged.

tests/unit/node/test_task_errors.py has the loops of the process around the node.
"""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.base.tasks import FAILURE
from distlog.cluster.access.access import ReplicatedPolicy
from distlog.cluster.admin import ClusterAdmin
from distlog.cluster.archive.archiver import Archiver
from distlog.cluster.archive.store_mark import StoreMark
from distlog.cluster.compaction.compaction import Compactor
from distlog.cluster.discovery.dns import DnsDiscovery
from distlog.cluster.discovery.serf.agent import ManagedAgent
from distlog.cluster.discovery.serf.discovery import SerfDiscovery
from distlog.cluster.forwarding import OTHER_METHODS
from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.moves.copier import Copier
from distlog.cluster.moves.mover import Mover
from distlog.cluster.queues import shard_calls
from distlog.cluster.queues.outcomes import Action
from distlog.cluster.queues.settling import Settling
from distlog.cluster.queues.upkeep import QueueUpkeep
from distlog.cluster.replica.checkpoints import Checkpoints
from distlog.cluster.replica.delegation import OpenKafkaProducer
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.retention.finished import FinishedTrimmer
from distlog.cluster.retention.retention import Trimmer
from distlog.cluster.shards.fetcher import MetadataFetcher
from distlog.cluster.shards.group_losses import GroupLosses
from distlog.cluster.shards.publisher import MetadataPublisher
from distlog.cluster.shards.recovery import ShardRecovery
from distlog.cluster.snapshot.catch_up import CatchUp, Leftovers
from distlog.cluster.snapshot.kept_files import KeptFiles
from distlog.cluster.snapshot.messages import CheckpointRequest
from distlog.cluster.snapshot.scrub import Scrub
from distlog.cluster.snapshot.source import Source
from distlog.cluster.snapshot.transfer import Round
from distlog.cluster.transport.dialling import Dialler
from distlog.errors import DistlogError, InternalError, NotLeader
from distlog.node import node
from distlog.node.membership.joining import JoinProcess, JoinRequester, NodeFinder
from distlog.node.monitoring.group_troubles import GroupTroubles
from distlog.node.monitoring.shard_lags import ShardLags
from distlog.security.logins import Logins
from distlog.server.common.quotas import ReadTurn
from distlog.server.grpc.log import heartbeats
from distlog.server.grpc.queues.job_calls import JobCalls
from distlog.server.grpc.queues.work_call import WorkCall
from distlog.server.grpc.relaying import entry_node
from distlog.server.grpc.relaying.entry_node import RelayEntry
from distlog.server.grpc.relaying.target import RelayTarget
from distlog.server.http.routes.cluster import ClusterRoutes
from distlog.server.http.shard_reads import ShardReads
from distlog.state.kinds.quotas import ChangeQuota
from distlog.state.quotas import QuotaEntity
from distlog.storage.segment_files import SegmentLimits
from tests.simulation import short_journals
from tests.simulation.consoles import basic
from tests.simulation.membership.formation import BY_NAME, use_serf
from tests.simulation.monitoring.watched import watching
from tests.simulation.moves.moving import start
from tests.simulation.queues.jobs import dead_letters, join, settle, take, with_jobs
from tests.simulation.relaying.entries import Entries
from tests.simulation.shards.http_site import events, on_site
from tests.simulation.shards.queue_jobs import create
from tests.support.faulty_store import TIERED, FaultyStore
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import followers, simulated, wait_for_leader
from tests.support.users import user_with

BUG = "a planted bug"
OFTEN = ReplicatedLogSettings(retention_interval_s=0.5, sweep_interval_s=0.5)


def plant(monkeypatch, owner, name, count_max=1):
    """Make the first calls of a coroutine raise, and count the calls by their first argument."""
    sound = getattr(owner, name)
    counts = Counter()

    async def broken(first, *arguments, **options):
        counts[first] += 1
        if counts[first] <= count_max:
            raise RuntimeError(BUG)
        return await sound(first, *arguments, **options)

    monkeypatch.setattr(owner, name, broken)
    return counts


def logged_bugs(caplog):
    """Return the errors that the nodes have logged, and outlived."""
    errors = [each.exc_info[1] for each in caplog.records if each.getMessage() == FAILURE]
    return {str(each) for error in errors for each in getattr(error, "exceptions", [error])}


def incidents(caplog):
    """Return the errors that the nodes have logged for an `InternalError`."""
    return {str(each.exc_info[1]) for each in caplog.records if "incident_id=" in each.getMessage()}


async def require_stop(cluster):
    await cluster.wait_until(lambda: cluster.failures, "a node stops")
    assert cluster.failures[0].endswith(f"stopped itself: RuntimeError('{BUG}')")
    cluster.failures.clear()


async def run_all_loops(shards):
    await shards[0].start()
    await shards.ready()
    log = await create(shards, [0], "dead")
    await create(shards, [0])
    await log.queue_admin.configure("q", {"share.auto.offset.reset": "earliest"})
    await join(log)
    files = shards[0].leader().node.files
    files.source.receive("n2", CheckpointRequest(1, 0, 0, 0))
    await asyncio.sleep(2)
    await shards.add()
    await start(shards, "dead", to=1)
    files.catch_up.needed(1 << 40)


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (Checkpoints, "_write"),
        (node, "keep_synced_mark"),
        (Trimmer, "_run_round"),
        (FinishedTrimmer, "_run_round"),
        (Compactor, "_survey"),
        (Archiver, "_run_rounds"),
        (Archiver, "_run_sweep"),
        (Archiver, "_run_inventory"),
        (Archiver, "_run_look"),
        (QueueUpkeep, "_sweep"),
        (QueueUpkeep, "_fold"),
        (QueueUpkeep, "_read_ahead"),
        (QueueUpkeep, "_search_unread"),
        (MetadataPublisher, "_keep_up"),
        (MetadataFetcher, "_run"),
        (ShardRecovery, "_inquire"),
        (Mover, "_run"),
        (Copier, "_run"),
        (Scrub, "_run_passes"),
        (Scrub, "_run_repairs"),
        (Scrub, "_run_saves"),
        (Leftovers, "run"),
        (Source, "_work"),
        (Source, "_checkpoint_part"),
        (KeptFiles, "_watch"),
        (CatchUp, "_run"),
        (CatchUp, "_watch_progress"),
    ],
)
@run_by(sharded, 0, node_count=1, replicated_log=OFTEN)
async def test_bug_in_guard_stops_node(shards, *, monkeypatch, owner, name):
    plant(monkeypatch, owner, name)
    shards.create(stores={"n1": FaultyStore()})
    story = asyncio.create_task(run_all_loops(shards))
    await shards.wait_until(lambda: shards.failures, "a node stops")
    story.cancel()
    with suppress(asyncio.CancelledError, DistlogError):
        await story
    assert shards.failures[0].endswith(f"stopped itself: RuntimeError('{BUG}')")
    for group in shards:
        group.failures.clear()


@run_by(simulated, ("n1",), replicated_log=OFTEN)
async def test_bug_in_compaction_stops_node(cluster, *, monkeypatch):
    plant(monkeypatch, Compactor, "_clean_all")
    await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        configs = {"max.compaction.lag.ms": 1}
        await client.create_topic("t", cleanup_policy="compact", configs=configs)
        await client.produce("t", b"x", key=b"k")
    await require_stop(cluster)


@pytest.mark.parametrize(("owner", "name"), [(Archiver, "_run_beat"), (StoreMark, "_find")])
@run_by(simulated, ("n1", "n2"), stores={"n1": FaultyStore(), "n2": FaultyStore()})
async def test_bug_in_use_of_store_stops_node(cluster, *, monkeypatch, owner, name):
    log = await wait_for_leader(cluster)
    # The leader looks for the mark within a round, and a follower in a loop of its own.
    planted = followers(cluster)[0].log.archiver._mark if owner is StoreMark else log.archiver
    plant(monkeypatch, planted, name)
    await log.admin.create_topic("t", SegmentLimits(), settings=TIERED)
    await require_stop(cluster)


@pytest.mark.parametrize(("owner", "name"), [(node.Node, "_install_snapshot"), (Round, "_list")])
@run_by(simulated, replicated_log=short_journals.SETTINGS)
async def test_bug_in_snapshot_stops_node(cluster, *, monkeypatch, owner, name):
    plant(monkeypatch, owner, name)
    _, away = await short_journals.left_behind(cluster, count=45)
    await away.start()
    await require_stop(cluster)


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (DnsDiscovery, "refresh"),
        (SerfDiscovery, "_follow"),
        (SerfDiscovery, "_listen"),
        (SerfDiscovery, "_poll"),
        (SerfDiscovery, "_send_requests"),
        (ManagedAgent, "_watch"),
        (NodeFinder, "run"),
        (JoinRequester, "run"),
        (JoinProcess, "_watch_cluster_at"),
        (Dialler, "_connect"),
    ],
)
@run_by(sharded, 0, node_count=2)
async def test_harmless_loop_starts_again(shards, *, monkeypatch, caplog, owner, name):
    counts = plant(monkeypatch, owner, name)
    cluster = shards.create(expect=0 if owner is JoinRequester else 2, is_fixed=False)
    if owner is DnsDiscovery:
        cluster.discovery = BY_NAME
    elif owner in (SerfDiscovery, ManagedAgent):
        use_serf(cluster, "own", seeds=["n1"])
    await cluster.start()
    await wait_for_leader(cluster)
    await cluster.wait_until(lambda: max(counts.values(), default=0) > 1, "the loop starts again")
    assert logged_bugs(caplog) == {BUG}


@pytest.mark.parametrize(
    ("owner", "name"), [(GroupLosses, "_report"), (GroupTroubles, "_look"), (ShardLags, "_fetch")]
)
@run_by(watching, 2)
async def test_harmless_round_is_repeated(watched, *, monkeypatch, caplog, owner, name):
    counts = plant(monkeypatch, owner, name)
    await watched.client.create_topic("t", shards=1)
    await watched.client.produce("t", b"x")
    await watched.log.groups.offsets.commit("g", [NewOffset("t", 0, 0)])
    await watched.client.trim_topic("t", start_offset=1)
    for _ in range(3):
        await watched.get_metrics("n1")
        await watched.get_metrics("s1n1")
        await asyncio.sleep(3)
    assert max(counts.values()) > 1
    assert logged_bugs(caplog) == {BUG}


@run_by(sharded, 1, node_count=1)
async def test_bug_in_abandoned_discovery_is_logged(shards, *, monkeypatch, caplog):
    discovery = shards[0]["n1"].node.discovery
    plant(monkeypatch, type(discovery.backend), "close")
    discovery.abandon()
    await asyncio.sleep(0.1)
    assert logged_bugs(caplog) == {BUG}


@run_by(simulated, ("n1",))
async def test_heartbeats_of_a_stream_start_again(cluster, *, monkeypatch, caplog):
    plant(monkeypatch, heartbeats, "_send_for_ever")
    written = asyncio.Queue()
    async with heartbeats.heartbeats(written.put):
        await asyncio.sleep(2 * heartbeats.INTERVAL_S)
    assert written.qsize() == 2
    assert logged_bugs(caplog) == {BUG}


@run_by(simulated, ("n1",))
async def test_bug_in_dead_letter_loses_no_job(cluster, *, monkeypatch, caplog):
    plant(monkeypatch, Settling, "_write_dead_letter")
    log = await with_jobs(cluster, 1)
    member = await join(log)
    await take(log, member)
    await settle(log, member, [0], Action.REJECT)
    await take(log, member, wait_s=15)
    assert incidents(caplog) == {BUG}
    assert len(await dead_letters(log)) == 1


async def work(client):
    await client.queue("t", group="q", until_empty=True).run(lambda job: None)


async def read(client):
    async with client.consume("t") as records:
        await anext(records)


@pytest.mark.parametrize(
    ("owner", "name", "call"),
    [
        (WorkCall, "_confirm", work),
        (WorkCall, "_read", work),
        (WorkCall, "_deliver", work),
        (WorkCall, "_follow_moves", work),
        (ReadTurn, "_hold", read),
    ],
)
@run_by(simulated, ("n1",))
async def test_bug_in_task_of_stream_ends_it(cluster, *, monkeypatch, caplog, owner, name, call):
    plant(monkeypatch, owner, name)
    log = await wait_for_leader(cluster)
    await log.admin.by_leader(ChangeQuota(QuotaEntity("*", ""), (0, 1000, 0)))
    errors = []
    async with client_of(cluster, on_retry=errors.append) as client:
        await client.create_topic("t")
        await client.produce("t", b"x")
        calling = asyncio.create_task(call(client))
        await cluster.wait_until(lambda: errors, "the stream ends")
        monkeypatch.undo()
        await calling
    assert {type(each) for each in errors} == {InternalError}
    assert incidents(caplog) == {BUG}


TAKE = {"topic": "t", "wait_ms": 100}


@pytest.mark.parametrize(
    ("owner", "name", "request_"),
    [
        (ClusterRoutes, "_ask", ("GET", "cluster")),
        (shard_calls, "call_shard", ("GET", "queues/q")),
        (JobCalls, "_await_job", ("POST", "queues/q/take", TAKE)),
        (Logins, "_check", ("GET", "topics", None, basic("alice"))),
    ],
)
@run_by(on_site)
async def test_bug_in_task_of_request_is_answered(
    site, *, monkeypatch, caplog, owner, name, request_
):
    await site.create("t", 1, "1")
    await site.ok("PATCH", "queues/q", {"configs": {}})
    await site.ok("POST", "queues/q/take", TAKE)
    if owner is Logins:
        await site.shards[0].leader().log.users.set(user_with("alice", "a password"))
    plant(monkeypatch, owner, name)
    status, answer = await site.call(*request_)
    assert (status, answer["reason"]) == (500, InternalError.reason)
    assert incidents(caplog) == {BUG}


@run_by(on_site, 1, node_count=2)
async def test_forwarded_bug_is_an_internal_error(site, *, monkeypatch, caplog):
    handlers = site.shards[0].leader().node.forwarder.handlers

    async def broken(_sender, _call):
        raise RuntimeError(BUG)

    monkeypatch.setitem(handlers, OTHER_METHODS, broken)
    status, answer = await site.call("POST", "topics", {"name": "t"})
    assert (status, answer["reason"]) == (500, InternalError.reason)
    assert incidents(caplog) == {BUG}


@run_by(on_site)
async def test_bug_in_poll_ends_the_tail(site, *, monkeypatch, caplog):
    plant(monkeypatch, ShardReads, "_poll")
    await site.create("t", 1, "1")
    *_, failure = events(await site.get("topics/t/tail"))
    assert failure["reason"] == InternalError.reason
    assert incidents(caplog) == {BUG}


@pytest.mark.parametrize(
    ("owner", "name"),
    [(RelayEntry, "_relay"), (entry_node, "_pass_requests"), (RelayTarget, "_run")],
)
@run_by(sharded, 0, node_count=2)
async def test_bug_in_relay_is_an_internal_error(shards, *, monkeypatch, caplog, owner, name):
    entries = Entries(shards)
    await entries.add_shard()
    plant(monkeypatch, owner, name)
    requests = [log_pb2.ProduceRequest(record=b"x")]
    with pytest.raises(InternalError):
        await entries.call(followers(shards[0])[0], "leader", "ProduceStream", requests)
    assert incidents(caplog) == {BUG}


@run_by(simulated)
async def test_delegated_bug_is_an_internal_error(cluster, *, monkeypatch, caplog):
    await wait_for_leader(cluster)
    await asyncio.sleep(0.5)
    plant(monkeypatch, ClusterAdmin, "execute")
    delegation = followers(cluster)[0].replica.delegation
    with pytest.raises(InternalError) as raised:
        await delegation.ask(OpenKafkaProducer())
    assert f"incident_id={raised.value.incident_id}" in caplog.text
    assert await delegation.ask(OpenKafkaProducer())


@run_by(simulated)
async def test_end_of_term_cancels_tasks_and_stops_no_node(cluster):
    log = await wait_for_leader(cluster)

    async def refused_at_last():
        try:
            await asyncio.Event().wait()
        finally:
            raise NotLeader(leader_id="n2", leader_address="n2:8400")

    task = log._attachment.term_tasks.child().start(refused_at_last())
    await log.admin.transfer_leadership()
    await asyncio.sleep(1)
    assert isinstance(task.exception(), NotLeader)


def test_each_hook_of_a_part_is_called(monkeypatch):
    """A part of the log that has such a method must be in the list of features."""
    hooks = set()
    called = set()

    def watch(kind, name):
        method = getattr(kind, name)

        def watched(*arguments, **options):
            called.add((kind, name))
            return method(*arguments, **options)

        monkeypatch.setattr(kind, name, watched)

    async def find_hooks(cluster):
        for part in vars(await wait_for_leader(cluster)).values():
            names = ("attach", "tick", "stop", "abandon")
            hooks.update((type(part), name) for name in names if hasattr(type(part), name))

    async def live(cluster):
        await wait_for_leader(cluster)
        await asyncio.sleep(0.5)
        await cluster["n1"].stop()

    simulated(find_hooks, ("n1",))
    for hook in hooks:
        watch(*hook)
    simulated(live, ("n1",))
    assert (ReplicatedPolicy, "attach") in hooks
    assert called == hooks

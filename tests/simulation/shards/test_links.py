"""Calls between shards find the leader, and pass only between the groups of one cluster."""

import asyncio

import pytest
from msgspec.structs import replace

from distlog.cluster.forwarding import OTHER_METHODS, ForwardedCall
from distlog.cluster.shards import link_connection, links
from distlog.cluster.shards.links import Links, Method
from distlog.cluster.shards.remote_shard import RemoteShard
from distlog.cluster.transport.limits import CALL_SIZE_MAX
from distlog.errors import (
    InternalError,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    ShardUnavailable,
    TopicNotFound,
    UpgradeNeeded,
)
from tests.support.running import run_by
from tests.support.simulated_machine import Machine
from tests.support.simulated_shards import sharded
from tests.support.stories import followers, simulated, wait_for_leader

# Both methods wait for the seconds in their request, and return the name of their machine.
NAME = Method("Name", float, str)
OPEN_NAME = Method("OpenName", float, str)


def serve(shards):
    """Serve the methods on all present and later nodes.  Return a list of the calls' origins."""
    origins = []

    def serve_on(machine):
        async def name(origin, wait_s):
            origins.append(origin)
            await asyncio.sleep(wait_s)
            return machine.name

        machine.log.links.serve(NAME, name)
        machine.log.links.serve(OPEN_NAME, name, is_open=True)

    shards.started.append(serve_on)
    for group in shards:
        for machine in group.used():
            serve_on(machine)
    return origins


async def call(machine, shard, method=NAME, request=0.0, timeout_s=30.0):
    return await machine.ask(lambda log: log.links.call(shard, method, request, timeout_s))


def drop_checks(*machines):
    for machine in machines:
        machine.log.links._trust_problem = lambda far: ""


# --- Finding the leader ---------------------------------------------------------------------------


@run_by(sharded, 0)
async def test_all_nodes_reach_all_leaders_although_ids_repeat(shards):
    serve(shards)
    for _ in range(3):
        group = shards.create()
        for machine in group.machines.values():
            machine.node_id = machine.name[-2:]
        await group.start()
    await shards.ready()
    for machine in shards.machines.values():
        for group in shards:
            assert await call(machine, group.shard) == group.leader().name


@pytest.mark.parametrize("fault", [Machine.pause, Machine.kill, Machine.crash])
@run_by(sharded)
async def test_lost_leader_is_replaced_at_its_election(shards, *, fault):
    await check_failover(shards, fault)


@run_by(sharded)
async def test_frozen_leader_holds_calls_without_its_rule(shards, *, monkeypatch):
    monkeypatch.setattr(RemoteShard, "_is_deposed", lambda *_: False)
    with pytest.raises(AssertionError, match="still waits"):
        await check_failover(shards, Machine.pause)


async def check_failover(shards, fault):
    serve(shards)
    caller = followers(shards[0])[0]
    old = shards[1].leader()
    waiting = asyncio.ensure_future(call(caller, 1, request=20.0))
    await asyncio.sleep(0.1)
    fault(old)
    await shards.wait_until(lambda: shards[1].leader() not in (None, old), "a new leader")
    await asyncio.sleep(0.01)
    assert waiting.done(), "the call still waits"
    assert isinstance(waiting.exception(), OutcomeUnknown)
    assert await call(caller, 1, timeout_s=0.01) == shards[1].leader().name


@run_by(sharded)
async def test_silent_shard_keeps_its_term_and_addresses(shards):
    origins = serve(shards)
    await asyncio.sleep(1)
    caller = followers(shards[1])[0]
    before = caller.log.links.view(0)
    assert [(each.kafka_address, each.console_url) for each in before.nodes] == [
        (f"{name}:9092", f"http://{name}:8405") for name in shards[0].names
    ]
    shards.cut(0, 1)
    await asyncio.sleep(4.1)
    nodes = tuple(replace(each, connected=False) for each in before.nodes)
    assert caller.log.links.view(0) == replace(before, leader_id="", nodes=nodes)
    with pytest.raises(ShardUnavailable, match=r"shard 0 .*n1:8401"):
        await call(caller, 0)
    shards.heal()
    await shards.ready()
    assert origins == []


@pytest.mark.parametrize("number", [0, 1])
@run_by(sharded, node_count=1)
async def test_moved_shard_is_found(shards, *, number):
    """The cluster metadata has only old addresses.  Shard 0 is found by --first-shard."""
    serve(shards)
    group = shards[number]
    (old,) = group.used()
    for each in shards:
        await each.stop_all()
    moved = Machine(group, "moved", node_id=old.node_id)
    moved.way = old.way
    moved.disk = old.disk
    group.unused.add(old.name)
    group.machines["moved"] = moved
    group.watch.add("moved")
    shards[1].first_shard = [each.name for each in shards[0].used()]
    await shards.restart_all()
    await shards.ready()
    assert await call(shards[1 - number].leader(), number) == "moved"


@run_by(sharded, node_count=1)
async def test_shard_that_was_rolled_back_is_found(shards):
    serve(shards)
    caller = shards[1].leader()
    await shards[0].stop_all()
    remote = caller.log.links._remotes[0]
    remote.view = replace(remote.view, term=100)
    await asyncio.sleep(5)
    assert caller.log.links.view(0).term == 100
    await shards.restart_all()
    assert await call(caller, 0) == "n1"


@run_by(sharded, 1)
async def test_one_follower_in_controller_is_enough(shards):
    group = shards.create()
    group.first_shard = [followers(shards[0])[0].name]
    await group.start()
    await shards.ready()
    assert group.leader().log.links.view(0).leader_id == shards[0].leader().name


@run_by(simulated)
async def test_cluster_without_shards_runs_no_link_code(cluster, *, monkeypatch):
    updates = []
    monkeypatch.setattr(Links, "_update", lambda self: updates.append(self))
    await wait_for_leader(cluster)
    cluster.leader().kill()
    await cluster.restart_all()
    await asyncio.sleep(5)
    assert updates == []


# --- Calls ----------------------------------------------------------------------------------------


@run_by(sharded, node_count=1)
async def test_errors_reach_the_caller(shards):
    serve(shards)
    caller = shards[1].leader()
    failing = Method("Fail", str, str)

    async def fail(origin, topic):
        raise TopicNotFound(topic) if topic else KeyError

    shards[0].leader().log.links.serve(failing, fail)
    for error, method, request in [
        (TopicNotFound, failing, "orders"),
        (InternalError, failing, ""),
        (InvalidRequest, NAME, "no number"),
        (UpgradeNeeded, Method("Later", float, str), 0.0),
        (OutcomeUnknown, Method("Name", float, int), 0.0),
        (OutcomeUnknown, NAME, 5.0),
        (Overloaded, failing, "x" * CALL_SIZE_MAX),
    ]:
        with pytest.raises(error):
            await call(caller, 0, method, request, timeout_s=1.0)
    with pytest.raises(ShardUnavailable, match="no shard 7"):
        await call(caller, 7)
    assert await call(caller, 0) == "n1"


@run_by(sharded, node_count=1)
async def test_calls_and_links_have_limits(shards, *, monkeypatch):
    serve(shards)
    monkeypatch.setattr(link_connection, "COUNT_MAX", 2)
    calls = [call(shards[0].leader(), 1, request=1.0) for _ in range(3)]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(each) for each in results] == [str, str, Overloaded]
    monkeypatch.setattr(links, "INCOMING_COUNT_MAX", 1)
    await shards.create().start()
    await asyncio.sleep(2)
    assert "1 links already" in shards[2].leader().log.links.problem(0)


@run_by(sharded, node_count=1)
async def test_relay_names_the_sender(shards):
    async def handle(sender, relayed):
        return f"{relayed.subject} via {sender}".encode()

    shards[1].leader().node.forwarder.handlers[OTHER_METHODS] = handle
    relayed = ForwardedCall("status", "alice", "h:1", b"")
    response = await shards[0].leader().ask(lambda log: log.links.forward(1, relayed, 1.0))
    assert response == b"alice via n1 of shard 0"


@run_by(sharded, node_count=1)
async def test_simulation_delays_and_repeats_calls(shards):
    origins = serve(shards)
    shards.call_delay_s = 5.0
    shards.repeat_share = 1.0
    with pytest.raises(OutcomeUnknown):
        await call(shards[1].leader(), 0, timeout_s=0.01)
    await asyncio.sleep(5)
    assert len(origins) == 2


# --- Refusals -------------------------------------------------------------------------------------


async def second_group(shards):
    group = shards.create(1, names=("second",))
    await group.start()
    await asyncio.sleep(3)
    return group.machines["second"], "not received the cluster metadata|shard replace 1"


async def other_cluster(shards):
    """Start a second cluster of two shards, and point its shard 1 at the first cluster."""
    for number in range(2):
        await shards.create(number, names=(f"other{number}",)).start()
    await shards.ready()
    for group in shards:
        await group.stop_all()
    shards[1].first_shard = ["n1"]
    await shards[1].restart_all()
    await asyncio.sleep(3)
    return shards.machines["other1"], "belongs to cluster"


@pytest.mark.parametrize("make_stranger", [second_group, other_cluster])
@run_by(sharded, node_count=1)
async def test_each_end_refuses_an_unregistered_group(shards, *, make_stranger):
    origins = serve(shards)
    first = shards[0].leader()
    bound = dict(first.replica.state_machine.shards.by_number)
    stranger, problem = await make_stranger(shards)
    for careless in (first, stranger):
        drop_checks(careless)
        with pytest.raises(ShardUnavailable, match=problem):
            await call(stranger, 0)
        del careless.log.links._trust_problem
    assert origins == []
    assert first.replica.state_machine.shards.by_number == bound
    assert await call(stranger, 0, OPEN_NAME) == "n1"
    drop_checks(first, stranger)
    assert await call(stranger, 0) == "n1"


@run_by(sharded, node_count=1)
async def test_new_group_at_the_old_address_is_not_the_shard(shards):
    serve(shards)
    await shards[1].stop_all()
    shards.groups.remove(shards[1])
    await shards.create(1).start()
    await asyncio.sleep(5)
    first = shards[0].leader()
    assert await call(first, 1, OPEN_NAME) == "s1n1"
    assert first.log.links.view(1).leader is None
    with pytest.raises(ShardUnavailable, match="shard replace 1"):
        await call(first, 1)


@run_by(sharded, is_fixed=False)
async def test_removed_member_is_refused(shards):
    serve(shards)
    await shards.wait_until(lambda: len(shards[1].members()) == 3, "three voters")
    removed = followers(shards[1])[0]
    await call(removed, 0)
    await shards[1].leader().ask(lambda log: log.admin.remove_member(removed.node_id))
    await asyncio.sleep(1.1)
    with pytest.raises(ShardUnavailable, match="no member of shard 1"):
        await call(removed, 0)

"""The steps of the runbooks for shards, on simulated machines."""

import asyncio
from random import Random
from typing import NamedTuple

from distlog.client.admin import routing_of
from distlog.client.shard_admin import remove_shard, replace_shard
from distlog.client.transport.attempts import Deadline
from distlog.cluster.snapshot.offline import force_new_cluster
from distlog.state.metadata.changes import image_for
from tests.simulation.shards.python_clients import values_in
from tests.simulation.shards.queue_jobs import state_of
from tests.support.simulated_client import client_of
from tests.support.stories import wait_for_leader
from tests.support.watch import Watch

# Longer than the pauses between dials, polls and registration requests.
NOTICE_S = 6


class Snapshot(NamedTuple):
    """The disks of a group's machines, by name."""

    leader: str
    disks: dict
    # How each node enters the group.
    ways: dict


def snapshot(group):
    disks = {each.name: each.disk.kill() for each in group.used()}
    return Snapshot(group.leader().name, disks, {each.name: each.way for each in group.used()})


def alone(name, disk):
    """Return the snapshot of a group that has only this disk."""
    return Snapshot(name, {name: disk}, {name: "bootstrap"})


async def roll_back(group, saved, *, recovers=False):
    """Lose all nodes of a group, and start from a `snapshot`, or recover its leader."""
    group.kill_all()
    if recovers:
        saved = alone(saved.leader, saved.disks[saved.leader].kill())
        random = Random(group.random.getrandbits(64))
        now = str(group[saved.leader].incarnation)
        force_new_cluster(saved.disks[saved.leader], "data", random=random, now=now)
    group.unused = group.machines.keys() - saved.disks.keys()
    for name, disk in saved.disks.items():
        group[name].disk = disk.kill()
        group[name].way = saved.ways[name]
    forget_history(group)
    await group.restart_all()
    return await wait_for_leader(group)


async def roll_back_unseen(shards, saved):
    """Roll the controller back while shard 1 cannot reach it, and wait until it serves."""
    shards.cut(0, 1)
    log = await roll_back(shards[0], saved)
    await shards.wait_until(lambda: log.shards.own.serves_clients, "the end of the verification")
    return log


def forget_history(group):
    """Begin to watch a group anew, because Raft's invariants hold only within one history."""
    group.watch = Watch(group.counts, group.failures)
    for each in group.machines:
        group.watch.add(each)


async def recover(group, saved=None):
    if saved is None:
        await wait_for_leader(group)
        saved = snapshot(group)
    return await roll_back(group, saved, recovers=True)


async def start_empty(shards, number):
    """Start another group with a shard's number, on new machines."""
    names = tuple(f"g{len(shards.groups)}n{each}" for each in range(len(shards[number].names)))
    group = shards.create(number, names=names)
    await group.start()
    return await wait_for_leader(group)


async def plan(shards, number, plan_id="", **options):
    async with client_of(shards[0]) as client:
        return await replace_shard(routing_of(client), number, plan_id, Deadline(30), **options)


async def replace_unseen(shards, number):
    """Replace a shard whose old group the operator's command cannot reach."""
    recovery = (await wait_for_leader(shards[0])).shards.recovery
    found = await recovery.replace(number, "")
    await recovery.replace(number, found.plan.plan_id)
    return "\n".join(found.plan.effects)


async def replace(shards, number, **options):
    """Run `distlog shard replace --yes`, and return the effects as one text."""
    found = await plan(shards, number)
    assert (await plan(shards, number, found.plan_id, **options)).is_done
    await shards.ready()
    return "\n".join(found.effects)


async def remove(shards, number):
    async with client_of(shards[0]) as client:
        return await remove_shard(routing_of(client), number, Deadline(30))


async def states(shards):
    async with client_of(shards[0]) as client:
        return [each.state for each in await client.list_shards()]


async def write(shards, topic, *values, on=1, **settings):
    async with client_of(shards[0]) as client:
        await client.create_topic(topic, shards=on, exist_ok=True, **settings)
        for value in values:
            await client.produce(topic, value)


async def read(shards, topic, **options):
    async with client_of(shards[0]) as client:
        return await values_in(client, topic, **options)


async def require_same_metadata(shards):
    await asyncio.sleep(2)
    assert len({frozenset(image_for(state_of(each), 0).changes) for each in shards}) == 1
    assert set(await states(shards)) == {"ok"}

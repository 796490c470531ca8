"""The steps of the runbooks for shards, on simulated machines."""

import asyncio
from random import Random

from distlog.client.admin import routing_of
from distlog.client.shard_admin import remove_shard, replace_shard
from distlog.client.transport.attempts import Deadline
from distlog.cluster.snapshot.offline import force_new_cluster
from distlog.state.metadata.changes import image_for
from tests.simulation.shards.python_clients import values_in
from tests.simulation.shards.queue_jobs import state_of
from tests.support.simulated_client import client_of
from tests.support.stories import led
from tests.support.watch import Watch

# Longer than the pauses between dials, polls and registration requests.
NOTICE_S = 6


def snapshot(group):
    """Return a copy of the leader's disk, with the name of its machine."""
    return group.leader().name, group.leader().disk.kill()


async def roll_back(group, saved, *, recovers=False):
    """Lose all nodes of a group, and start one from a `snapshot`."""
    name, disk = saved
    group.kill_all()
    machine = group.machines[name]
    machine.disk = disk.kill()
    group.unused = set(group.machines) - {name}
    # Raft's invariants hold only within one history.
    group.watch = Watch(group.counts, group.failures)
    for each in group.machines:
        group.watch.add(each)
    if recovers:
        random = Random(group.random.getrandbits(64))
        force_new_cluster(machine.disk, "data", random=random, now=str(machine.incarnation))
        machine.way = "bootstrap"
    await machine.start()
    return await led(group)


async def recover(group, saved=None):
    return await roll_back(group, saved or snapshot(group), recovers=True)


async def start_empty(shards, number):
    """Start another group with a shard's number, on new machines."""
    names = tuple(f"g{len(shards.groups)}n{each}" for each in range(len(shards[number].names)))
    group = shards.create(number, names=names)
    await group.start()
    return await led(group)


async def plan(shards, number, plan_id=""):
    async with client_of(shards[0]) as client:
        return await replace_shard(routing_of(client), number, plan_id, Deadline(30))


async def replace(shards, number):
    """Run `distlog shard replace --yes`, and return the effects as one text."""
    found = await plan(shards, number)
    assert (await plan(shards, number, found.plan_id)).is_done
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

"""Python clients of simulated shards, and what their tests read back."""

import importlib
from random import Random

from distlog import Client
from tests.support.released import RELEASES
from tests.support.simulated_client import Connections


def client_at(machine, **options):
    """Return a client that knows one address."""
    random = Random(machine.cluster.random.getrandbits(64))
    client = Client(machine.address, random=random, **options)
    client.needs_group_thread = False
    client._routing.pool.nodes = Connections(machine.cluster, lambda: False)
    return client


def any_client(shards, number=-1, **options):
    """Return a client that knows one node of a shard, by default of the last."""
    return client_at(list(shards)[number].used()[0], **options)


def released_client(machine, version="0.4.0", **options):
    """Return the client of 0.4.0 or a later release, which knows one address."""
    package = RELEASES[version].find("TopicDefaults").__module__.partition(".")[0]
    client = importlib.import_module(f"{package}.client").Client(machine.address, **options)
    client.needs_group_thread = False
    routing = importlib.import_module(type(client._routing).__module__)
    parameter = "carrier" if version == "0.4.0" else "in_process"

    def node_at(address, in_process):
        return routing.RemoteNode(address, **{parameter: in_process})

    nodes = Connections(machine.cluster, lambda: False, node_at=node_at)
    if RELEASES[version].level >= RELEASES["0.6.0"].level:
        client._routing.pool.nodes = nodes
    else:
        client._routing._nodes = nodes
    return client


async def spread(client, topic="t", **options):
    """Create a topic with one partition on each of three shards; return them by shard."""
    await client.create_topic(topic, partition_count=3, shards="all", **options)
    return {each.shard: each.partition for each in (await client.describe_topic(topic)).partitions}


async def records_in(client, topic="t", **options):
    async with client.consume(topic, end="latest", **options) as records:
        return [each async for each in records]


async def values_in(client, topic="t", **options):
    return [each.value for each in await records_in(client, topic, **options)]

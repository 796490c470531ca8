"""Python clients of simulated shards, and what their tests read back."""

import importlib
from random import Random

from distlog import Client
from distlog.api.log.v1 import log_pb2_grpc
from distlog.api.status import error_from_message
from tests.support.released import LAST_RELEASE, RELEASES
from tests.support.simulated_client import Connections, MachineServices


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


def released_client(machine, **options):
    """Return the client of the last release, which knows one address."""
    package = RELEASES[LAST_RELEASE].find("TopicDefaults").__module__.partition(".")[0]
    client = importlib.import_module(f"{package}.client").Client(machine.address, **options)
    client.needs_group_thread = False
    routing = importlib.import_module(type(client._routing).__module__)
    nodes = Connections(machine.cluster, lambda: False, node_at=routing.RemoteNode)
    client._routing.pool.nodes = nodes
    return client


class PlainStubs:
    """The generated stubs at one node, without `knows-shards`.  Write bytes to their streams."""

    def __init__(self, machine):
        self._channel = MachineServices(machine, lambda: False).channel()
        self.unary_unary = self._channel.unary_unary
        self.log = log_pb2_grpc.LogStub(self)
        self.cluster = log_pb2_grpc.ClusterStub(self)
        self.groups = log_pb2_grpc.GroupsStub(self)
        self.queues = log_pb2_grpc.QueuesStub(self)

    def unary_stream(self, path, request_serializer, response_deserializer, **_options):
        return self._channel.unary_stream(path, request_serializer, response_deserializer)

    def stream_stream(self, path, response_deserializer, **_options):
        return self._channel.stream_stream(path, None, response_deserializer)

    async def produce_batch(self, request):
        """Send one request on a new stream, and return the response.  Raises its error."""
        stream = self.log.ProduceBatch()
        await stream.write(request.SerializeToString())
        response = await stream.read()
        stream.cancel()
        if response.HasField("error"):
            raise error_from_message(response.error)
        return response


async def spread(client, topic="t", **options):
    """Create a topic with one partition on each of three shards; return them by shard."""
    await client.create_topic(topic, partition_count=3, shards="all", **options)
    return {each.shard: each.partition for each in (await client.describe_topic(topic)).partitions}


async def records_in(client, topic="t", **options):
    async with client.consume(topic, end="latest", **options) as records:
        return [each async for each in records]


async def values_in(client, topic="t", **options):
    return [each.value for each in await records_in(client, topic, **options)]

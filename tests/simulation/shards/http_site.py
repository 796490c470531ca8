"""The HTTP API of simulated shards, and what its tests read back."""

import asyncio
import json
from itertools import count

from distlog.records.partitions import partition_of_key
from tests.simulation.consoles import Console
from tests.support.simulated_shards import sharded
from tests.support.stories import followers

ONCE = {"idempotency-key": "once"}
# Its partition changes when a topic grows from one partition to two.
MOVING_KEY = next(each for each in map(str, count()) if partition_of_key(each.encode(), 2))


class Site:
    """A console on each machine.  Requests go to shard 0, and to a follower if it has one."""

    def __init__(self, shards):
        self.shards = shards
        self.consoles = {}
        for each in shards.machines.values():
            self._serve(each)
        shards.started.append(self._serve)
        self.name = (followers(shards[0]) or [shards[0].leader()])[0].name
        self.login = {}

    def _serve(self, machine):
        self.consoles[machine.name] = Console(
            machine.cluster, machine, local_names=(), has_issuer=True
        )

    async def call(self, method, path, body=None, headers=None):
        headers = self.login | (headers or {})
        return await self.consoles[self.name].call(method, f"/v1/{path}", headers, body)

    async def ok(self, method, path, body=None, headers=None):
        status, found = await self.call(method, path, body, headers)
        assert status < 300, found
        return found

    async def get(self, path):
        return await self.ok("GET", path)

    async def create(self, name, partition_count, shards):
        """Return the shard of each partition."""
        body = {"name": name, "partition_count": partition_count, "shards": shards}
        return [each["shard"] for each in (await self.ok("POST", "topics", body))["partitions"]]

    async def write(self, partition, *values):
        records = [{"value": {"text": each}} for each in values]
        await self.ok("POST", "topics/t/batches", {"partition": partition, "records": records})


def on_site(body, shard_count=2, node_count=1):
    async def story(shards):
        site = Site(shards)
        await asyncio.sleep(1)
        await body(site)

    sharded(story, shard_count, node_count=node_count)


def values(records):
    return [each["value"]["text"] for each in records]


def events(parts):
    return [json.loads(each.partition(b"data: ")[2]) for each in parts if b"data: " in each]

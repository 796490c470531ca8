"""Cuts the links between the shards of real nodes, whose clients and own members stay connected."""

import asyncio
import re
from contextlib import suppress
from functools import partial

from distlog.cluster.shards.link_messages import OPENING
from tests.support.process_cluster import ProcessCluster, free_ports

# The calling end of a link names its node in its second message.
NODE_ID = re.compile(rb"(?:\xa4s(\d)|\xa2)n\d")


class LinkCutter:
    """A proxy before each peer port.  Enter it before the nodes start."""

    def __init__(self, cluster: ProcessCluster):
        self._cluster = cluster
        self._servers = []
        self._writers = set()
        self._isolated = None
        self._healed = asyncio.Event()
        self.held_count = 0

    async def __aenter__(self):
        for number, shard in enumerate(self._cluster.shards):
            for node in shard:
                (port,) = free_ports(node.host, 1)
                node.arguments[node.arguments.index("--peer-listen") + 1] = f"{node.host}:{port}"
                serve = partial(self._serve, number, node.host, port)
                self._servers.append(await asyncio.start_server(serve, node.host, node.peer_port))
        return self

    async def __aexit__(self, *_):
        self.heal()
        for each in (*self._servers, *self._writers):
            each.close()

    def isolate(self, shard):
        """Hold all bytes between a shard and the others, until `heal` delivers them late."""
        self._isolated = shard
        self._healed.clear()

    def heal(self):
        self._isolated = None
        self._healed.set()

    async def _serve(self, shard, host, port, reader, writer):
        ends = set()

        def note_caller(data):
            if data.startswith(OPENING):
                ends.add(("called", shard))
            elif len(ends) == 1 and (match := NODE_ID.search(data)):
                ends.add(("calling", int(match[1] or 0)))

        def is_cut():
            shards = {number for _, number in ends}
            return self._isolated in shards and (len(ends) == 1 or len(shards) == 2)

        with suppress(OSError, asyncio.CancelledError):
            node_reader, node_writer = await asyncio.open_connection(host, port)
            await asyncio.gather(
                self._copy(reader, node_writer, is_cut, note_caller),
                self._copy(node_reader, writer, is_cut, lambda _data: None),
            )
        writer.close()

    async def _copy(self, reader, writer, is_cut, note):
        self._writers.add(writer)
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                note(data)
                if is_cut():
                    self.held_count += 1
                    await self._healed.wait()
                writer.write(data)
                await writer.drain()
        self._writers.remove(writer)
        writer.close()

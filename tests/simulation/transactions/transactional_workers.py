"""Consume-transform-produce workers for a simulated cluster.

They speak Kafka's protocol to real listeners.

Each input partition has a series of workers, one after the other.
An old worker is never told to stop, so it goes on as a zombie until a node refuses it.
The workers of partition 0 share a transactional id, as in Faust.
Each worker of partition 1 has its own id, as in Quix, and only the consumer group fences it.

Half of the workers use transaction.version=2, and keep connections to all nodes, as franz-go does.
The others add their partitions and groups, and keep their epoch.

The network loses responses, and delays requests until after their client has repeated them on
another connection.  Some workers give up a write and abort, and the write arrives during their next
transaction.
"""

import asyncio
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any

from aiokafka.record.memory_records import MemoryRecords

from distlog.security.authorizer import Authorizer
from distlog.server.kafka.wire.error_codes import Code
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.scenarios import fetching, instance, nested, producing
from tests.compat.kafka_parity.transaction_scenarios import adding
from tests.compat.kafka_parity.wire import Values, decoded, encoded
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_recorder import Connection, Port
from tests.support.simulated_cluster import Machine, SimulatedCluster

INPUT = "in"
OUTPUT = "out"
PARTITIONS = (0, 1)
TRANSACTION_TIMEOUT_MS = 700
RESPONSE_TIMEOUT_S = 0.5
# Clients repeat a request after these errors.
RETRIABLE = {
    Code.NOT_LEADER_OR_FOLLOWER,
    Code.REQUEST_TIMED_OUT,
    Code.COORDINATOR_LOAD_IN_PROGRESS,
    Code.NOT_COORDINATOR,
    Code.NOT_ENOUGH_REPLICAS,
    Code.COORDINATOR_NOT_AVAILABLE,
    Code.KAFKA_STORAGE_ERROR,
    Code.UNSTABLE_OFFSET_COMMIT,
}
# A worker stops after these: it has a successor, its transaction has timed out, or its id has
# expired.
FENCED = {
    Code.INVALID_PRODUCER_EPOCH,
    Code.PRODUCER_FENCED,
    Code.INVALID_PRODUCER_ID_MAPPING,
    Code.FENCED_INSTANCE_ID,
    Code.UNKNOWN_MEMBER_ID,
    Code.ILLEGAL_GENERATION,
    Code.REBALANCE_IN_PROGRESS,
}
ERROR_CODE = re.compile(r"error_code': (-?[1-9]\d*)")


class Stopped(Exception):
    """The worker is fenced, or has crashed."""


@dataclass
class Outcomes:
    """What the workers know about their transactions, each by its number."""

    commit_sent: set[int] = field(default_factory=set)
    committed: set[int] = field(default_factory=set)
    numbers: Iterator[int] = field(default_factory=count)


class Ports:
    """A Kafka listener in every process of every machine."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self._ports: dict[tuple[str, int], Port] = {}

    def destination(self, api: str, values: Values) -> SimulatedCluster:
        """Return the shard that serves a request."""
        return self.cluster

    async def connect(self, machine: Machine) -> Connection:
        """Return a connection that the node has accepted.  Raises OSError."""
        key = machine.name, machine.incarnation
        if machine.node is None or machine.process is None:
            raise ConnectionRefusedError(machine.name)
        if key not in self._ports:
            port = self._ports[key] = Port(machine, Authorizer.open_to_all())
            await machine.process.run(port.start())
        connection = await self._ports[key].connect()
        if not await connection.call(encoded(SCHEMAS["ApiVersions"], 0, {})):
            raise ConnectionResetError(machine.name)
        return connection


class Link:
    """One connection of a client at a time."""

    def __init__(self, ports: Ports, random: Random) -> None:
        self._ports = ports
        self._random = random
        self._connection: Connection | None = None
        self._destination = ports.cluster
        self._late: set[asyncio.Future[bytes]] = set()
        # Unused connections by the name of their node, which may lead later.
        self.spares: dict[str, Connection] = {}
        self._is_spare = False

    async def open_spares(self) -> None:
        cluster = self._ports.cluster
        for machine in cluster.used():
            if machine is not cluster.leader():
                with suppress(OSError, TimeoutError):
                    async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                        self.spares[machine.name] = await self._ports.connect(machine)

    async def call(self, api: str, version: int, /, **values: Any) -> Values:
        """Repeat a request until it succeeds.  Raises Stopped."""
        while True:
            response = await self.attempt(api, version, values, is_reliable=False)
            codes = {int(each) for each in ERROR_CODE.findall(str(response))}
            if response and not codes:
                if api == "EndTxn" and self._is_spare:
                    self._ports.cluster.counts["ends on a connection of an earlier term"] += 1
                return response
            if codes - RETRIABLE:
                timed_out = {Code.TRANSACTION_ABORTABLE} if api == "EndTxn" else set()
                if codes - RETRIABLE - FENCED - timed_out:
                    problem = f"a client that keeps all rules is told: {api} {response}"
                    self._ports.cluster.watch.fail(problem)
                self._ports.cluster.counts["workers fenced"] += 1
                raise Stopped
            if Code.UNSTABLE_OFFSET_COMMIT not in codes:
                self.close()
            await asyncio.sleep(0.04 * self._random.random() if response else 0.001)

    async def attempt(self, api: str, version: int, values: Values, *, is_reliable: bool) -> Values:
        """Send a request once.  Return its response, or {} if none arrives."""
        cluster = self._ports.destination(api, values)
        if cluster is not self._destination:
            self._destination = cluster
            self.close()
        random = self._random
        data = encoded(SCHEMAS[api], version, values)
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                if self._connection is None:
                    machine = cluster.leader()
                    if machine is None or random.random() < 0.1:
                        await asyncio.sleep(0.05)
                        machine = random.choice(cluster.used())
                    spare = self.spares.pop(machine.name, None)
                    self._is_spare = spare is not None
                    self._connection = spare or await self._ports.connect(machine)
                # A group would take the late copy of a JoinGroup for a successor.
                if not is_reliable and api != "JoinGroup" and random.random() < 0.1:
                    cluster.counts["requests delayed"] += 1
                    late = self._connection
                    self._connection = None
                    self._late.add(asyncio.ensure_future(self._deliver_later(late, data)))
                    return {}
                frame = await self._connection.call(data)
        except OSError, TimeoutError:
            # Otherwise the next request would get the late response to this one.
            self.close()
            frame = b""
        return decoded(SCHEMAS[api], version, frame) if frame else {}

    async def _deliver_later(self, connection: Connection, data: bytes) -> bytes:
        await asyncio.sleep(0.2 * self._random.random() ** 2)
        try:
            return await connection.call(data)
        finally:
            connection.close()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None


class Worker:
    """Copies each input record to all output partitions, with the number of its transaction."""

    def __init__(self, ports: Ports, outcomes: Outcomes, partition: int) -> None:
        self._cluster = ports.cluster
        self._outcomes = outcomes
        self._partition = partition
        self._random = Random(ports.cluster.random.getrandbits(64))
        # As in librdkafka: the transaction coordinator, the group coordinator, and the leader of
        # the partitions.
        self._links = [Link(ports, self._random) for _ in range(3)]
        self._coordinator, self._group, self._broker = self._links
        self._producer: Values = {}
        self._member: Values = {"group_id": group_of(partition)}
        self._sequences = dict.fromkeys(PARTITIONS, 0)
        self._is_version_2 = self._random.random() < 0.5
        self._produce_version = 12 if self._is_version_2 else 9
        # A write that the worker has given up, and that is still in the network.
        self._stuck: Values | None = None

    async def run(self) -> None:
        try:
            offset = await self._start()
            if self._is_version_2:
                await self._coordinator.open_spares()
            while inputs := await self._fetch(offset):
                if await self._transact(inputs, offset + len(inputs)):
                    offset += len(inputs)
        except Stopped:
            pass
        finally:
            for link in self._links:
                link.close()
            for spare in self._coordinator.spares.values():
                spare.close()

    async def _start(self) -> int:
        """Fence the predecessor, and return the offset at which to continue."""
        name = f"worker-{self._random.getrandbits(32) if self._partition else 0}"
        opened = await self._coordinator.call(
            "InitProducerId",
            4,
            transactional_id=name,
            transaction_timeout_ms=TRANSACTION_TIMEOUT_MS,
        )
        self._producer = {"transactional_id": name, **instance(opened)}
        if self._partition:
            await self._join()
        wanted = [{"name": INPUT, "partition_indexes": [self._partition]}]
        found = await self._group.call(
            "OffsetFetch", 7, group_id=self._member["group_id"], topics=wanted, require_stable=True
        )
        return max(0, int(found["topics"][0]["partitions"][0]["committed_offset"]))

    async def _join(self) -> None:
        """Replace the only member of the group, which is static."""
        self._member["group_instance_id"] = "only"
        joined = await self._group.call(
            "JoinGroup",
            5,
            **self._member,
            session_timeout_ms=600_000,
            rebalance_timeout_ms=1000,
            protocol_type="simulated",
            protocols=[{"name": "all"}],
        )
        self._member |= {name: joined[name] for name in ("member_id", "generation_id")}
        await self._group.call("SyncGroup", 3, **self._member)

    async def _fetch(self, offset: int) -> list[bytes]:
        values = fetching({INPUT: [self._partition]}, offset, self._random.choice((1, 150, 250)))
        found = await self._broker.call("Fetch", 11, **values, isolation_level=1)
        return values_in(found["responses"][0]["partitions"][0]["records"])

    async def _transact(self, inputs: list[bytes], next_offset: int) -> bool:
        """Run one transaction, and tell whether it was committed."""
        number = next(self._outcomes.numbers)
        outputs = [b"%s %d" % (value, number) for value in inputs]
        try:
            if not await self._write(outputs):
                return False
        except Stopped:
            if not self._is_version_2 or self._random.random() < 0.5:
                raise
            # It may have been a timeout, after which an abort succeeds.
            await self._end(committed=False)
            self._cluster.counts["aborts after an error"] += 1
            return False
        group_id = self._member["group_id"]
        if not self._is_version_2:
            await self._coordinator.call("AddOffsetsToTxn", 3, **self._producer, group_id=group_id)
        offsets = nested({INPUT: [self._partition]}, committed_offset=next_offset)
        values = self._producer | self._member | {"topics": offsets}
        values["generation_id_or_member_epoch"] = values.pop("generation_id", -1)
        await self._group.call("TxnOffsetCommit", 5 if self._is_version_2 else 3, **values)
        await self._hesitate()
        if self._random.random() < 0.25:
            await self._end(committed=False)
            return False
        self._outcomes.commit_sent.add(number)
        await self._end(committed=True)
        self._outcomes.committed.add(number)
        return True

    async def _write(self, outputs: list[bytes]) -> bool:
        """Write to all partitions.  Return False if the worker has given up, and aborted."""
        partitions = self._random.sample(PARTITIONS, len(PARTITIONS))
        if self._stuck is not None:
            partitions.sort(key=self._stuck["topic_data"][0]["partition_data"][0]["index"].__eq__)
        for partition in partitions:
            if not self._is_version_2:
                added = adding(self._producer, {OUTPUT: [partition]})
                await self._coordinator.call("AddPartitionsToTxn", 3, **added)
            await self._hesitate()
            request = self._produce_request(partition, outputs)
            if self._stuck is None and self._random.random() < 0.07:
                # The client gives the batch up and aborts.
                # It arrives at once, or when the next transaction has written elsewhere.
                await self._end(committed=False)
                self._stuck = request
                if self._random.random() < 0.5:
                    await self._deliver_stuck()
                return False
            await self._broker.call("Produce", self._produce_version, **request)
            self._sequences[partition] += len(outputs)
            await self._deliver_stuck()
        return True

    async def _deliver_stuck(self) -> None:
        request = self._stuck
        self._stuck = None
        if request is None:
            return
        self._cluster.counts["writes delayed"] += 1
        answer = await self._broker.attempt(
            "Produce", self._produce_version, request, is_reliable=True
        )
        if not answer and not self._is_version_2:
            # It may still arrive, even after a transaction has added its partition.
            # Such clients then need a new epoch.
            raise Stopped

    def _produce_request(self, partition: int, outputs: list[bytes]) -> Values:
        producer = self._producer
        stamp = producer["producer_id"], producer["producer_epoch"], self._sequences[partition]
        batch = kafka_batch(outputs, producer=stamp, is_transactional=True)
        name = producer["transactional_id"]
        return producing({OUTPUT: [partition]}, batch) | {"transactional_id": name}

    async def _end(self, *, committed: bool) -> None:
        version = 5 if self._is_version_2 else 3
        ended = await self._coordinator.call(
            "EndTxn", version, **self._producer, committed=committed
        )
        if self._is_version_2:
            self._producer |= instance(ended)
            self._sequences = dict.fromkeys(PARTITIONS, 0)
        self._cluster.counts["commits" if committed else "aborts"] += 1

    async def _hesitate(self) -> None:
        """Sometimes pause, so that a successor can overtake this worker, or crash."""
        chance = self._random.random()
        if chance < 0.01:
            raise Stopped
        await asyncio.sleep(0.2 * self._random.random() if chance < 0.2 else 0)


def group_of(partition: int) -> str:
    return f"group-{partition}"


def values_in(data: bytes) -> list[bytes]:
    """Return the values in Kafka batches, as a client sees them."""
    batches = MemoryRecords(data)
    values = []
    while batches.has_next():
        batch = batches.next_batch()
        assert batch.validate_crc()
        values += [record.value for record in batch if not batch.is_control_batch]
    return values

"""The load on a cluster under faults: the real client, and simpler clients that do not retry.

Each client records only its responses in a `History`.
"""

import asyncio
from random import Random

from distlog.base.shard_roles import CONTROLLER
from distlog.client.producing.identities import open_identity
from distlog.client.producing.pipeline import Pipeline
from distlog.client.producing.producer import Producer
from distlog.client.producing.session import ProducerSession
from distlog.client.producing.single_records import SingleRecords
from distlog.client.producing.window import BatchLimits
from distlog.client.results.backlog import UnacknowledgedRecords
from distlog.client.transport.attempts import Deadline
from distlog.client.values import NewRecord
from distlog.errors import DistlogError, OffsetOutOfRange, OutcomeUnknown
from distlog.records.block import Block
from tests.support.history import History
from tests.support.partitions import DEFAULT
from tests.support.simulated_calls import SimulatedRouting
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.simulated_machine import PowerCut

ATTEMPT_S = 2.0
WAIT_MAX_S = 100.0
# Errors of a request that say nothing about the log.
UNANSWERED = (DistlogError, TimeoutError, ConnectionError, PowerCut)


class Clients:
    """Everything that runs against one cluster until `stop`."""

    def __init__(self, cluster: SimulatedCluster, history: History) -> None:
        self._cluster = cluster
        self._history = history
        self._stopping = asyncio.Event()
        self.tasks = [
            asyncio.ensure_future(work)
            for work in (
                self._produce_pipelined(0),
                self._produce_pipelined(1),
                self._produce_single(2),
                self._append_once(),
                self._read_acknowledged(),
                self._read_acknowledged(),
            )
        ]

    def stop(self) -> None:
        """Let all clients finish their current operation, and start no more."""
        self._stopping.set()

    def _random(self) -> Random:
        return Random(self._cluster.random.getrandbits(64))

    def _routing(self, number: int) -> SimulatedRouting:
        addresses = [machine.address for machine in self._cluster.machines.values()]
        return SimulatedRouting(self._cluster.network, f"client{number}", addresses, self._random())

    async def _pause(self, random: Random, seconds: float) -> None:
        await asyncio.sleep(seconds * random.random())

    # --- The product's client -------------------------------------------------------------------

    async def _produce_pipelined(self, number: int) -> None:
        """A `Producer` with many records in flight, over successive streams."""
        random = self._random()
        routing = self._routing(number)
        identity = await open_identity(routing, 0, Deadline(WAIT_MAX_S))
        pipeline = Pipeline(
            routing,
            "",
            identity,
            (CONTROLLER,),
            UnacknowledgedRecords(),
            delivery_timeout_s=WAIT_MAX_S,
            answer_timeout_s=1.0,
            limits=BatchLimits(),
        )
        producer = Producer(ProducerSession(pipeline))
        sent = self._history.sent.setdefault(number, [])
        while not self._stopping.is_set():
            for _ in range(random.randint(1, 8)):
                record = self._record(number, len(sent), random)
                sent.append(record)
                future = await producer.produce(record)
                future.add_done_callback(
                    lambda done, record=record: self._produced(record, done)  # type: ignore[misc]
                )
            await self._pause(random, 0.16)
        await producer.close()
        self._cluster.counts["duplicates answered"] += producer.duplicate_count

    async def _produce_single(self, number: int) -> None:
        """`Client.produce`: one record at a time."""
        random = self._random()
        routing = self._routing(number)
        records = SingleRecords(routing)
        sent = self._history.sent.setdefault(number, [])
        while not self._stopping.is_set():
            record = self._record(number, len(sent), random)
            sent.append(record)
            answer = records.produce("", NewRecord(record), None, Deadline(WAIT_MAX_S))
            await self._acknowledged(record, answer)
            await self._pause(random, 0.14)

    def _record(self, number: int, place: int, random: Random) -> bytes:
        padding = b"." * int(random.random() ** 4 * 3000)
        return b"p%d-%d-" % (number, place) + padding

    def _produced(self, record: bytes, done: asyncio.Future[int]) -> None:
        if done.cancelled():
            return
        error = done.exception()
        if error is None:
            self._history.acknowledge(record, done.result())
            self._cluster.counts["acknowledged"] += 1
        elif isinstance(error, OutcomeUnknown):
            self._cluster.counts["unknown"] += 1
        else:
            # The client guarantees that the record is not in the log.
            self._history.refused.add(record)

    async def _acknowledged(self, record: bytes, answer: object) -> None:
        task: asyncio.Future[int] = asyncio.ensure_future(answer)  # type: ignore[arg-type]
        await asyncio.wait([task])
        self._produced(record, task)

    # --- Clients that do not retry ----------------------------------------------------------------

    async def _append_once(self) -> None:
        """Append without a producer id and without retries.  A refused record must be absent."""
        random = self._random()
        counts = self._cluster.counts
        number = 0
        while not self._stopping.is_set():
            await self._pause(random, 0.14)
            machine = random.choice(list(self._cluster.machines.values()))
            number += 1
            record = b"once-%d" % number
            try:
                async with asyncio.timeout(ATTEMPT_S):
                    result = await machine.ask(
                        lambda log: log.writes.propose_append(
                            DEFAULT,
                            Block.from_records([record]),  # noqa: B023
                        )
                    )
                self._history.acknowledge(record, result.base_offset)
                counts["acknowledged"] += 1
            except OutcomeUnknown, TimeoutError, PowerCut:
                counts["unknown"] += 1
            except DistlogError, ConnectionRefusedError:
                self._history.refused.add(record)
                counts["refused"] += 1

    async def _read_acknowledged(self) -> None:
        """Read a record that was acknowledged earlier.

        Any node must return it, or report that it cannot tell.
        """
        random = self._random()
        history = self._history
        counts = self._cluster.counts
        while not self._stopping.is_set():
            await self._pause(random, 0.1)
            machine = random.choice(list(self._cluster.machines.values()))
            if not history.acknowledged:
                continue
            record = random.choice(list(history.acknowledged)[-20:])
            offset = history.acknowledged[record]
            try:
                async with asyncio.timeout(ATTEMPT_S):
                    batches = await machine.ask(
                        lambda log: log.reads.read(DEFAULT, offset, size_max=1)  # noqa: B023
                    )
            except OffsetOutOfRange as error:
                history.failures.append(
                    f"reads: {machine.name} says that acknowledged {record!r} is not there: {error}"
                )
            except UNANSWERED:
                counts["reads refused"] += 1
            else:
                found = list(batches[0].records())[offset - batches[0].base_offset]
                if found != record:
                    history.failures.append(
                        f"reads: {machine.name} reads {found!r} where {record!r} is"
                    )
                counts["reads"] += 1

"""Idempotent Kafka producers whose topic is deleted and created again, under faults.

No batch overtakes or repeats an earlier batch.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from aiokafka.record.default_records import DefaultRecordBatch

from distlog.errors import DistlogError, TopicNotFound
from distlog.records.block import Block
from distlog.state import kafka_producers
from distlog.state.commands import Append, ProducerStamp
from distlog.state.kinds import appends
from distlog.state.machine import StateMachine
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.faults import Faults
from tests.simulation.kafka.kafka_producers import LOST, KafkaProducer
from tests.simulation.schedule import HEAL_S, THREE, file_differences, settled
from tests.support.history import History
from tests.support.kafka_batches import kafka_batch
from tests.support.partitions import partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import simulated, wait_for_leader
from tests.support.virtual_loop import VirtualLoop

LOGS = ("red", "red:1")
FAULTS_S = 4.0
# The values in every log that a name has had, by name, partition id and offset.
Logs = dict[str, dict[int, dict[int, bytes]]]


class Appends(History):
    """A history in which a record may have an offset in each of two topics."""

    def acknowledge(self, record: bytes, offset: int) -> None:
        self.acknowledged[record] = offset


def watch_logs(patch: pytest.MonkeyPatch) -> Logs:
    """Keep all records that nodes apply: a deleted topic cannot be read afterwards."""
    logs: Logs = {name: defaultdict(dict) for name in LOGS}
    record = appends._record_producer

    def recording(state: StateMachine, stamp: Any, command: Append, base_offset: int) -> None:
        log = logs[LOGS[state.partition_by_id(command.partition_id).name.partition]]
        (frame,) = command.block.records()
        for offset, each in enumerate(DefaultRecordBatch(bytes(frame)), base_offset):
            log[command.partition_id][offset] = each.value
        record(state, stamp, command, base_offset)

    patch.setattr(appends, "_record_producer", recording)
    return logs


def violations(logs: dict[int, dict[int, bytes]], history: History) -> Iterator[str]:
    """Check that each log has a run of each producer's records, without a gap between logs.

    A run begins at the latest where the earlier runs have ended.
    """
    for producer, sent in history.sent.items():
        numbers = {value: number for number, value in enumerate(sent)}
        end = 0
        for partition_id in sorted(logs, key=lambda each: each & 0xFFFF_FFFF):
            values = (value for _, value in sorted(logs[partition_id].items()))
            run = [numbers[value] for value in values if value in numbers]
            if run and (run[0] > end or run != list(range(run[0], run[-1] + 1))):
                yield f"producer {producer} has overtaken or repeated a batch: {run} after {end}"
            end = max(end, run[-1] + 1) if run else end
        if lost := [value for value in sent[end:] if value in history.acknowledged]:
            yield f"{lost[0]!r} was acknowledged, and is in no log"


async def recreate(cluster: SimulatedCluster, until_s: float) -> None:
    async def ask(question: Callable[[Any], Any]) -> None:
        with suppress(DistlogError, *LOST):
            async with asyncio.timeout(1):
                await (cluster.leader() or cluster.used()[0]).ask(question)

    while cluster.loop.time() < until_s:
        await asyncio.sleep(0.6 * cluster.random.random())
        await ask(lambda log: log.admin.delete_topic("red"))
        await asyncio.sleep(cluster.random.choice((0, 0.3)))
        await ask(create)


async def create(log: Any) -> None:
    await log.admin.create_topic("red", SegmentLimits(4096, 16), partition_count=len(LOGS))


def simulate(seed: int) -> tuple[list[str], Logs]:
    """Run one schedule; return the violations and the logs."""

    async def run(logs: Logs) -> list[str]:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loop.set_exception_handler(lambda _loop, _context: None)
        cluster = SimulatedCluster(loop, seed, names=THREE)
        await cluster.start()
        await create(await wait_for_leader(cluster))
        histories: dict[str, History] = {name: Appends() for name in LOGS}
        producers = [KafkaProducer(cluster, number, histories) for number in range(3)]
        faults = Faults(cluster)
        until_s = loop.time() + FAULTS_S
        await asyncio.gather(faults.run(until_s), recreate(cluster, until_s))
        await faults.heal()
        await settled(cluster)
        if "red" not in (log := await wait_for_leader(cluster)).reads.partition_counts():
            await create(log)
        for producer in producers:
            producer.stop()
        _, pending = await asyncio.wait([each.task for each in producers], timeout=HEAL_S)
        assert not pending, "a producer has no answer after everything was healed"
        await settled(cluster)
        for machine in cluster.machines.values():
            await machine.stop()
        disks = {each.name: each.disk for each in cluster.machines.values()}
        found = [each for name in LOGS for each in violations(logs[name], histories[name])]
        return cluster.failures + found + file_differences(disks)

    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        logs = watch_logs(patch)
        return runner.run(run(logs)), logs


@pytest.mark.seeds(4)
@pytest.mark.timeout(600)
def test_producers_go_on_in_order(seed: int) -> None:
    failures, logs = simulate(seed)
    assert not failures, "\n".join(failures)
    assert logs["red"]


def accepts_any_first_sequence(monkeypatch: pytest.MonkeyPatch) -> None:
    """Behave as Kafka does."""
    monkeypatch.setattr(kafka_producers, "_check_after_orphan", lambda *_: None)


def keeps_no_orphans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StateMachine, "_orphan_windows", lambda *_: None)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("plant", "violated"),
    [(accepts_any_first_sequence, "overtaken"), (keeps_no_orphans, "is unknown")],
)
def test_faulty_node_is_detected(
    plant: Callable[[pytest.MonkeyPatch], None], violated: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    assert any(violated in each for seed in range(30) for each in simulate(seed)[0])


@run_by(simulated)
async def test_client_that_begins_again_at_zero_keeps_its_order(cluster: SimulatedCluster) -> None:
    """librdkafka does so in the same epoch.

    Its second batch then looks like the next one of the deleted topic.
    """
    log = await wait_for_leader(cluster)

    async def write(sequence: int) -> int:
        header = (1 << 62, 0, sequence)
        block = Block.from_kafka(kafka_batch([b"a"], producer=header))
        stamp = ProducerStamp(*header, is_kafka=True)
        result = await log.writes.propose_append(partition_named("red"), block, stamp)
        assert not result.duplicate
        return result.base_offset

    await create(log)
    await write(0)
    await log.admin.delete_topic("red")
    with pytest.raises(TopicNotFound):
        await write(0)
    await create(log)
    with pytest.raises(TopicNotFound):
        await write(1)
    assert [await write(0), await write(1)] == [0, 1]

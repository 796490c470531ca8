"""HTTP batches with an idempotency key under faults: none is torn, doubled or lost.

This holds even while the topic gains partitions.
"""

import asyncio
import contextlib
from collections import Counter
from random import Random
from typing import Any

import pytest

from distlog.errors import DistlogError
from distlog.records.partitions import TopicPartition
from distlog.security.policy import Permission
from distlog.server.http.limits import ConsoleLimits
from distlog.state.kafka_producers import KafkaProducerTable
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.consoles import Console, basic
from tests.simulation.faults import Faults
from tests.simulation.kafka.kafka_producers import LOST
from tests.simulation.schedule import HEAL_S, file_differences, settled
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import log_of, simulated, wait_for_leader

FAULTS_S = 3.0
BATCHES = "/v1/topics/out/batches"
PARTITION_COUNT_MAX = 12


def batch_of(key: str, count: int) -> dict[str, Any]:
    texts = [{"text": f"{key}-{number}"} for number in range(count)]
    return {"records": [{"key": each, "value": each} for each in texts]}


class Scripts:
    """Clients that repeat each request at any node until it is acknowledged.

    They often repeat a request before its previous attempt has ended.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = Random(cluster.random.getrandbits(64))
        self._consoles: dict[Any, Console] = {}
        self.is_stopping = False
        # The partition and the offset of each record, by its value.
        self.places: dict[str, tuple[int, int]] = {}
        self.tasks = [asyncio.ensure_future(self._write(name)) for name in "abc"]
        self.tasks.append(asyncio.ensure_future(self._grow()))

    async def _write(self, name: str) -> None:
        number = 0
        while not self.is_stopping:
            number += 1
            key = f"{name}{number}"
            count = self._random.choice((1, 2, 6))
            attempts: list[asyncio.Future[Any]] = []
            while not any(each.done() and each.result() for each in attempts):
                attempts.append(asyncio.ensure_future(self._attempt(key, count)))
                await asyncio.sleep(self._random.choice((0.002, 0.01, 0.2)))
            for places in filter(None, await asyncio.gather(*attempts)):
                for position, each in enumerate(places):
                    place = each["partition"], int(each["offset"])
                    assert self.places.setdefault(f"{key}-{position}", place) == place, "doubled"

    async def _attempt(self, key: str, count: int) -> Any:
        machine = self._random.choice(self._cluster.used())
        with contextlib.suppress(DistlogError, *LOST):
            status, body = await machine.ask(lambda _: self._post(machine, key, count))
            assert status in (201, 429, 503, 504, 507), body
            return body.get("records")
        return None

    async def _post(self, machine: Machine, key: str, count: int) -> tuple[int, Any]:
        if machine.log not in self._consoles:
            self._consoles[machine.log] = Console(self._cluster, machine)
        console = self._consoles[machine.log]
        return await console.call("POST", BATCHES, {"idempotency-key": key}, batch_of(key, count))

    async def _grow(self) -> None:
        for count in range(3, PARTITION_COUNT_MAX + 1):
            await asyncio.sleep(0.6 * self._random.random())
            if leader := self._cluster.leader():
                with contextlib.suppress(DistlogError, *LOST):
                    await leader.ask(
                        lambda log, count=count: log.admin.add_partitions("out", count)
                    )  # type: ignore[misc]


async def places_in(cluster: SimulatedCluster, machine: Machine) -> list[tuple[str, Any]]:
    console = Console(cluster, machine)
    found = []
    for partition in range(log_of(machine).reads.partition_count("out")):
        offset = 0
        end = log_of(machine).reads.extent(TopicPartition("out", partition)).high_watermark
        while offset < end:
            path = f"/v1/topics/out/records?partition={partition}&offset={offset}&limit=1000"
            status, page = await console.call("GET", path, {})
            assert status == 200, page
            for each in page["records"]:
                found.append((each["value"]["text"], (partition, int(each["offset"]))))
            offset = int(page["to_offset"])
    return found


def run(seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        cluster.loop.set_exception_handler(lambda _loop, _context: None)
        await (await wait_for_leader(cluster)).admin.create_topic(
            "out", SegmentLimits(4096, 16), partition_count=2
        )
        scripts = Scripts(cluster)
        faults = Faults(cluster)
        await faults.run(cluster.loop.time() + FAULTS_S)
        await faults.heal()
        await wait_for_leader(cluster)
        await asyncio.sleep(1.0)
        scripts.is_stopping = True
        await asyncio.wait_for(asyncio.gather(*scripts.tasks), HEAL_S)
        await settled(cluster)
        assert len(scripts.places) > 10
        for machine in cluster.machines.values():
            found = await places_in(cluster, machine)
            assert max(Counter(value for value, _ in found).values()) == 1, "doubled"
            assert dict(found) == scripts.places, "torn or lost"
        for machine in cluster.machines.values():
            await machine.stop()
        assert not file_differences({m.name: m.disk for m in cluster.machines.values()})

    simulated(story, seed=seed)


@pytest.mark.seeds(8, sample=1)
@pytest.mark.timeout(600)
def test_batches_are_whole_and_written_once(seed: int) -> None:
    run(seed)


def test_forgotten_window_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KafkaProducerTable, "check", lambda *_, **__: None)
    with pytest.raises(AssertionError, match="doubled"):
        run(0)


@pytest.mark.parametrize("count", [1, 6])
@run_by(simulated)
async def test_repeat_during_growth_is_written_once(
    cluster: SimulatedCluster, *, count: int
) -> None:
    log = await wait_for_leader(cluster)
    leader = cluster.leader()
    assert leader is not None
    await log.admin.create_topic("out", SegmentLimits(), partition_count=2)
    console = Console(cluster, leader)

    def post() -> Any:
        return console.call("POST", BATCHES, {"idempotency-key": "k"}, batch_of("k", count))

    adding = asyncio.ensure_future(log.admin.add_partitions("out", PARTITION_COUNT_MAX - 1))
    await asyncio.sleep(0.0001)
    first = asyncio.ensure_future(post())
    await adding
    second = await post()
    assert (await first)[1]["records"] == second[1]["records"]
    assert len(await places_in(cluster, leader)) == count


@run_by(simulated, names=("n1",))
async def test_anonymous_callers_leave_keys_for_users(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("out", SegmentLimits())
    rules = [Permission("rescue", "*", "*"), Permission("*", "out", "produce")]
    await log.policy.change(rules, ())
    console = Console(cluster, cluster.machines["n1"], ConsoleLimits(idempotency_key_count_max=4))
    for login in ({}, basic("rescue")):
        headers = [{"idempotency-key": key, **login} for key in "abc"]
        statuses = [await console.ask("POST", BATCHES, each, batch_of("k", 1)) for each in headers]
        assert statuses == [201, 201, 429]

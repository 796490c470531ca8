"""Consume-transform-produce across shards, with cuts, kills, and late or repeated calls.

A transaction has one outcome on all shards, no aborted record is read, and each input has one
result.  After the faults, the stable offsets reach the ends, and the lists of orders become empty.
"""

import asyncio

import pytest

from distlog.cluster.shards.gate import ShardGate
from distlog.state.kinds import transactions as kinds
from distlog.state.metadata.transaction_copies import KEY_PREFIX
from distlog.state.transactions.table import TransactionTable
from tests.simulation.schedule import settled
from tests.simulation.shards.worker_topics import INPUT_SHARD, SMALL, create_topics
from tests.simulation.transactions.transaction_checks import Reader, check_results
from tests.simulation.transactions.transactional_workers import (
    PARTITIONS,
    Outcomes,
    Ports,
    Worker,
)
from tests.support.simulated_shards import SimulatedShards
from tests.support.virtual_loop import VirtualLoop

# The shards of the two output partitions, by seed.
PLACEMENTS = ((1, 2), (0, 1), (1, 1))
CALM_S = 2.0
FAULT_COUNT = 6


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(TransactionTable.__init__, "__defaults__", (SMALL,))


class ShardPorts(Ports):
    def __init__(self, shards, placement):
        super().__init__(shards[0])
        self._shards = shards
        self._placement = placement

    def destination(self, api, values):
        if self._shards.random.random() < 0.02:
            # The client's metadata is wrong.
            return self._shards.random.choice(list(self._shards))
        if api == "Produce":
            partition = values["topic_data"][0]["partition_data"][0]["index"]
            return self._shards[self._placement[partition]]
        return self._shards[INPUT_SHARD if api == "Fetch" else 0]


def simulate(seed, *, is_calm=False):
    """Run one schedule.  `is_calm`: single nodes, and no faults but late and repeated calls."""
    placement = PLACEMENTS[seed % len(PLACEMENTS)]

    async def run():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _loop, _context: None)
        shards = SimulatedShards(loop, seed, 1 if is_calm else 3, checkpoint_interval_s=0.5)
        await shards.start(max(placement) + 1)
        await shards.ready()
        await create_topics(shards, placement)
        shards.call_delay_s = shards.random.choice((0.005, 0.02, 0.05))
        shards.repeat_share = 0.2
        shards.repeat_delay_s = 0.5
        outcomes = Outcomes()
        readers = {Reader(each): shards[placement[each]] for each in PARTITIONS}
        ports = ShardPorts(shards, placement)
        await load(shards, ports, outcomes, readers, 0 if is_calm else FAULT_COUNT)
        await check(shards, outcomes, readers)
        return shards

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())


async def load(shards, ports, outcomes, readers, fault_count):
    tasks = []

    async def start_workers(partition):
        while True:
            tasks.append(asyncio.ensure_future(Worker(ports, outcomes, partition).run()))
            await asyncio.wait([tasks[-1]], timeout=0.1 + 3 * shards.random.random())

    tasks += [asyncio.ensure_future(start_workers(each)) for each in PARTITIONS]
    tasks += [asyncio.ensure_future(reader.follow(group)) for reader, group in readers.items()]
    await asyncio.sleep(CALM_S)
    for _ in range(fault_count):
        await disturb(shards)
        await asyncio.sleep(CALM_S * shards.random.random())
    await shards.ready()
    await asyncio.sleep(CALM_S)
    # The last workers crash, so only timeouts can end their transactions.
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result


async def disturb(shards):
    random = shards.random
    group, other = random.sample(list(shards), 2)
    leader = group.leader() or random.choice(group.used())
    others = [name for name in group.machines if name != leader.name]
    faults = (
        leader.crash,
        leader.kill,
        group.kill_all,
        lambda: shards.cut(group.shard, other.shard),
        # The deposed leader still reaches the clients and the other shards.
        lambda: shards.network.partition([leader.name], others),
    )
    random.choice(faults)()
    await asyncio.sleep(2 * random.random())
    shards.heal()
    await shards.restart_all()


async def check(shards, outcomes, readers):
    def is_quiet():
        states = [each.replica.state_machine for each in shards.machines.values()]
        extents = [m.log.reads.extent(r.name) for r, group in readers.items() for m in group.used()]
        return (
            not any(each.transactions.open_count for each in states)
            and not any(
                log.pending for each in states for log in each.shards.metadata_logs.values()
            )
            and all(each.stable_offset == each.high_watermark for each in extents)
        )

    # Delayed requests arrive meanwhile.
    await asyncio.sleep(1.0)
    await shards.wait_until(is_quiet, "the stable offsets reach the ends", timeout_s=5.0)
    followed = []
    for reader, group in readers.items():
        await settled(group)
        followed.append(await reader.read_all(group.leader()))
        for machine in group.used():
            if await Reader(reader.name.partition).read_all(machine) != followed[-1]:
                group.watch.fail(f"unrepeatable: {machine.name} shows other records")
    await check_results(shards[0], outcomes, followed)


@pytest.mark.seeds(9, sample=1)
@pytest.mark.timeout(600)
def test_each_input_has_one_result_on_all_shards(seed):
    shards = simulate(seed)
    print(shards.counts)
    assert not shards.failures, "\n".join(shards.failures)
    for event in ("commits", "workers fenced", "late calls", "repeated calls"):
        assert shards.counts[event], event


# --- Rules left out.  test_kafka_transactions.py has those that need an exact timing. ------------


def answers_do_not_wait(monkeypatch):
    settle = ShardGate.settle

    async def hasty(gate, key, version):
        if not key.startswith(KEY_PREFIX):
            await settle(gate, key, version)

    monkeypatch.setattr(ShardGate, "settle", hasty)


def timeouts_give_no_orders(monkeypatch):
    ordering = kinds.apply_and_publish

    def apply(state, command):
        if getattr(command, "forced_number", 0):
            return state.transactions.apply(command, state.now_ms)
        return ordering(state, command)

    monkeypatch.setattr(kinds, "apply_and_publish", apply)


WRONG = ("aborted read", "torn", "lost", "not exactly once")
STUCK = ("the stable offsets reach the ends",)
# Each rule: how to leave it out, the checks that may notice, and the first seed to try.
RULES = {
    "wait": (answers_do_not_wait, WRONG, 0),
    "timeout": (timeouts_give_no_orders, STUCK, 0),
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("rule", RULES)
def test_missing_rule_is_detected(rule, monkeypatch):
    leave_out, violated, first_seed = RULES[rule]
    leave_out(monkeypatch)
    for seed in range(first_seed, first_seed + 60):
        failures = "\n".join(simulate(seed, is_calm=True).failures)
        if any(each in failures for each in violated):
            print(f"found with seed {seed}")
            return
    pytest.fail("no schedule found a violation")

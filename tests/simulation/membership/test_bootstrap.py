"""Empty machines with the same configuration form exactly one cluster."""

import asyncio
import logging
from itertools import product
from random import Random

import pytest

from distlog.errors import ConfigurationInvalid
from distlog.node.membership.joining import SPARES_WAIT_S
from distlog.storage.data_directory import DataDirectory
from tests.simulation.member_changes import join, voters
from tests.simulation.membership.formation import (
    BY_NAME,
    FIVE,
    SIX,
    all_belong,
    cluster_ids,
    found_alone,
    only_restored_cluster,
    start,
    start_in_disorder,
    unstarted,
)
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.simulated_disk import SimulatedDisk
from tests.support.stories import block, records_of, simulated, wait_for_leader


@run_by(simulated, expect=3)
async def test_three_identical_machines_form_cluster(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"first"))
    await all_belong(cluster)
    await cluster.wait_until(lambda: log.status().target == 3, "the target is written down")
    assert voters(cluster) == ["n1", "n2", "n3"]
    configuration = cluster.configuration()
    assert configuration is not None
    assert configuration.addresses.keys() == {"n1", "n2", "n3"}
    for machine in cluster.machines.values():
        machine.crash()
    for machine in cluster.machines.values():
        await machine.start()
    again = await wait_for_leader(cluster)
    await again.reads.confirm()
    assert await records_of(again) == [b"first"]


@pytest.mark.seeds(12)
def test_any_starts_and_crashes_form_one_cluster(seed: int) -> None:
    random = Random(seed)
    names = FIVE[: 3 + seed % 3]

    async def story(cluster: SimulatedCluster) -> None:
        machines = list(cluster.machines.values())
        for _ in range(40):
            machine = random.choice(machines)
            if machine.node is None:
                await start(cluster, machine)
            elif random.random() < 0.3:
                machine.crash()
            await asyncio.sleep(random.random() ** 3)
        for machine in machines:
            await start(cluster, machine)
        await all_belong(cluster)
        log = await wait_for_leader(cluster)
        await log.writes.propose_append(DEFAULT, block(b"first"))
        configuration = cluster.configuration()
        assert configuration is not None
        assert (len(configuration.voters), configuration.target) == (3, 3)

    unstarted(story, seed, names)


@run_by(simulated, expect=3, spares=("n0", "n4"))
async def test_late_machine_joins_as_learner(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    for name in ("n0", "n4"):
        await start(cluster, cluster.machines[name])
    await all_belong(cluster)
    await asyncio.sleep(5.0)
    configuration = cluster.configuration()
    assert configuration is not None
    assert list(configuration.learners) == ["n0", "n4"]
    planned = {each.node_id: each for each in (await wait_for_leader(cluster)).status().planned}
    assert planned["n4"].waits_for == "a place: 3 of 3 voters are there"


@pytest.mark.seeds(4)
@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("first", [SIX[:3], SIX[3:]])
def test_second_wave_joins_and_forms_no_cluster(
    first: tuple[str, ...], by_name: bool, seed: int
) -> None:
    random = Random(seed)

    async def story(cluster: SimulatedCluster) -> None:
        for machine in cluster.machines.values():
            machine.way = "alone" if by_name else "join"
        for name in first:
            await start(cluster, cluster.machines[name])
        assert await cluster.wait_until(
            lambda: len(cluster_ids(cluster) - {""}) == 1, "the first three form a cluster"
        )
        await wait_for_leader(cluster)
        for name in SIX:
            await start(cluster, cluster.machines[name])
            await asyncio.sleep(random.random() / 20)
        await all_belong(cluster)
        configuration = cluster.configuration()
        assert configuration is not None
        assert tuple(configuration.voters) == first

    unstarted(story, seed, SIX, **({"discovery": BY_NAME} if by_name else {}))


@pytest.mark.sampled
@pytest.mark.seeds(12, sample=1)
@pytest.mark.parametrize(
    ("listed", "fault"), [*product(("three", "all"), ("late", "cut off")), ("by name", "cut off")]
)
def test_empty_machines_wait_for_the_one_with_data(listed: str, fault: str, seed: int) -> None:
    random = Random(seed)
    names = SIX[: random.randint(5 if listed == "all" else 4, 6)]
    restored = random.choice(names)
    empty = [name for name in names if name != restored]
    way = "alone" if listed == "by name" else "join"

    async def story(cluster: SimulatedCluster) -> None:
        for machine in cluster.machines.values():
            machine.way = way
        if listed == "three":
            cluster.join_names = (restored, *random.sample(empty, 2))
        cluster_id = await found_alone(cluster, restored)
        if fault == "late":
            cluster.machines[restored].crash()
        else:
            cluster.network.partition([restored], empty)
        await start_in_disorder(cluster, empty, random)
        await only_restored_cluster(cluster, cluster_id)

    unstarted(story, seed, names, **({"discovery": BY_NAME} if way == "alone" else {}))


@pytest.mark.seeds(6, sample=1)
@pytest.mark.parametrize("way", ["join", "alone"])
def test_two_halves_of_empty_machines_form_one_cluster(way: str, seed: int) -> None:
    names = Random(seed).sample(SIX, 6)

    async def story(cluster: SimulatedCluster) -> None:
        cluster.join_names = SIX[:3]
        cluster.network.partition(names[:3], names[3:])
        for machine in cluster.machines.values():
            machine.way = way
            await start(cluster, machine)
        await asyncio.sleep(2 * SPARES_WAIT_S)
        assert len(cluster_ids(cluster) - {""}) <= 1
        cluster.network.heal()
        await all_belong(cluster)

    unstarted(story, seed, SIX, **({"discovery": BY_NAME} if way == "alone" else {}))


@pytest.mark.parametrize("names", [FIVE, SIX])
def test_listed_machines_form_before_smaller_ids(names: tuple[str, ...]) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        cluster.join_names = names[-3:]
        for name in names[:-1]:
            await start(cluster, cluster.machines[name])
        await asyncio.sleep(10.0)
        log = cluster.machines[names[-2]].log
        assert log is not None
        with pytest.raises(Exception, match=f"an answer from {names[-1]}:8400, where"):
            log.writes.propose_append(DEFAULT, block(b"too early"))
        await start(cluster, cluster.machines[names[-1]])
        await all_belong(cluster)
        assert tuple(voters(cluster)) == names[-3:]

    unstarted(story, 1, names)


@pytest.mark.parametrize("listed", [("n1", "n2"), ("n1", "n2", "n2")])
@run_by(unstarted, 1, FIVE[:3])
async def test_unlisted_machine_completes_a_short_list(
    cluster: SimulatedCluster, *, listed: tuple[str, ...]
) -> None:
    cluster.join_names = listed
    for machine in cluster.machines.values():
        await start(cluster, machine)
    await all_belong(cluster)


@pytest.mark.parametrize("fault", ["late", "cut off"])
@run_by(simulated)
async def test_wiped_majority_of_fixed_set_forms_nothing(
    cluster: SimulatedCluster, *, fault: str
) -> None:
    await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, block(b"first"))
    await all_belong(cluster)
    kept, *wiped = cluster.machines.values()
    if fault == "late":
        kept.crash()
    else:
        cluster.network.partition(["n1"], ["n2", "n3"])
    for machine in wiped:
        machine.crash()
        machine.disk = SimulatedDisk()
        await machine.start()
    for _ in range(2):
        await asyncio.sleep(10.0)
        assert not any(machine.node.is_formed for machine in wiped)
        cluster.network.heal()
        await start(cluster, kept)


def test_longer_list_forms_after_a_wait_and_warns(caplog: pytest.LogCaptureFixture) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        for name in FIVE[:3]:
            await start(cluster, cluster.machines[name])
        await asyncio.sleep(SPARES_WAIT_S - 1)
        assert cluster_ids(cluster) == {""}
        await wait_for_leader(cluster)

    unstarted(story, 1, FIVE)
    assert caplog.text.count("second cluster addresses=n4:8400,n5:8400") == 3


@run_by(unstarted, 1, FIVE[:4])
async def test_namesake_with_data_prevents_agreement(cluster: SimulatedCluster) -> None:
    cluster.machines["n4"].node_id = "n1"
    cluster_id = await found_alone(cluster, "n4")
    for name in FIVE[:3]:
        await start(cluster, cluster.machines[name])
    await asyncio.sleep(10.0)
    assert cluster_ids(cluster) == {"", cluster_id}


@run_by(unstarted, 1, ("n1", "n2", "n3"), discovery=BY_NAME)
async def test_dns_discovery_needs_no_list(cluster: SimulatedCluster) -> None:
    for machine in cluster.machines.values():
        machine.way = "alone"
        await start(cluster, machine)
    await all_belong(cluster)
    assert voters(cluster) == ["n1", "n2", "n3"]


@pytest.mark.parametrize("way", ["bootstrap", "alone"])
@run_by(unstarted, 1, ("n1",))
async def test_agreed_machine_starts_no_other_cluster(
    cluster: SimulatedCluster, *, way: str
) -> None:
    machine = cluster.machines["n1"]
    directory = DataDirectory.open(machine.disk, "data", "n1", Random(1))
    directory.propose({"n1": directory.directory_id, "n2": "d2"}, is_agreed=True)
    directory.close()
    machine.way = way
    with pytest.raises(ConfigurationInvalid, match="has agreed to form a cluster with n1, n2"):
        await machine.start()


def test_different_expect_counts_form_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)

    async def story(cluster: SimulatedCluster) -> None:
        for name in ("n1", "n2"):
            await start(cluster, cluster.machines[name])
        cluster.expect = 2
        await start(cluster, cluster.machines["n3"])
        await asyncio.sleep(10.0)
        assert cluster_ids(cluster) == {""}

    unstarted(story, 1, ("n1", "n2", "n3"))
    told = " ".join(each.getMessage() for each in caplog.records)
    assert (
        "it was started with --expect 2, but this node with --expect 3: use the same on all nodes"
        in told
    )


def test_waiting_machines_report_silent_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)

    async def story(cluster: SimulatedCluster) -> None:
        for name in ("n1", "n2"):
            await start(cluster, cluster.machines[name])
        await asyncio.sleep(10.0)
        log = cluster.machines["n1"].log
        assert log is not None
        with pytest.raises(Exception, match="an answer from n3:8400, where"):
            log.writes.propose_append(DEFAULT, block(b"too early"))

    unstarted(story, 1, ("n1", "n2", "n3"))
    told = [each.getMessage() for each in caplog.records]
    assert sum("the other nodes missing=an answer from n3:8400," in each for each in told) == 2
    assert not any("connection lost" in each for each in told), "they hang up to greet again"


@run_by(simulated, ("n1",), spares=("n2",), is_fixed=False)
async def test_first_joiner_needs_no_snapshot(cluster: SimulatedCluster, *, caplog) -> None:
    caplog.set_level(logging.INFO)
    await wait_for_leader(cluster)
    await asyncio.sleep(2)
    await join(cluster, "n2")
    assert "copies a checkpoint" not in caplog.text

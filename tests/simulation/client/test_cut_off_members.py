"""A member that hears from no leader gives up its partitions, and an outage loses nothing."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from distlog.errors import DistlogError
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated, wait_for_leader

one_node = run_by(simulated, ("a",))
SESSION_S = 10
# Longer than a session, and than the timeout of a call.
OUTAGE_S = 90


class Member:
    """A consumer that notes its callbacks, and the offsets that it has processed."""

    def __init__(self, client, **options):
        self.events = []
        self.records = client.consume(
            "t", group="g", on_assigned=self.assigned, on_revoked=self.revoked, **options
        )

    def assigned(self, _):
        self.events.append("assigned")

    async def revoked(self, _):
        await self.records.commit()
        self.events.append("revoked")

    async def work(self, work_s=0):
        async for record in self.records:
            await asyncio.sleep(work_s)
            self.events.append(record.offset)


async def fill(client, count, partition=0):
    await client.create_topic("t", exist_ok=True)
    async with client.producer("t") as producer:
        for _ in range(count):
            await producer.produce(b"input", partition=partition)


@one_node
async def test_cut_off_member_lets_go_after_its_session(cluster):
    is_offline = False
    async with client_of(cluster, lambda: is_offline) as client, client_of(cluster) as other:
        await fill(other, 1)
        first, second = Member(client), Member(other)
        async with first.records, asyncio.TaskGroup() as tasks:
            tasks.create_task(first.work())
            await asyncio.sleep(2)
            is_offline = True
            tasks.create_task(second.work())
            await asyncio.sleep(SESSION_S - 1)
            assert first.records.assignment
            await asyncio.sleep(SESSION_S / 2)
            assert first.events == ["assigned", 0, "revoked"]
            assert second.records.assignment
            assert not first.records.assignment
            is_offline = False
            await fill(other, 1)
            await asyncio.sleep(SESSION_S)
            assert first.events == ["assigned", 0, "revoked"]
            assert second.events == ["assigned", 1]
            first.records.stop()
            second.records.stop()


@pytest.mark.parametrize("end", [None, "latest"])
@pytest.mark.parametrize("auto_commit", [True, False])
@one_node
async def test_outage_repeats_nothing(cluster, *, auto_commit, end):
    async with client_of(cluster) as client:
        await fill(client, 6)
        member = Member(client, auto_commit=auto_commit, end=end, outage_timeout_s=2 * OUTAGE_S)
        async with member.records:
            working = asyncio.create_task(member.work(work_s=4))
            await asyncio.sleep(5)
            cluster.kill_all()
            await asyncio.sleep(OUTAGE_S)
            # The member has received all records, but takes none after its session.
            revoked, assigned = (["revoked"], ["assigned"]) if auto_commit else ([], [])
            count = len(member.events) - 1 - len(revoked)
            assert count in (3, 4)
            assert member.events == ["assigned", *range(count), *revoked]
            member.events.clear()
            await cluster.restart_all()
            await asyncio.sleep(3 * SESSION_S)
            expected = [*assigned, *range(count, 6)]
            assert member.events[: len(expected)] == expected
            assert working.done() == bool(end)
            member.records.stop()
            await working
        assert await client.consume("t", group="g", end="latest").take(1) == []


@pytest.mark.parametrize("reaction", ["logs", "discards", "saves"])
@pytest.mark.parametrize("uses_transactions", [False, True])
@one_node
async def test_collected_work_is_saved_once(cluster, *, reaction, uses_transactions):
    collected = []
    saved = []

    async def save():
        if uses_transactions:
            async with client.transaction(records) as transaction:
                transaction.produce("results", b"result")
        else:
            await client.produce("results", b"result")
            await records.commit()
        saved.extend(record.offset for record in collected)
        collected.clear()

    async def react(_):
        if reaction == "discards":
            collected.clear()
        elif reaction == "saves" and collected:
            await save()

    async with client_of(cluster) as client:
        await client.create_topic("results")
        # One partition stays idle.
        await client.create_topic("t", partition_count=2)
        await fill(client, 3)
        async with client.consume(
            "t", group="g", auto_commit=False, on_assigned=react, on_revoked=react
        ) as records:
            collected.extend(await records.take(3))
            cluster.kill_all()
            assert await records.take(1, timeout_s=OUTAGE_S) == []
            assert not records.assignment
            await cluster.restart_all()
            await fill(client, 1)
            collected.extend(await records.take(9, timeout_s=3 * SESSION_S))
            await save()
    assert saved == [0, 1, 2, 3]


@pytest.mark.parametrize("is_committed", [False, True])
@one_node
async def test_on_revoked_waits_for_the_leader_only_with_uncommitted_work(cluster, *, is_committed):
    is_offline = False
    async with client_of(cluster, lambda: is_offline) as client, client_of(cluster) as other:
        await fill(other, 1)
        first, second = Member(client, auto_commit=False), Member(other)
        async with first.records, asyncio.TaskGroup() as tasks:
            await first.records.take(1)
            if is_committed:
                await first.records.commit()
            tasks.create_task(first.work())
            is_offline = True
            tasks.create_task(second.work())
            await asyncio.sleep(3 * SESSION_S)
            assert ("revoked" in first.events) == is_committed
            is_offline = False
            await asyncio.sleep(SESSION_S)
            assert first.events == ["assigned", "revoked"]
            first.records.stop()
            second.records.stop()


@one_node
async def test_own_commit_still_raises_in_an_outage(cluster):
    async with client_of(cluster) as client:
        await fill(client, 1)
        member = Member(client, auto_commit=False)
        records = member.records
        await records.take(1)
        cluster.kill_all()
        assert await records.take(1, timeout_s=2 * SESSION_S) == []
        with pytest.raises(DistlogError):
            await records.commit()
        # No later commit can replace that of the last `on_revoked`.
        with pytest.raises(DistlogError):
            await records.close()


@run_by(simulated)
async def test_election_revokes_nothing(cluster):
    await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await fill(client, 1)
        member = Member(client)
        async with member.records as records:
            await records.take(1)
            await records.take(1, timeout_s=3)
            cluster.leader().kill()
            await records.take(1, timeout_s=3 * SESSION_S)
            assert member.events == ["assigned"]


@pytest.mark.sampled
@pytest.mark.seeds(40, sample=6)
@one_node
async def test_outages_keep_records_and_callbacks_in_order(cluster, *, seed):
    random = Random(seed)
    count = 30
    seen = {partition: [] for partition in range(3)}
    owned = set()
    commits = random.choice([True, False])

    async def assigned(partitions):
        assert owned.isdisjoint(partitions)
        owned.update(partitions)
        await asyncio.sleep(random.choice([0, 3]))

    async def revoked(partitions):
        assert owned >= partitions
        owned.difference_update(partitions)
        if commits:
            with suppress(DistlogError):
                await records.commit()
        await asyncio.sleep(random.choice([0, 3]))

    async def work(records):
        while not records.has_ended:
            for record in await records.take(random.choice([1, 4]), timeout_s=1):
                await asyncio.sleep(random.choice([0, 1, 5]))
                assert ("t", record.partition) in owned
                seen[record.partition].append(record.offset)

    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=len(seen))
        for partition in [*seen] * 3:
            await fill(client, count // 3, partition)
        async with client.consume(
            "t",
            group="g",
            end="latest",
            auto_commit=random.choice([True, False]),
            outage_timeout_s=10 * OUTAGE_S,
            on_assigned=assigned,
            on_revoked=revoked,
        ) as records:
            working = asyncio.create_task(work(records))
            for _ in range(4):
                await asyncio.sleep(random.uniform(5, 30))
                cluster.kill_all()
                await asyncio.sleep(random.uniform(0, 3 * SESSION_S))
                await cluster.restart_all()
            await working
    assert seen == {partition: list(range(count)) for partition in seen}
    assert not owned

"""Concurrent conditional records share a transaction, but each keeps its own outcome."""

import asyncio

import pytest

from distlog import partition_of, partition_of_key
from distlog.client.producing import conditional_records
from distlog.cluster.keys.conditions import KeyConditions
from distlog.errors import KeyChanged, OutcomeUnknown, Overloaded, RecordTooLarge
from distlog.server.grpc.log.transact import TransactCall
from tests.simulation.keys.keyed import INDEXED, open_transaction, values
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated

ONE = ("n1",)
KEYS = [b"key-%d" % number for number in range(6)]


@pytest.fixture
def counts(monkeypatch):
    """The number of conditions in each call that has reached a node."""
    found = []
    propose = KeyConditions.propose

    def counted(self, appends, conditions, *arguments):
        found.append(len(conditions))
        return propose(self, appends, conditions, *arguments)

    monkeypatch.setattr(KeyConditions, "propose", counted)
    return found


async def prepare(client, **options):
    """Create the topic, and let the client learn its partitions and its leader."""
    await client.create_topic("t", configs=INDEXED, **options)
    await client.produce("t", b"v", key=b"first", if_offset=-1)


def start(client, keys, value=b"v"):
    return [asyncio.create_task(client.produce("t", value, key=key, if_offset=-1)) for key in keys]


@run_by(simulated, names=ONE)
async def test_each_caller_gets_its_own_offset(cluster, *, counts, monkeypatch):
    monkeypatch.setattr(conditional_records, "SHARED_COUNT_MAX", 4)
    async with client_of(cluster) as client:
        await prepare(client, partition_count=2)
        offsets = await asyncio.gather(*start(client, KEYS[:-1]), *start(client, KEYS[-1:], None))
        assert sorted(counts) == [1, 2, 4]
        for key, offset in zip(KEYS, offsets, strict=True):
            (record,) = await client.history("t", key)
            assert (record.offset, record.is_null) == (offset, key == KEYS[-1])
            assert partition_of(offset) == partition_of_key(key, 2)


@run_by(simulated, names=ONE)
async def test_only_one_writer_of_a_key_wins(cluster):
    async with client_of(cluster) as client:
        await prepare(client)
        outcomes = await asyncio.gather(*start(client, KEYS * 2), return_exceptions=True)
        assert sum(isinstance(each, KeyChanged) for each in outcomes) == len(KEYS)
        for key in KEYS:
            assert await values(client, key) == [b"v"]


@pytest.mark.parametrize(
    ("key", "size", "refusal"), [(b"first", 1, KeyChanged), (b"large", 2000, RecordTooLarge)]
)
@run_by(simulated, names=ONE)
async def test_refusal_reaches_only_its_caller(cluster, *, key, size, refusal):
    async with client_of(cluster) as client:
        await prepare(client)
        await client.configure_topic("t", configs={"max.message.bytes": 1024})
        (refused,) = start(client, [key], bytes(size))
        offsets = await asyncio.gather(*start(client, KEYS))
        assert sorted(offsets) == [1, 2, 3, 4, 5, 6]
        with pytest.raises(refusal):
            await refused


@run_by(simulated, names=ONE)
async def test_sharing_pauses_after_a_conflict(cluster, *, counts, monkeypatch):
    monkeypatch.setattr(conditional_records, "ALONE_COUNT", 2)
    async with client_of(cluster) as client:
        await prepare(client)
        with pytest.raises(KeyChanged):
            await client.produce("t", b"v", key=b"first", if_offset=-1)
        counts.clear()
        await asyncio.gather(*start(client, KEYS))
        assert sorted(counts) == [1, 1, 4]


@run_by(simulated, names=ONE)
async def test_open_transaction_holds_up_only_its_key(cluster):
    async with client_of(cluster) as client:
        await prepare(client)
        end = await open_transaction(cluster.leader().log, b"held")
        held, *others = start(client, [b"held", *KEYS])
        async with asyncio.timeout(0.3):
            await asyncio.gather(*others)
        assert not held.done()
        await end(False)
        await held


def refuse_first_attempt(monkeypatch, before=lambda: None):
    """Let the node refuse the next transaction with an error that the client retries."""
    propose = KeyConditions.propose

    def refused(*_arguments):
        monkeypatch.setattr(KeyConditions, "propose", propose)
        before()
        raise Overloaded("a queue", 1)

    monkeypatch.setattr(KeyConditions, "propose", refused)


@run_by(simulated, names=ONE)
async def test_open_transaction_holds_up_only_its_key_in_a_retry(cluster, *, monkeypatch):
    async with client_of(cluster) as client:
        await prepare(client)
        end = await open_transaction(cluster.leader().log, b"held")
        refuse_first_attempt(monkeypatch)
        held, *others = start(client, [b"held", *KEYS])
        async with asyncio.timeout(2):
            await asyncio.gather(*others)
        await end(False)
        await held


@run_by(simulated, names=ONE)
async def test_refused_record_of_a_cancelled_caller_is_not_retried(cluster, *, monkeypatch):
    async with client_of(cluster) as client:
        await prepare(client)
        cancelled, *others = start(client, KEYS)
        refuse_first_attempt(monkeypatch, cancelled.cancel)
        await asyncio.gather(*others)
        assert [await values(client, key) for key in KEYS] == [[]] + [[b"v"]] * len(others)


@run_by(simulated, names=ONE)
async def test_attempts_end_with_their_last_caller(cluster, *, monkeypatch):
    propose = KeyConditions.propose

    def lost(*_arguments):
        monkeypatch.setattr(KeyConditions, "propose", propose)
        for caller in callers:
            caller.cancel()
        raise OutcomeUnknown("the request was lost")

    async with client_of(cluster) as client:
        await prepare(client)
        monkeypatch.setattr(KeyConditions, "propose", lost)
        callers = start(client, KEYS)
        await asyncio.sleep(3)
        assert await values(client, KEYS[0]) == []


@run_by(simulated, names=ONE)
async def test_cancelled_caller_leaves_the_others_alone(cluster, *, counts):
    async with client_of(cluster) as client:
        await prepare(client)
        early, late, *others = start(client, KEYS)
        await asyncio.sleep(0)
        early.cancel()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        late.cancel()
        await asyncio.gather(*others)
        assert len(counts) == 2
        for key in KEYS[2:]:
            assert await values(client, key) == [b"v"]


@run_by(simulated, names=ONE)
async def test_cancelled_sender_leaves_no_caller_waiting(cluster):
    async with client_of(cluster) as client:
        await prepare(client)
        callers = start(client, KEYS)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        client._conditional._tasks.cancel()
        for caller in callers:
            with pytest.raises(OutcomeUnknown):
                await caller


@run_by(simulated, names=ONE)
async def test_lost_response_is_no_conflict(cluster, *, monkeypatch):
    acknowledged = TransactCall.response_to
    results = []

    async def unanswered(*arguments):
        results.append(await acknowledged(*arguments))
        if len(results) == 1:
            raise OutcomeUnknown("the response was lost")
        return results[-1]

    async with client_of(cluster) as client:
        await prepare(client)
        monkeypatch.setattr(TransactCall, "response_to", unanswered)
        assert await asyncio.gather(*start(client, KEYS)) == [1, 2, 3, 4, 5, 6]
        assert [each.duplicate for each in results] == [False, True]
        for key in KEYS:
            assert await values(client, key) == [b"v"]


@run_by(sharded, node_count=1)
async def test_each_shard_gets_a_transaction(shards, *, counts):
    async with client_of(shards[0]) as client:
        await prepare(client, partition_count=2, shards="all")
        await asyncio.gather(*start(client, KEYS))
        homes = [partition_of_key(key, 2) for key in KEYS]
        assert sorted(counts[1:]) == sorted([homes.count(0), homes.count(1)])
        assert min(counts[1:]) > 1

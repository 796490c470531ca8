"""A read by key is complete, or it raises."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest

from distlog import NewRecord, partition_of
from distlog.base.config_names import KEY_INDEX
from distlog.client.transport.attempts import PAUSE_FIRST_S
from distlog.client.transport.routing import AVOID_S
from distlog.cluster.keys import candidates, indexes, reads, runs
from distlog.cluster.reads import topic_reads
from distlog.errors import (
    CorruptBatch,
    InvalidRequest,
    KeyChanged,
    KeyIndexFull,
    NoLeader,
    OffsetOutOfRange,
    TopicNotFound,
    TransactionOpen,
)
from distlog.records.kafka.reading import LazyBatch
from distlog.records.partitions import TopicPartition
from distlog.server.grpc.log.key_calls import BUILD_WAIT_S
from distlog.storage.segment import Segment
from tests.simulation.keys.keyed import (
    EAGER,
    INDEXED,
    begin_transaction,
    kafka_write,
    key_in,
    open_transaction,
    restart_without_index,
    values,
)
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import cut_off, followers, simulated, wait_for_leader

ONE = ("n1",)


def watch_reads(monkeypatch):
    """Return a list that gets the offset of each further read of a segment."""
    offsets = []
    read = Segment.read

    def counted(segment, offset, size_max):
        offsets.append(offset)
        return read(segment, offset, size_max)

    monkeypatch.setattr(Segment, "read", counted)
    return offsets


@run_by(simulated)
async def test_every_node_returns_a_keys_records_despite_collisions(cluster, *, monkeypatch):
    monkeypatch.setattr(runs, "key_hash", lambda key: len(key) % 2)
    monkeypatch.setattr(reads, "PAGE_COUNT_MAX", 3)
    written = {b"": [], b"a": [], b"b": [], b"cc": [], b"never": []}
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2, segment_size_max=4096, configs=INDEXED)
        for number in range(40):
            key = cluster.random.choice(list(written)[:-1])
            value = None if number % 7 == 0 else b"%300d" % number
            offset = await client.produce("t", value, key=key, headers={"n": b"1"})
            written[key].append(await client.read("t", offset))
            await client.produce("t", b"without a key")
        for machine in cluster.machines.values():
            for key, records in written.items():
                assert await client.history("t", key, prefer=machine.address) == records
                last = await client.last_record("t", key, prefer=machine.address, local=True)
                assert last == (records[-1] if records else None)
        records = written[b"a"]
        later = await client.history("t", b"a", start=records[1].offset + 1)
        assert later == records[2:]
        assert partition_of(later[0].offset) == records[0].partition


@run_by(simulated)
async def test_only_a_local_read_may_be_stale(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        await client.produce("t", b"old", key=b"k")
        await asyncio.sleep(1)
        behind = followers(cluster)[0]
        cut_off(cluster, behind)
        await client.produce("t", b"new", key=b"k")
        assert await values(client, b"k", prefer=behind.address, local=True) == [b"old"]
        assert await values(client, b"k", prefer=behind.address) == [b"old", b"new"]


@run_by(simulated, names=ONE)
async def test_start_beyond_the_log_raises(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        await client.produce("t", b"v", key=b"k")
        assert await client.history("t", b"k", start=1) == []
        assert await client.history("t", b"k", start=2, local=True) == []
        with pytest.raises(OffsetOutOfRange):
            await client.history("t", b"k", start=2)


@run_by(simulated, names=ONE)
async def test_trimmed_history_raises_and_a_key_without_records_is_new(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        for key in b"gone", b"cut", b"cut":
            await client.produce("t", b"v", key=key)
        await client.trim_topic("t", start_offset=2)
        for key in b"gone", b"cut":
            with pytest.raises(OffsetOutOfRange):
                await client.history("t", key)
        assert await values(client, b"cut", start="earliest") == [b"v"]
        assert await values(client, b"cut", start=2) == [b"v"]
        with pytest.raises(KeyChanged):
            await client.produce("t", b"v", key=b"gone", if_offset=0)
        assert await client.produce("t", b"v", key=b"gone", if_offset=-1) == 3


@run_by(simulated, names=ONE)
async def test_trim_during_a_read_leaves_no_hole(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        await client.produce("t", b"first", key=b"k")
        end = await open_transaction(cluster.leader().log, b"k")
        await client.produce("t", b"last", key=b"k")
        whole = asyncio.create_task(values(client, b"k"))
        rest = asyncio.create_task(values(client, b"k", start="earliest"))
        await asyncio.sleep(1)
        await client.trim_topic("t", start_offset=2)
        await end(True)
        assert await rest == [b"last"]
        with pytest.raises(OffsetOutOfRange):
            await whole


@pytest.mark.parametrize("removal", ["trim", "compaction"])
@run_by(simulated, names=ONE, replicated_log=EAGER)
async def test_removal_while_the_index_catches_up_hides_no_key(cluster, *, removal, monkeypatch):
    may_index = asyncio.Event()
    step = indexes.KeyIndexes._step

    async def slow_step(*arguments):
        await may_index.wait()
        return await step(*arguments)

    monkeypatch.setattr(indexes.KeyIndexes, "_step", slow_step)
    monkeypatch.setattr(indexes.KeyIndexes, "tick", lambda _self: None)
    monkeypatch.setattr(indexes, "STEP_SIZE", 0)
    async with client_of(cluster) as client:
        policy = "compact" if removal == "compaction" else "delete"
        await client.create_topic("t", cleanup_policy=policy, configs=INDEXED)
        log = cluster.leader().log
        await kafka_write(log, [b"other"])
        await kafka_write(log, [b"k"], value=b"old")
        last = asyncio.create_task(client.last_record("t", b"k"))
        await asyncio.sleep(0.1)
        for number in range(3):
            # Each of these fills a batch of the clean log, and so a step of the index.
            await client.produce("t", cluster.random.randbytes(600_000), key=b"%d" % number)
        offset = await client.produce("t", b"new", key=b"k")
        if removal == "trim":
            await client.trim_topic("t", start_offset=2)
        else:
            await client.configure_topic("t", configs={"max.compaction.lag.ms": 1})
            partition = log.key_indexes.find(TopicPartition("t", 0)).partition
            await cluster.wait_until(lambda: partition.uncleaned_offset > offset, "a pass")
        assert not last.done()
        may_index.set()
        record = await last
        assert record is not None
        assert record.value == b"new"


@pytest.mark.parametrize(("size_max", "counts"), [(1 << 20, [16, 4]), (7000, [3] * 6 + [2])])
@run_by(simulated, names=ONE)
async def test_sealed_records_share_trips_to_the_worker(cluster, *, size_max, counts, monkeypatch):
    trips = []
    run_each = topic_reads.run_each

    def counted(plans, size_max):
        trips.append(run_each(plans, size_max))
        return trips[-1]

    monkeypatch.setattr(topic_reads, "run_each", counted)
    monkeypatch.setattr(reads, "PAGE_SIZE_MAX", size_max)
    written = [b"%3000d" % number for number in range(20)]
    async with client_of(cluster) as client:
        await client.create_topic("t", segment_size_max=4096, configs=INDEXED)
        for value in written:
            await client.produce("t", value, key=b"k")
        for _ in range(3):
            await client.produce("t", bytes(3000), key=b"seals the others")
        assert await values(client, b"k") == written
        assert list(map(len, trips)) == counts


@pytest.mark.parametrize("has_aborts", [False, True])
@run_by(simulated, names=ONE)
async def test_large_batch_is_read_once(cluster, *, has_aborts, monkeypatch):
    written = [NewRecord(b"%d" % number, b"k%d" % (number % 2)) for number in range(400)]
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        async with client.producer("t") as producer:
            await producer.produce_batch(written)
        if has_aborts:
            end = await open_transaction(cluster.leader().log, b"other")
            await end(commit=False)
        assert (await client.last_record("t", b"k0")).value == b"398"
        offsets = watch_reads(monkeypatch)
        assert await values(client, b"k1") == [each.value for each in written[1::2]]
        assert offsets == [1]


@run_by(simulated, names=ONE)
async def test_sealed_history_hides_aborted_records(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", segment_size_max=4096, configs=INDEXED)
        await client.produce("t", b"first", key=b"k")
        end = await open_transaction(cluster.leader().log, b"k")
        await client.produce("t", b"last", key=b"k")
        for _ in range(4):
            await client.produce("t", bytes(3000), key=b"seals the others")
        history = asyncio.create_task(values(client, b"k"))
        await asyncio.sleep(0.5)
        await end(False)
        assert await history == [b"first", b"last"]


@run_by(simulated, names=ONE, replicated_log=EAGER)
async def test_compaction_shrinks_the_index(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", cleanup_policy="compact", configs=INDEXED)
        log = cluster.leader().log
        await kafka_write(log, [b"a", b"b"] * 50)
        assert len(await values(client, b"a")) == 50
        assert log.key_indexes.size == 800
        await client.configure_topic("t", configs={"max.compaction.lag.ms": 1})
        await cluster.wait_until(lambda: log.key_indexes.size == 16, "a new index")
        assert [each.offset for each in await client.history("t", b"a")] == [98]
        assert await client.produce("t", b"v", key=b"a", if_offset=98) == 100


@pytest.mark.parametrize("commit", [False, True])
@run_by(simulated, names=ONE)
async def test_key_waits_for_an_open_transaction(cluster, *, commit):
    async with client_of(cluster, timeout_s=3) as client:
        await client.create_topic("t", configs=INDEXED)
        for key in b"k", b"before":
            await client.produce("t", b"plain", key=key)
        end = await open_transaction(cluster.leader().log, b"k")
        assert await values(client, b"before") == [b"plain"]
        for call in (
            client.history("t", b"k"),
            client.last_record("t", b"k"),
            client.produce("t", b"late", key=b"k", if_offset=0),
        ):
            with pytest.raises(TransactionOpen, match="'id'") as raised:
                await call
            assert raised.value.transactional_id == "id"
        waiting = asyncio.create_task(client.produce("t", b"next", key=b"k", if_offset=0))
        await asyncio.sleep(0.5)
        await end(commit)
        (outcome,) = await asyncio.gather(waiting, return_exceptions=True)
        assert isinstance(outcome, KeyChanged) == commit
        assert await values(client, b"k") == [b"plain", b"kafka" if commit else b"next"]


@pytest.mark.parametrize("commit", [False, True])
@run_by(simulated, names=ONE)
async def test_key_waits_for_no_transaction_of_other_keys(cluster, *, commit):
    async with client_of(cluster, timeout_s=3) as client:
        await client.create_topic("t", configs=INDEXED)
        log = cluster.leader().log
        await open_transaction(log, b"hung", "hung")
        last = await client.produce("t", b"first", key=b"k", if_offset=-1)
        await client.produce("t", b"second", key=b"k", if_offset=last)
        await kafka_write(log, [b"k"], value=b"plain")
        end = await open_transaction(log, b"k")
        with pytest.raises(TransactionOpen, match="'id'"):
            await client.history("t", b"k")
        history = asyncio.create_task(values(client, b"k"))
        await asyncio.sleep(0.5)
        await end(commit)
        async with asyncio.timeout(0.1):
            assert await history == [b"first", b"second", b"plain"] + [b"kafka"] * commit


@run_by(simulated, names=ONE)
async def test_unpacked_batch_shows_no_open_transaction(cluster):
    """One stored batch joins a plain batch and the batch of a transaction."""
    async with client_of(cluster, timeout_s=1) as client:
        await client.create_topic("t", configs=INDEXED)
        log = cluster.leader().log
        stamp, end = await begin_transaction(log)
        await asyncio.gather(
            kafka_write(log, [b"k"], value=b"plain"), kafka_write(log, [b"k"], stamp=stamp)
        )
        with pytest.raises(TransactionOpen):
            await client.history("t", b"k")
        await end(False)
        assert await values(client, b"k") == [b"plain"]


@run_by(simulated, names=ONE)
async def test_batch_is_unpacked_once_for_a_page(cluster, *, monkeypatch):
    unpacked = []

    def counted(data, base_offset):
        unpacked.append(base_offset)
        return LazyBatch(data, base_offset)

    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        for _ in range(2):
            await kafka_write(cluster.leader().log, [b"k", b"other"] * 40)
        monkeypatch.setattr(candidates, "LazyBatch", counted)
        assert [each.offset for each in await client.history("t", b"k")] == [*range(0, 160, 2)]
        assert unpacked == [0, 80]


@run_by(simulated, names=ONE)
async def test_slow_history_arrives_in_short_pages(cluster, *, monkeypatch):
    take = candidates.Candidates.take

    async def slow_take(*arguments):
        await asyncio.sleep(0.02)
        return await take(*arguments)

    monkeypatch.setattr(candidates.Candidates, "take", slow_take)
    async with client_of(cluster, timeout_s=2) as client:
        await client.create_topic("t", configs=INDEXED)
        await kafka_write(cluster.leader().log, [b"k"] * 200)
        assert [each.offset for each in await client.history("t", b"k")] == [*range(200)]


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("cause", ["collision", "abort"])
@run_by(simulated, names=ONE)
async def test_slow_search_continues_in_its_retry(cluster, *, cause, exists, monkeypatch):
    """The wrong candidates take 12 s, and one attempt has 5 s."""
    take = candidates.Candidates.take

    async def slow_take(*arguments):
        await asyncio.sleep(0.02)
        return await take(*arguments)

    async def write_wrong_candidates(count):
        log = cluster.leader().log
        if cause == "collision":
            await kafka_write(log, [b"hot"] * count)
        else:
            stamp, end = await begin_transaction(log)
            await kafka_write(log, [b"k"] * count, stamp=stamp)
            await end(False)

    monkeypatch.setattr(candidates.Candidates, "take", slow_take)
    monkeypatch.setattr(runs, "key_hash", lambda _key: 0)
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        last = await client.produce("t", b"old", key=b"k") if exists else -1
        await write_wrong_candidates(600)
        history = await client.history("t", b"k")
        assert [each.value for each in history] == [b"old"] * exists
        assert await client.last_record("t", b"k") == next(iter(history), None)
        async with asyncio.timeout(1):
            last = await client.produce("t", b"new", key=b"k", if_offset=last)
            await write_wrong_candidates(3)
            for _ in range(2):
                assert (await client.last_record("t", b"k")).offset == last


@pytest.mark.parametrize("position", range(15, 19))
@run_by(simulated, names=ONE)
async def test_continued_search_skips_no_candidate(cluster, *, position, monkeypatch):
    monkeypatch.setattr(runs, "key_hash", lambda _key: 0)
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
    log = cluster.leader().log
    await kafka_write(log, [b"k", b"k"] + [b"hot"] * position)
    name = TopicPartition("t", 0)
    with suppress(NoLeader):
        await log.key_reads.last_record(name, b"k", log.key_reads.limit([name], 0))
    for _ in range(2):
        last = await log.key_reads.last_record(name, b"k", log.key_reads.limit([name], 0))
        assert last.offset == 1


@run_by(simulated, names=ONE)
async def test_last_record_reads_a_batch_of_collisions_twice_at_most(cluster, *, monkeypatch):
    monkeypatch.setattr(runs, "key_hash", lambda _key: 0)
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        async with client.producer("t") as producer:
            await producer.produce_batch([NewRecord(b"v", b"hot")] * 400)
        assert await client.last_record("t", b"hot")
        offsets = watch_reads(monkeypatch)
        assert await client.last_record("t", b"k") is None
        assert offsets == [399, 398]


@run_by(simulated, names=ONE)
async def test_index_follows_the_setting_and_the_topic(cluster):
    async with client_of(cluster) as client:
        with pytest.raises(TopicNotFound):
            await client.history("t", b"k")
        await client.create_topic("t")
        await client.produce("t", b"early", key=b"k")
        for call in client.history("t", b"k"), client.produce("t", b"v", key=b"k", if_offset=0):
            with pytest.raises(InvalidRequest, match=f"{KEY_INDEX}=true"):
                await call
        found = cluster.leader().log.key_indexes
        await client.configure_topic("t", configs=INDEXED)
        await cluster.wait_until(lambda: found.size == 8, "an index without any call")
        await client.configure_topic("t", configs={KEY_INDEX: None})
        await cluster.wait_until(lambda: found.size == 0, "the end of the index")
        await client.configure_topic("t", configs=INDEXED)
        assert await values(client, b"k") == [b"early"]
        await client.delete_topic("t")
        await client.create_topic("t", partition_count=3, configs=INDEXED)
        assert await values(client, b"k") == []
        await cluster.wait_until(lambda: found.size == 0, "the end of the old index")


@run_by(simulated, names=ONE, replicated_log=replace(EAGER, key_index_size_max=80))
async def test_full_index_refuses_calls_by_key_until_a_trim(cluster, *, caplog):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        log = cluster.leader().log
        await kafka_write(log, [b"k"] * 10)
        assert len(await values(client, b"k")) == 10
        assert await client.produce("t", b"plain", key=b"k") == 10
        for call in client.history("t", b"k"), client.produce("t", b"v", key=b"k", if_offset=9):
            with pytest.raises(KeyIndexFull, match="--key-index-size-max"):
                await call
        assert (log.key_indexes.size, log.key_indexes.lag) == (80, 1)
        assert caplog.text.count("raise --key-index-size-max") == 1
        await client.trim_topic("t", start_offset=10)
        assert await values(client, b"k", start="earliest") == [b"plain"]


@run_by(simulated, names=ONE)
async def test_damage_stops_the_index(cluster, *, monkeypatch):
    def damaged(*_arguments):
        raise CorruptBatch("a log", 0, "its checksum is wrong")

    async with client_of(cluster, timeout_s=2) as client:
        await client.create_topic("t", configs=INDEXED)
        with monkeypatch.context() as patch:
            patch.setattr(indexes, "runs_of", damaged)
            await client.produce("t", b"v", key=b"k")
            for call in client.history("t", b"k"), client.produce("t", b"", key=b"k", if_offset=-1):
                with pytest.raises(CorruptBatch):
                    await call
        assert await values(client, b"k") == [b"v"]


@run_by(simulated, names=ONE)
async def test_backlogs_take_one_step_in_a_turn_of_the_loop(cluster, *, monkeypatch):
    events = []

    def counted(*arguments):
        events.append("step")
        return runs.runs_of(*arguments)

    monkeypatch.setattr(indexes, "runs_of", counted)
    monkeypatch.setattr(indexes, "STEP_SIZE", 0)
    monkeypatch.setattr(indexes.KeyIndexes, "tick", lambda _self: None)
    names = [TopicPartition("t", number) for number in range(8)]
    keys = [key_in(name.partition, len(names)) for name in names]
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=len(names), configs=INDEXED)
        for key in keys * 2:
            async with client.transaction() as writes:
                for _ in range(indexes.SHORT_LAG_MAX + 1):
                    writes.produce("t", b"v", key=key)
    found = cluster.leader().log.key_reads
    limit = found.limit(names, 5)
    lasts = asyncio.gather(*map(partial(found.last_record, limit=limit), names, keys, strict=True))
    while not lasts.done():
        events.append("turn")
        await asyncio.sleep(0)
    assert [record.key for record in await lasts] == keys
    assert events.count("step") == 2 * len(names)
    assert ("step", "step") not in pairwise(events)


@run_by(simulated)
async def test_restarted_follower_is_ready_only_with_its_index(cluster, *, monkeypatch):
    log = await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        await kafka_write(log, [b"k"] * 20)
        follower = followers(cluster)[0]
        may_index = await restart_without_index(cluster, follower, monkeypatch)
        assert follower.log.readiness().text.endswith(
            "the key indexes are still missing 20 records"
        )
        assert not follower.log.readiness().is_ready
        assert (await client.read("t", 0, prefer=follower.address, local=True)).key == b"k"
        name = TopicPartition("t", 0)
        reads = follower.log.key_reads
        with pytest.raises(NoLeader, match=r"cannot answer now .* is still missing 20 records"):
            await reads.last_record(name, b"k", reads.limit([name], 1))
        may_index.set()
        await cluster.wait_until(lambda: follower.log.readiness().is_ready, "the index")
        assert follower.log.key_indexes.lag == 0


async def first_node_as_follower(cluster, client):
    """Write the key b"k", and return the node at which the client's reads begin."""
    await client.create_topic("t", configs=INDEXED)
    await client.produce("t", b"v", key=b"k")
    await client.transfer_leadership("n2")
    return cluster.machines["n1"]


async def read_duration_s(client, **options):
    now = asyncio.get_running_loop().time
    began_at = now()
    assert await values(client, b"k", **options) == [b"v"]
    return now() - began_at


@run_by(simulated)
async def test_follower_without_its_index_delays_one_read_briefly(cluster, *, monkeypatch):
    async with client_of(cluster) as client:
        follower = await first_node_as_follower(cluster, client)
        await restart_without_index(cluster, follower, monkeypatch)
        assert BUILD_WAIT_S < await read_duration_s(client) < 2 * BUILD_WAIT_S
        assert await read_duration_s(client) < PAUSE_FIRST_S / 2
        assert await read_duration_s(client, prefer=follower.address) > BUILD_WAIT_S
        await asyncio.sleep(AVOID_S)
        assert await read_duration_s(client) > BUILD_WAIT_S


@run_by(simulated)
async def test_follower_that_is_cut_off_delays_one_read(cluster):
    async with client_of(cluster) as client:
        cut_off(cluster, await first_node_as_follower(cluster, client))
        await read_duration_s(client)
        assert await read_duration_s(client) < PAUSE_FIRST_S / 2

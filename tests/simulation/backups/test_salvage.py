"""Restoring chosen topics, and what is left of damaged ones."""

import asyncio
import json
from random import Random

import pytest

import distlog
from distlog.backup.manifest import segment_key
from distlog.backup.repository import Repository
from distlog.backup.restore import Target, restore
from distlog.base.disk import RealDisk
from distlog.cli.main import main
from distlog.errors import ObjectStoreFailed
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from distlog.state.settings import NO_SETTINGS, SettingsChange
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    SpillAborted,
    TransactionalProducer,
)
from tests.simulation.backups.instants import Instant, ignore, objects_of, records_in, take
from tests.simulation.object_store.tiered import SETTLE_S, simulated
from tests.simulation.short_journals import LIMITS
from tests.support.compacted import compacted, kafka_block, keyed
from tests.support.faulty_store import TIERED, FaultyStore
from tests.support.stores import store_at
from tests.support.stories import wait_for_leader

PADDING = bytes(2000)
TOPICS = {
    "plain": NO_SETTINGS,
    "tiered": TIERED,
    "table": compacted(max_compaction_lag_ms=1),
    "payments": TIERED,
}


class Source:
    """A backup of TOPICS, and their committed values by offset."""

    def __init__(self):
        self.values = {name: {} for name in ("default", *TOPICS)}
        self.ids = {}
        self.ends = {}
        # The offsets of the spills in `payments`.  The last one holds the pointers to the others.
        self.spills = []
        simulated(self._story, FaultyStore())

    async def _append(self, log, topic, block, values, stamp=None):
        result = await log.writes.propose_append(
            TopicPartition(topic, 0), block, *filter(None, [stamp])
        )
        self.values[topic] |= dict(enumerate(values, result.base_offset))
        await asyncio.sleep(0.01)

    async def _story(self, cluster):
        log = await wait_for_leader(cluster)
        for name, settings in TOPICS.items():
            self.ids[name] = (
                await log.admin.create_topic(name, LIMITS, settings=settings)
            ).topic_id
        for number in range(24):
            values = [b"%d %d" % (number, each) + PADDING[:900] for each in range(2)]
            records = [keyed(b"%d %d" % (number, at), each) for at, each in enumerate(values)]
            await self._append(log, "plain", Block.from_records(values), values)
            for topic in ("tiered", "table"):
                await self._append(log, topic, kafka_block(records), values)
            if number == 11:
                await asyncio.sleep(SETTLE_S)
                assert log._attachment.partition(TopicPartition("table", 0)).clean is not None
                await log.admin.change_settings(
                    "table",
                    SettingsChange(
                        configs=(
                            ("min.compaction.lag.ms", "99999999"),
                            ("max.compaction.lag.ms", "99999999"),
                        )
                    ),
                )
        await log.admin.trim_topic(TopicPartition("plain", 0), 3)
        self.values["plain"] = {at: each for at, each in self.values["plain"].items() if at >= 3}
        await self._transact(log)
        await asyncio.sleep(SETTLE_S)
        self.ends = {
            name: log.reads.extent(TopicPartition(name, 0)).high_watermark for name in TOPICS
        }
        self.instant = await Instant.of_node(log)

    async def _transact(self, log):
        producer = TransactionalProducer("writer", 7, 0)
        payments = TopicPartition("payments", 0)
        await log.writes.propose(
            OpenTransactionalProducer(TransactionalProducer("writer"), 60_000, 7)
        )

        async def spill(kind):
            rows = getattr(
                log._attachment.state.transactions.partitions.aborted(self.ids["payments"]), kind
            )
            self.spills.append(log.reads.extent(payments).high_watermark)
            await log.writes.propose(SpillAborted(self.ids["payments"], b"".join(rows)))

        for number in range(12):
            is_commit = number % 2 == 1
            value = (b"committed %d" if is_commit else b"aborted %d") % number + PADDING
            await log.writes.propose(BeginTransaction(producer))
            block = kafka_block([keyed(b"k", value)], producer=(7, 0, number))
            await self._append(
                log,
                "payments",
                block,
                [value] if is_commit else [],
                ProducerStamp(7, 0, number, True, True),
            )
            await log.writes.propose(EndTransaction(producer, is_commit=is_commit))
            await self._append(log, "payments", Block.from_records([PADDING]), [PADDING])
            if number in (3, 7):
                await spill("ranges")
            if number == 9:
                await spill("pointers")

    def key_at(self, topic, offset):
        (segment,) = [
            each
            for each in self.instant.objects
            if each.log_id == self.ids[topic] and offset in range(*each.listing[:2])
        ]
        return segment_key(self.instant.cluster_id, segment)


@pytest.fixture(scope="module")
def source():
    return Source()


@pytest.fixture
def store(source, store_url):
    take(store := store_at(store_url), source.instant)
    return store


def restored(store_url, path, capsys, *flags):
    capsys.readouterr()
    assert main(["restore", store_url, "--data-dir", str(path), "--json", *flags]) == 0
    result = json.loads(capsys.readouterr().out)
    assert main(["verify", str(path)]) == 0, capsys.readouterr()
    return result


def without(values, losses):
    gone = {
        (each["topic"], offset)
        for each in losses
        for first, last in (*each["lost"], *each["hidden"])
        for offset in range(first, last + 1)
    }
    return {
        topic: {at: value for at, value in each.items() if (topic, at) not in gone}
        for topic, each in values.items()
    }


def flip(store, key, position):
    data = bytearray(objects_of(store)[key])
    data[position] ^= 1
    store.put(key, [bytes(data)])


@pytest.mark.seeds(40, sample=3)
def test_exactly_the_reported_offsets_are_gone(source, store, store_url, tmp_path, capsys, seed):
    random = Random(seed)
    objects = objects_of(store)
    keys = sorted(key for key in objects if "/0/" in key)
    for key in random.sample(keys, random.randint(2, 8)):
        size = len(objects[key])
        match random.randrange(6):
            case 0:
                store.delete(key)
            case 1:
                store.put(key, [objects[key][: random.randrange(size)]])
            case 2:
                store.put(key, [objects[random.choice(keys)]])
            case 3:
                flip(store, key, random.randrange(min(size, 600)))
            case _:
                flip(store, key, random.randrange(size))
    losses = restored(store_url, tmp_path / "d", capsys, "--skip-damaged")["losses"]
    assert records_in(tmp_path / "d") == without(source.values, losses)
    with distlog.open(tmp_path / "d") as client:
        assert {name: client.produce(name, b"new", key=b"k") for name in TOPICS} == source.ends


def test_one_bad_byte_costs_one_batch(source, store, store_url, tmp_path, capsys):
    flip(store, source.key_at("table", 24), -1)
    flip(store, source.key_at("plain", 47), -1)
    # An index is rebuilt.
    flip(store, source.key_at("tiered", 0), 8 * 64 + 9)
    command = ["restore", store_url, "--data-dir", str(tmp_path / "d")]
    assert main(command) == 1
    assert "--skip-damaged" in capsys.readouterr().err
    assert main([*command, "--skip-damaged"]) == 0
    assert capsys.readouterr().out.splitlines()[1:4] == [
        "LOST: topic plain, partition 0, offsets 46 to 47",
        "LOST: topic table, partition 0, offsets 38 to 39",
        "deleted keys and older values may return in topic table, partition 0",
    ]


@pytest.mark.parametrize("number", [0, 2], ids=["ranges", "pointers"])
def test_records_whose_abort_is_lost_stay_hidden(
    source, store, store_url, tmp_path, capsys, number
):
    store.delete(source.key_at("payments", source.spills[number]))
    (loss,) = restored(store_url, tmp_path / "d", capsys, "--skip-damaged")["losses"]
    found = records_in(tmp_path / "d")
    assert [0, 0] in loss["hidden"]
    assert [2, 2] in loss["hidden"]
    assert found == without(source.values, [loss])
    # Records outside transactions stay, and so do later transactions.
    assert found["payments"][1] == PADDING
    assert b"committed 11" + PADDING in found["payments"].values()


def test_each_missing_object_costs_few_requests(source, store, tmp_path):
    for key in (missing := [key for key in objects_of(store) if "/0/" in key]):
        store.delete(key)
    repository = Repository(counting := FaultyStore(store))
    asked = []
    counting.hook = lambda _, key: asked.append(key)
    target = Target(RealDisk(), str(tmp_path / "d"), "n1", skips_damage=True)
    restore(repository, repository.contents(repository.choose(None), 0), target, Random(0), ignore)
    assert {asked.count(key) for key in missing} == {2}


def test_vanished_backup_is_not_taken_for_damage(store, tmp_path):
    repository = Repository(store)
    contents = repository.contents(repository.choose(None), 0)
    for key in objects_of(store):
        store.delete(key)
    target = Target(RealDisk(), str(tmp_path / "d"), "n1", skips_damage=True)
    with pytest.raises(distlog.errors.InvalidRequest, match="has no backup"):
        restore(repository, contents, target, Random(0), ignore)


def test_other_topics_stay_empty_and_keep_their_offsets(source, store, store_url, tmp_path, capsys):
    for topic in ("tiered", "payments"):
        store.delete(source.key_at(topic, 0))
    assert main(["restore", store_url, "--data-dir", str(tmp_path / "d"), "--topic", "absent"]) == 1
    assert "has no topic 'absent'" in capsys.readouterr().err
    result = restored(store_url, tmp_path / "d", capsys, "--topic", "plain", "--topic", "default")
    assert result["emptied_topics"] == ["tiered", "table", "payments"]
    assert records_in(tmp_path / "d") == {name: {} for name in source.values} | {
        "plain": source.values["plain"]
    }
    with distlog.open(tmp_path / "d") as client:
        assert {name: client.produce(name, b"new", key=b"k") for name in TOPICS} == source.ends


def test_second_run_downloads_only_what_is_missing(source, store, tmp_path):
    counting = FaultyStore(store)
    last = source.key_at("payments", 0)
    repository = Repository(counting)
    intact = objects_of(store)[last]
    contents = repository.contents(repository.choose(None), 0)
    target = Target(RealDisk(), str(tmp_path / "d"), "n1")
    flip(store, last, -1)
    with pytest.raises(ObjectStoreFailed, match="damaged"):
        restore(repository, contents, target, Random(0), ignore)
    store.put(last, [intact])
    rotten = min((tmp_path / "d").rglob("*.log"))
    rotten.write_bytes(rotten.read_bytes()[:-1] + b"!")
    asked = set()
    counting.hook = lambda operation, key: operation == "get" and asked.add(key)
    restore(repository, contents, target, Random(0), ignore)
    keys = [segment_key(source.instant.cluster_id, each) for each in source.instant.objects]
    assert asked == {keys[0], *keys[keys.index(last) :]}
    assert records_in(tmp_path / "d") == source.values

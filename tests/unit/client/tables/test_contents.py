"""A table's contents do not depend on the order of reading.

A reader of the table's changes ends with the same contents.
"""

from random import Random

import pytest

from distlog import NULL, Change, Record
from distlog.client.tables import changes
from distlog.client.tables.contents import Contents
from distlog.client.values import offset_in
from distlog.records.pieces import RecordColumns


def history(random: Random) -> list[Record]:
    """Return writes and deletions of a few keys in three partitions, ordered by time."""
    records = []
    ends = [0, 0, 0]
    for time in range(60):
        partition = random.randrange(3)
        value = random.choice((NULL, b"", b"%d" % time))
        records.append(
            Record(
                offset_in(partition)(ends[partition]), value, b"%d" % random.randrange(8), (), time
            )
        )
        ends[partition] += 1
    return records


def latest_of(records: list[Record]) -> dict[bytes | None, Record]:
    return {
        key: each for key, each in {each.key: each for each in records}.items() if not each.is_null
    }


@pytest.mark.parametrize("seed", range(30))
def test_latest_write_wins_in_any_order(seed: int) -> None:
    random = Random(seed)
    records = history(random)
    contents = Contents()
    contents.has_partitions = True
    for end in 20, 40, 60:
        for partition in random.sample(range(3), 3):
            new = [each for each in records[end - 20 : end] if each.partition == partition]
            assert contents.apply(partition, new) == len(new)
        contents.settle({each.partition: each.offset + 1 for each in records[:end]})
        assert {key: contents.record(key) for key in contents.rows} == latest_of(records[:end])


@pytest.mark.parametrize("prefix", [b"", b"1"])
def test_columns_apply_like_records(prefix: bytes) -> None:
    for seed in range(50):
        random = Random(seed)
        records = history(random)
        singly, together = Contents(prefix), Contents(prefix)
        singly.has_partitions = together.has_partitions = True
        while records:
            partition = records[0].partition
            new = [each for each in records[:4] if each.partition == partition]
            records = [each for each in records if each not in new]
            new[0] = new[0]._replace(key=random.choice([None, b"", *[new[0].key] * 8]))
            columns = RecordColumns(*map(list, zip(*new, strict=True)))
            assert together.apply_columns(partition, columns) == singly.apply(partition, new)
            assert vars(together) == vars(singly)


def test_settled_tombstones_take_no_memory() -> None:
    contents = Contents()
    contents.has_partitions = True
    records = [Record(0, b"v", b"k", (), 1), Record(1, NULL, b"k", (), 2)]
    contents.apply(0, [*records, Record(2, b"v", None, (), 3)])
    contents.settle({0: 1})
    assert contents.copies_of(b"k")
    contents.settle({0: 3})
    assert (contents.copies_of(b"k"), contents.rows) == ([], {})


@pytest.mark.parametrize("seed", range(10))
async def test_slow_reader_of_changes_converges(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "CHANGE_COUNT_MAX", 4)
    random = Random(seed)
    feed = changes.Changes()
    table: dict[bytes, bytes] = {}
    copy: dict[bytes, bytes] = {}

    def follow(change: Change) -> None:
        if change.value is None:
            del copy[change.key]
        else:
            copy[change.key] = change.value

    for number in range(500):
        # New keys come and go all the time, and a few stay.
        if len(table) > 5:
            key = random.choice(list(table))
            del table[key]
            feed.add(Change(key, None), had_value=True)
        key = b"%d" % random.choice((number, number % 3))
        feed.add(Change(key, b"%d" % number), had_value=key in table)
        table[key] = b"%d" % number
        assert len(feed._queue) + len(feed._merged) < 30
        if random.random() < 0.2:
            follow(await anext(feed))
    feed.end()
    async for change in feed:
        follow(change)
    assert copy == table

"""A call without `partition=` never uses an offset in another partition than its own."""

import pickle
from collections.abc import Iterator
from pathlib import Path

import pytest

import distlog
from distlog import SyncClient, partition_of
from distlog.errors import InvalidRequest


@pytest.fixture
def log(tmp_path: Path) -> Iterator[SyncClient]:
    """A log whose topic `t` has three partitions, each with three records."""
    with distlog.open(tmp_path, durability="os") as opened:
        opened.create_topic("t", partition_count=3)
        for partition in range(3):
            for offset in range(3):
                opened.produce("t", b"%d/%d" % (partition, offset), partition=partition)
        yield opened


def middle_offsets(log: SyncClient) -> list[int]:
    """Return offset 1 of each partition, as a consumer without an end gets it."""
    with log.consume("t") as records:
        offsets = [next(records).offset for _ in range(9)]
    return sorted((each for each in offsets if each == 1), key=partition_of)


def test_reads_use_the_partition_of_the_offset(log: SyncClient) -> None:
    offsets = pickle.loads(pickle.dumps(middle_offsets(log)))
    for partition, offset in enumerate(offsets):
        values = [b"%d/%d" % (partition, each) for each in range(3)]
        record = log.read("t", offset)
        assert record.value == values[1]
        assert log.read("t", 0, min_offset=offset).value == values[0]
        assert log.scan("t", start=offset).to_arrow()["_value"].to_pylist() == values[1:]
        before = log.consume("t", end=record.offset)
        assert [each.value for each in before] == values[:1]
        after = log.consume("t", start=before.next_offset, end="latest")
        assert [each.value for each in after] == values[1:]


def test_plain_number_needs_its_partition(log: SyncClient) -> None:
    list(log.consume("t", group="g", end="latest"))
    log.configure_queue("q", {})
    log.reset_queue("q", "latest", topic="t")
    for refused in (
        lambda: log.read("t", 1),
        lambda: log.read("t", 99, local=True),
        lambda: log.read("t", 1, min_offset=99),
        lambda: next(log.consume("t", start=1)),
        lambda: log.trim_topic("t", start_offset=1),
        lambda: log.reset_group("g", 1),
        lambda: log.reset_group("new", 1, topic="t"),
        lambda: log.reset_queue("q", 1),
        lambda: log.reset_queue("q", 99, topic="t"),
    ):
        with pytest.raises(InvalidRequest, match="3 partitions"):
            refused()
    assert [each.start_offset for each in log.describe_topic("t").partitions] == [0, 0, 0]
    for reset, name in (log.reset_group, "g"), (log.reset_queue, "q"):
        assert [each.old_offset for each in reset(name, "earliest", dry_run=True)] == [3, 3, 3]
        (changed,) = reset(name, 1, topic="t", partitions=[2])
        assert (changed.partition, changed.new_offset) == (2, 1)


def test_named_or_only_partition_takes_any_offset(log: SyncClient) -> None:
    first, _, last = middle_offsets(log)
    assert log.read("t", last, partition=0).value == b"0/1"
    assert log.trim_topic("t", start_offset=first) == 1
    assert log.trim_topic("t", start_offset=2, partition=0) == 2
    assert log.read(log.produce(b"a")).value == b"a"
    assert log.reset_group("g", 1, topic="default")[0].new_offset == 1
    assert log.trim_topic(start_offset=1) == 1


def test_offsets_of_a_single_partition_stay_plain(log: SyncClient) -> None:
    assert type(log.produce(b"a")) is int
    assert type(next(log.consume()).offset) is int


def test_offsets_of_two_partitions_are_refused(log: SyncClient) -> None:
    first, second, _ = middle_offsets(log)
    for end in second, {0: 3, 1: 3}:
        with pytest.raises(InvalidRequest, match="different partitions"):
            log.consume("t", start=first, end=end)


def test_changes_ask_for_the_partition(log: SyncClient) -> None:
    offset = middle_offsets(log)[2]
    list(log.consume("t", group="g", end="latest"))
    for start in offset, log.offset_for_time("t", 0, partition=2).offset:
        with pytest.raises(InvalidRequest, match="add partition=2"):
            log.trim_topic("t", start_offset=start)
    for reset in log.reset_group, log.reset_queue:
        for topic in "", "t":
            with pytest.raises(InvalidRequest, match=r"add partitions=\[2\]"):
                reset("g", offset, topic=topic)
    with pytest.raises(InvalidRequest, match="name one"):
        log.produce("t", b"", expected_offset=offset)
    with pytest.raises(InvalidRequest, match="name one"), log.transaction() as transaction:
        transaction.produce("t", b"", expected_offset=offset)
    assert log.describe_topic("t").record_count == 9
    assert len(log.reset_group("g", offset, topic="t", partitions=[2])) == 1
    assert log.trim_topic("t", start_offset=offset, partition=2) == 1


def test_group_of_a_single_partition_is_reset_to_its_record(log: SyncClient) -> None:
    log.produce(b"a")
    (record,) = log.consume(group="g", end="latest")
    assert [each.new_offset for each in log.reset_group("g", record.offset)] == [0]


def test_every_writer_returns_offsets_that_know_their_partition(log: SyncClient) -> None:
    keys = [b"%d" % number for number in range(8)]
    with log.producer("t") as producer, log.transaction() as transaction:
        futures = [producer.produce(b"", key=key) for key in keys]
        for key in keys:
            transaction.produce("t", b"", key=key)
    for offsets in (
        [log.produce("t", b"", key=key) for key in keys],
        [log.produce("t", bytes(500_000), key=key) for key in keys],
        [each.result() for each in futures],
        transaction.offsets,
    ):
        assert set(map(partition_of, offsets)) == {0, 1, 2}
        assert [next(log.consume("t", start=each)).key for each in offsets] == keys


def test_offset_of_a_job_knows_its_partition(log: SyncClient) -> None:
    with log.queue("t", group="q") as jobs:
        for _, job in zip(range(9), jobs, strict=False):
            assert log.read("t", job.offset).value == job.value
            job.accept()


def test_offsets_of_tables_and_groups_know_their_partition(log: SyncClient) -> None:
    log.produce("t", b"keyed", key=b"k", partition=0)
    with log.table("t") as table:
        assert log.read("t", table.record(b"k").offset).value == b"keyed"
    for record in log.consume("t", group="g", end="latest"):
        assert log.read("t", record.offset).value == record.value


def test_job_of_a_single_partition_has_a_plain_offset(log: SyncClient) -> None:
    log.produce(b"a")
    with log.queue("default", group="q") as jobs:
        assert type(next(jobs).offset) is int

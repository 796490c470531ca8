"""File operations of topics: the event loop never waits for the disk, and checkpoints sync."""

from collections.abc import Callable
from random import Random

import pytest

from distlog.records.block import Block
from distlog.state.checkpoint import CheckpointImage, write_checkpoint
from distlog.state.commands import Append, CreateTopic, DeleteTopic, TrimTopic
from distlog.state.topics import Topics
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.segment_files import SegmentLimits
from tests.support.simulated_disk import SimulatedDisk
from tests.support.states import CHECKPOINT, CONFIGURATION, Replica

SMALL = SegmentLimits(store_size_max=4 << 10, row_count_max=16)
RECORD = Block.from_records([b"x" * 1_000])


def operations_of(disk: SimulatedDisk, action: Callable[[], object]) -> list[str]:
    """Return the disk operations of `action`, without paths."""
    found: list[str] = []
    disk.hook = lambda operation, path: found.append(operation)
    action()
    disk.hook = None
    return found


def replica_on_a_disk() -> tuple[Replica, SimulatedDisk]:
    disk = SimulatedDisk()
    return Replica(disk), disk


def test_creating_and_deleting_topics_syncs_nothing() -> None:
    replica, disk = replica_on_a_disk()

    def live() -> None:
        replica.apply(CreateTopic("orders", SMALL))
        replica.apply(Append(2, RECORD))
        replica.apply(DeleteTopic(2))

    operations = operations_of(disk, live)
    assert "open" in operations
    assert not [each for each in operations if each.startswith("sync") or each == "remove"]


def test_topic_is_durable_with_first_checkpoint() -> None:
    for seed in range(30):
        replica, disk = replica_on_a_disk()
        replica.apply(CreateTopic("orders", SMALL))
        replica.apply(CreateTopic("bills", SMALL), Append(2, RECORD))
        replica.checkpoint()
        # This topic is in no checkpoint.  After a power cut, the journal recreates it.
        replica.apply(CreateTopic("late", SMALL))
        again = Replica(disk.crash(Random(seed)), replica.journal)
        names = [topic.name for topic in again.machine.topics()]
        assert names == ["default", "orders", "bills", "late"]
        assert again.records("orders") == [b"x" * 1_000]
        assert again.records("late") == []


def test_deleted_files_are_removed_without_sync() -> None:
    replica, disk = replica_on_a_disk()
    replica.apply(CreateTopic("orders", SMALL))
    replica.apply(*[Append(2, RECORD)] * 3)
    replica.checkpoint()
    replica.apply(Append(2, RECORD))
    replica.apply(DeleteTopic(2))
    image = replica.capture()
    image.sync_logs()
    write_checkpoint(disk, CHECKPOINT, image)
    unlinks: list[Callable[[], None]] = []
    operations = operations_of(disk, lambda: unlinks.append(replica.machine.checkpointed(image)))
    assert operations == []
    assert operations_of(disk, unlinks[0]) == ["remove"] * 5, "three files, the mark, the directory"


def test_last_reader_releases_trimmed_segments() -> None:
    replica, disk = replica_on_a_disk()
    for _ in range(10):
        replica.apply(CreateTopic("orders", SMALL))
        replica.apply(Append(2, RECORD))
    topic = replica.partition("orders")
    assert topic is not None
    plan = topic.log.plan_read(0, 1)
    replica.apply(TrimTopic(2, 9))
    replica.checkpoint()
    assert len(topic.log.describe()) > 2, "a reader holds the first one"
    plan.release()
    replica.apply(CreateTopic("another", SMALL))
    operations = operations_of(disk, lambda: replica.checkpoint())
    assert operations.count("remove") >= 6
    assert len(topic.log.describe()) <= 2


def test_too_many_open_topics_make_checkpoint_due() -> None:
    disk = SimulatedDisk()
    disk.open_max = lambda: 60  # type: ignore[method-assign]
    disk.make_directory("topics")
    topics = Topics(disk, "topics")
    for number in range(1, 31):
        topics.create(number, f"t{number}", SMALL, number)
    assert not topics.is_short_of_files
    for turn in range(2):
        for topic in topics.partitions.values():
            topics.append(topic, RECORD, timestamp_ms=1, raft_index=50, term=1)
            assert topic.log.next_offset == turn + 1
    assert topics.is_short_of_files
    images, syncs = topics.capture()
    assert not topics.is_short_of_files
    assert len(syncs) == 30 + 1, "the logs, and the names of their directories"
    for begin in syncs:
        begin()()
    last = JournalEntry(b"", 50, 1)
    image = CheckpointImage(last, last, CONFIGURATION, 0, 0, images, ())
    topics.checkpointed(image)()
    survivor = Topics(disk.crash(Random(1)), "topics")
    survivor.restore(image)
    assert [topic.log.next_offset for topic in survivor.partitions.values()] == [2] * 30


def test_appends_after_capture_may_be_synced() -> None:
    replica, disk = replica_on_a_disk()
    replica.apply(Append(1, RECORD))
    image = replica.capture()
    begun = image.syncs[0]
    replica.apply(Append(1, RECORD))
    for begin in (begun, *image.syncs[1:]):
        begin()()
    write_checkpoint(disk, CHECKPOINT, image)
    replica.machine.checkpointed(image)()
    for seed in range(20):
        again = Replica(disk.crash(Random(seed)), replica.journal)
        assert again.records() == [b"x" * 1_000] * 2
        only = Replica(disk.crash(Random(seed)), replica.journal[: image.raft_index])
        assert only.records() == [b"x" * 1_000]


def test_clean_stop_skips_synced_and_idle_topics() -> None:
    replica, disk = replica_on_a_disk()
    for _ in range(20):
        replica.apply(CreateTopic(f"t{len(replica.journal)}", SMALL))
    replica.checkpoint()
    replica.machine.close()
    replica = Replica(disk, replica.journal)
    written = list(replica.machine.partitions())[:3]
    for topic in written:
        replica.apply(Append(topic.partition_id, RECORD))
    replica.checkpoint()
    operations = operations_of(disk, replica.machine.close)
    assert not [each for each in operations if each.startswith("sync")]
    assert operations.count("truncate") == 3 * len(written), "reserved space is given back"
    assert len(operations) <= 10 * len(written)


def test_stop_frees_space_of_limited_topic_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("distlog.state.topics.GIVING_BACK_MAX", 2)
    replica, disk = replica_on_a_disk()
    for number in range(2, 7):
        replica.apply(CreateTopic(f"t{number}", SMALL))
    for topic in replica.machine.partitions():
        replica.apply(Append(topic.partition_id, RECORD))
    replica.checkpoint()
    assert operations_of(disk, replica.machine.close).count("truncate") == 3 * 2
    again = Replica(disk, replica.journal)
    for topic in again.machine.partitions():
        again.apply(Append(topic.partition_id, RECORD))
        assert again.records(topic.name.topic) == [b"x" * 1_000] * 2


def test_closed_state_leaves_replacement_files() -> None:
    replica, disk = replica_on_a_disk()
    replica.apply(Append(1, Block.from_records([b"x" * 1000])))
    replica.machine.close()
    assert operations_of(disk, replica.machine.close) == []

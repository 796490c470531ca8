"""The state machine's files: a checkpoint decides what is deleted, and what a restart truncates."""

from random import Random

import pytest

from distlog.errors import CorruptCheckpoint
from distlog.state.checkpoint import encode_checkpoint, write_checkpoint
from distlog.state.commands import CreateTopic, DeleteTopic, OpenProducer, TrimTopic
from distlog.state.machine import StateMachine
from distlog.storage.segment_files import SegmentLimits
from tests.support.entries import append
from tests.support.simulated_disk import SimulatedDisk
from tests.support.states import CHECKPOINT, TOPICS, Replica, files, logs_on_disk, topic_id

SMALL = SegmentLimits(4096, 16)


def test_checkpoint_timing_does_not_affect_files() -> None:
    steady = Replica()
    checkpointed = Replica()
    for number in range(40):
        for replica in (steady, checkpointed):
            replica.apply(append(b"%d" % number * 200), timestamp_ms=number)
        if number % 7 == 0:
            checkpointed.checkpoint()
    for replica in (steady, checkpointed):
        replica.checkpoint()
    assert files(steady).keys() == files(checkpointed).keys()
    for name, data in files(steady).items():
        if name.endswith((".log", ".idx", ".batch")):
            assert files(checkpointed)[name] == data


def test_deleted_files_stay_until_checkpoint() -> None:
    replica = Replica()
    replica.apply(CreateTopic("orders", SMALL))
    replica.apply(append(b"x", partition_id=2))
    replica.checkpoint()
    replica.apply(DeleteTopic(2))
    image = replica.capture()
    assert len(logs_on_disk(replica)) == 2
    # Before the checkpoint is durable the topic may come back.
    before = Replica(replica.after_crash(Random(1)).disk, replica.journal[:3])
    assert before.records("orders") == [b"x"]
    image.sync_logs()
    replica.checkpoint()
    assert logs_on_disk(replica) == ["00000000000000000001"]


def test_topic_deleted_after_capture_keeps_files() -> None:
    replica = Replica()
    replica.apply(CreateTopic("orders", SMALL))
    image = replica.capture()
    replica.apply(DeleteTopic(2))
    replica.machine.checkpointed(image)()
    assert len(logs_on_disk(replica)) == 2
    replica.checkpoint()
    assert len(logs_on_disk(replica)) == 1


def test_trimmed_segments_await_checkpoint_and_reads() -> None:
    replica = Replica()
    replica.apply(CreateTopic("orders", SMALL))
    for _ in range(6):
        replica.apply(append(bytes(3000), partition_id=2))
    topic = replica.machine.partition_by_id(2)
    assert topic is not None
    plan = topic.log.plan_read(0, 1)
    replica.apply(TrimTopic(2, 3))
    segments = len(topic.log.describe())
    replica.checkpoint()
    assert len(topic.log.describe()) == segments
    assert [len(batch.frames) for batch in plan.run()] == [3008]
    replica.apply(append(b"x"))
    replica.checkpoint()
    assert topic.log.describe()[0].base_offset == 3


def test_deleted_topic_waits_for_last_reader() -> None:
    replica = Replica()
    replica.apply(CreateTopic("orders", SMALL))
    for _ in range(3):
        replica.apply(append(bytes(3000), partition_id=2))
    topic = replica.machine.partition_by_id(2)
    assert topic is not None
    plan = topic.log.plan_read(0, 1)
    replica.apply(DeleteTopic(2))
    replica.checkpoint()
    assert len(logs_on_disk(replica)) == 2
    assert plan.run()[0].base_offset == 0
    replica.checkpoint()
    assert len(logs_on_disk(replica)) == 1


def test_log_outside_checkpoint_is_rebuilt() -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    replica.checkpoint()
    replica.apply(CreateTopic("orders", SMALL), append(b"y"))
    restarted = replica.after_kill()
    assert restarted.state() == replica.state()
    assert restarted.records() == [b"x", b"y"]
    # The creation was never committed: only this node had seen it.
    forgotten = Replica(replica.after_kill().disk, replica.journal[:2])
    assert logs_on_disk(forgotten) == ["00000000000000000001"]
    assert forgotten.records() == [b"x"]


def test_foreign_files_among_logs_are_kept() -> None:
    replica = Replica()
    replica.disk.open(f"{TOPICS}/notes", create=True).close()
    assert logs_on_disk(replica.after_kill()) == ["00000000000000000001", "notes"]


def test_late_journal_without_checkpoint_keeps_files() -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    assert isinstance(replica.disk, SimulatedDisk)
    disk = replica.disk.kill()
    with pytest.raises(CorruptCheckpoint, match="begins at entry 5"):
        StateMachine.open(disk, TOPICS, None, journal_first_index=5)
    assert disk.list_directory(TOPICS) == ["00000000000000000001"]


def test_logs_without_checkpoint_and_journal_stay() -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    replica.checkpoint()
    assert isinstance(replica.disk, SimulatedDisk)
    disk = replica.disk.kill()
    disk.remove(CHECKPOINT)
    with pytest.raises(CorruptCheckpoint, match="no checkpoint and no journal"):
        StateMachine.open(disk, TOPICS, None, journal_first_index=0)
    assert disk.list_directory(TOPICS) == ["00000000000000000001"]


def test_interrupted_first_start_is_repeated() -> None:
    replica = Replica()
    # The entry was applied before this node's journal had it, and is lost with the process.
    # The leader resends it.
    replica.apply(append(b"x"))
    assert isinstance(replica.disk, SimulatedDisk)
    machine = StateMachine.open(replica.disk.kill(), TOPICS, None, journal_first_index=0)
    assert [each.log.next_offset for each in machine.partitions()] == [0]


def test_checkpoint_syncs_only_changed_logs() -> None:
    replica = Replica()
    replica.apply(CreateTopic("orders", SMALL), CreateTopic("bills", SMALL))
    assert len(replica.checkpoint().syncs) == 3 + 1, (
        "three logs, and the names of their directories"
    )
    replica.apply(append(b"x", partition_id=2))
    assert len(replica.checkpoint().syncs) == 1
    replica.apply(OpenProducer(0))
    assert len(replica.checkpoint().syncs) == 0


def test_next_checkpoint_syncs_concurrent_changes() -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    image = replica.capture()
    replica.apply(append(b"y"))
    image.sync_logs()
    write_checkpoint(replica.disk, CHECKPOINT, image)
    replica.machine.checkpointed(image)()
    assert len(replica.checkpoint().syncs) == 1


def test_next_checkpoint_covers_abandoned_one() -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    replica.capture()
    replica.apply(append(b"y"))
    replica.checkpoint()
    assert replica.after_crash(Random(3)).records() == [b"x", b"y"]


def test_nodes_differ_only_in_journal_progress() -> None:
    some = Replica()
    other = Replica()
    for replica in (some, other):
        replica.apply(append(b"x"), OpenProducer(0))
    first = some.capture(durable_sequence=5)
    second = other.capture(durable_sequence=9)
    assert encode_checkpoint(first)[1:] != encode_checkpoint(second)[1:]
    assert encode_checkpoint(first)[2:] == encode_checkpoint(second)[2:]


def test_topic_has_one_id_everywhere() -> None:
    replica = Replica()
    replica.apply(append(b"x"))
    replica.apply(CreateTopic("orders", SMALL))
    orders = topic_id(replica, "orders")
    image = replica.checkpoint()
    assert [(each.partition_id, each.name.topic) for each in image.partitions] == [
        (1, "default"),
        (orders, "orders"),
    ]
    assert logs_on_disk(replica) == [f"{number:020d}" for number in (1, orders)]
    replica.apply(append(b"y", partition_id=orders))
    assert replica.after_kill().records("orders") == [b"y"]

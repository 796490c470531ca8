"""The ownership table names the owner of a partition, and a log has an id of its own."""

from dataclasses import replace

import pytest

from distlog.errors import CorruptCheckpoint, ShardUnavailable, WrongShard
from distlog.records.kafka.header import LEADER_EPOCH_MAX, leader_epoch
from distlog.state.checkpoint import decode_checkpoint, encode_checkpoint
from distlog.state.commands import (
    AddPartitions,
    ApplyMetadata,
    DeleteTopic,
    NoteTerms,
    RaiseLevel,
    RemoveShard,
)
from distlog.state.metadata.changes import image_for
from distlog.state.metadata.leader_epochs import LATE_ELECTION_COUNT, known_term
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import Ownership, PutOwnership, encode_metadata
from distlog.state.tables import OWNERSHIP
from distlog.state.topics import Parked
from tests.support.controller_states import append, controller_at, create, restarted
from tests.support.single_reads import read_record
from tests.support.states import Replica, logs_on_disk


def epochs(controller):
    state = controller.machine
    return [
        leader_epoch(known_term(state, each.shard), each.ownership.leader_epoch_offset)
        for each in state.topic_by_name("t").partitions
    ]


def tell(replica, record):
    number = replica.machine.shards.applied + 1
    replica.apply(RaiseLevel(7), ApplyMetadata(number, encode_metadata(0, record)))


def copy_of(controller, shard):
    replica = Replica()
    tell(replica, image_for(controller.machine, shard))
    return replica


def moved(partition_id, shard, epoch=1):
    return PutOwnership(((partition_id, Ownership(shard, epoch)),), 0)


def attach(replica, partition_id, start_offset=0):
    replica.apply(RaiseLevel(7))
    state = replica.machine
    (log_id,) = state.new_ids(1)
    table = state.topic_table
    parked = table.create_parked(partition_id, log_id, start_offset, 1, state.last_applied_index)
    table.unpark([parked])
    return log_id


def detach(replica):
    parked = [Parked(replica.partition("t"), Parking.SEALED, 1)]
    replica.machine.topic_table.park(parked)
    replica.machine.topic_table.delete_parked(parked, replica.machine.last_applied_index)


# --- Leader epochs -------------------------------------------------------------------------------


def test_table_stays_empty_below_level_7():
    controller = controller_at(6)
    controller.apply(DeleteTopic(create(controller, 0, 1)))
    create(controller, 1, 2)
    assert OWNERSHIP not in controller.capture().sections
    assert PutOwnership not in map(type, image_for(controller.machine, 1).changes)


def test_topic_deleted_before_level_7_counts():
    controller = controller_at(6, term=500)
    controller.apply(DeleteTopic(create(controller, 0, term=500)), term=500)
    controller.apply(RaiseLevel(7), NoteTerms(((1, 2), (2, 3))), term=500)
    create(controller, 0, 1, 2, term=500)
    assert epochs(controller) == [500, 500, 500]
    assert len(controller.machine.ownership.rows) == 2


def test_new_partitions_begin_above_a_removed_shard():
    controller = controller_at(7)
    controller.apply(NoteTerms(((1, 2), (2, 3))))
    old_id = create(controller, 1, 1)
    controller.apply(NoteTerms(((1, 7000),)))
    highest = max(epochs(controller))
    controller.apply(DeleteTopic(old_id), RemoveShard(1), RemoveShard(2))
    assert not controller.machine.ownership.rows
    controller = restarted(controller)
    controller.apply(AddPartitions(create(controller, 0), 2))
    assert epochs(controller) == [highest + LATE_ELECTION_COUNT] * 2


def test_leader_epochs_end_at_the_limit_of_int32():
    controller = controller_at(7)
    controller.apply(NoteTerms(((1, LEADER_EPOCH_MAX - 1),)))
    for shard in 1, 2, 0:
        controller.apply(DeleteTopic(create(controller, shard)))
    create(controller, 0, 1, 2)
    assert epochs(controller) == [LEADER_EPOCH_MAX] * 3


def test_image_drops_the_rows_of_unknown_partitions():
    controller = controller_at(7)
    replica = copy_of(controller, 1)
    tell(replica, moved(99, 2))
    tell(replica, image_for(controller.machine, 1))
    assert not replica.machine.ownership.rows


# --- Owners and logs -----------------------------------------------------------------------------


@pytest.mark.parametrize(("source", "target"), [(1, 2), (0, 1), (1, 0)])
def test_later_owner_stores_the_partition_under_a_new_log_id(source, target):
    controller = controller_at(7)
    partition_id = create(controller, source, target)
    replicas = [controller, copy_of(controller, 1), copy_of(controller, 2)]
    for each in replicas:
        each.machine.topic_table.put_ownership(moved(partition_id, target))
    detach(replicas[source])
    log_id = attach(replicas[target], partition_id, start_offset=5)
    assert append(replicas[target], partition_id, b"a").base_offset == 5
    replicas = list(map(restarted, replicas))
    assert replicas[target].records("t") == [b"a"]
    assert f"{log_id:020d}" in logs_on_disk(replicas[target])
    for each in replicas:
        assert f"{partition_id:020d}" not in logs_on_disk(each)
        assert each.machine.topic_by_name("t").shards == (target,)
    refusal = append(replicas[source], partition_id, b"b")
    assert isinstance(refusal, WrongShard)
    assert refusal.shard == target


def test_image_neither_creates_nor_deletes_a_moved_log():
    controller = controller_at(7)
    partition_id = create(controller, 1)
    source = copy_of(controller, 1)
    append(source, partition_id, b"a")
    controller.machine.topic_table.put_ownership(moved(partition_id, 2))
    tell(source, image_for(controller.machine, 1))
    source = restarted(source)
    assert isinstance(append(source, partition_id, b"b"), WrongShard)
    stale = source.machine.topic_table.parked[partition_id]
    assert stale.cause is Parking.STALE
    assert read_record(stale.partition.log, 0) == b"a"
    target = restarted(copy_of(controller, 2))
    assert isinstance(append(target, partition_id, b"b"), ShardUnavailable)
    # Not even the first owner starts a partition empty that has been elsewhere.
    controller.machine.topic_table.put_ownership(moved(partition_id, 1, epoch=2))
    empty = restarted(copy_of(controller, 1))
    assert isinstance(append(empty, partition_id, b"b"), ShardUnavailable)


def test_ownership_epoch_never_falls():
    controller = controller_at(7)
    partition_id = create(controller, 1)
    replica = copy_of(controller, 1)
    tell(replica, moved(partition_id, 0, epoch=2))
    tell(replica, moved(partition_id, 2, epoch=1))
    tell(replica, image_for(controller.machine, 1))
    assert replica.partition("t").ownership == Ownership(0, 2)


def test_returned_partition_survives_the_unlink_of_its_first_log():
    controller = controller_at(7)
    partition_id = create(controller, 1)
    replica = copy_of(controller, 1)
    append(replica, partition_id, b"old")
    detach(replica)
    log_id = attach(replica, partition_id)
    append(replica, partition_id, b"new")
    replica = restarted(replica)
    assert replica.records("t") == [b"new"]
    assert logs_on_disk(replica) == [f"{log_id:020d}"]


def test_checkpoint_with_a_shared_log_id_is_corrupt():
    controller = controller_at(7)
    attach(controller, create(controller, 1))
    image = controller.capture()
    default, partition = image.partitions
    image = replace(image, partitions=(default, partition._replace(later_log_id=default.log_id)))
    with pytest.raises(CorruptCheckpoint, match="a log id appears twice"):
        decode_checkpoint(b"".join(encode_checkpoint(image)), "checkpoint")

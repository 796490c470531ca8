"""Hidden logs in checkpoints, after crashes, and when they are trimmed or deleted."""

from dataclasses import replace
from random import Random

import pytest

from distlog.errors import CorruptCheckpoint
from distlog.records.block import Block
from distlog.state.checkpoint import Role, decode_checkpoint, encode_checkpoint
from distlog.state.commands import CreateTopic, DeleteTopic, RaiseLevel
from distlog.storage.segment_files import SegmentLimits
from tests.support.single_reads import read_record
from tests.support.states import Replica, files, logs_on_disk, topic_id

LOG_ID = 1 << 60


def with_hidden_log() -> Replica:
    """Return a state whose topic `t` has a hidden log with offsets 7 to 9, one in each segment."""
    replica = Replica()
    replica.apply(RaiseLevel(4), CreateTopic("t", SegmentLimits(4096, 16)))
    topics = replica.machine.topic_table
    hidden = topics.create_hidden(replica.partition("t"), Role.CLEANING, LOG_ID, 2, start_offset=7)
    for value in (b"a", b"b", b"c"):
        block = Block.from_records([value * 3000])
        topics.append_hidden(hidden, block, timestamp_ms=0, raft_index=2, term=1)
    return replica


def test_checkpointed_log_survives_a_crash() -> None:
    replica = with_hidden_log()
    replica.checkpoint()
    log = replica.after_crash(Random(1)).partition("t").hidden[Role.CLEANING].log
    assert [read_record(log, offset)[:1] for offset in range(7, 10)] == [b"a", b"b", b"c"]


def test_trimmed_segments_go_with_the_checkpoint() -> None:
    replica = with_hidden_log()
    replica.machine.topic_table.trim_hidden(replica.partition("t").hidden[Role.CLEANING], 9, 2)
    replica.checkpoint()
    stores = [name for name in files(replica) if name.startswith(f"{LOG_ID:020d}/0")]
    assert {name.split("/")[1][:20] for name in stores} == {f"{9:020d}"}


def test_log_goes_with_its_topic() -> None:
    replica = with_hidden_log()
    replica.checkpoint()
    replica.apply(DeleteTopic(topic_id(replica, "t")))
    assert f"{LOG_ID:020d}" in logs_on_disk(replica)
    assert not replica.checkpoint().hidden_logs
    assert len(logs_on_disk(replica)) == 1


@pytest.mark.parametrize("change", [{"log_id": 1}, {"partition_id": 99}, {"role": 9}])
def test_inconsistent_row_is_corruption(change: dict[str, int]) -> None:
    image = with_hidden_log().capture()
    image = replace(image, hidden_logs=(image.hidden_logs[0]._replace(**change),))
    with pytest.raises(CorruptCheckpoint):
        decode_checkpoint(b"".join(encode_checkpoint(image)), "checkpoint")

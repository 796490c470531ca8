"""TrimFinished keeps every record that a queue, a group or a transaction may still need."""

from dataclasses import replace

import pytest

from distlog.cluster.retention.finished import plan_steps
from distlog.errors import DistlogError
from distlog.records.block import Block
from distlog.state.commands import (
    AddPartitions,
    Append,
    CommitOffsets,
    ConfigureQueue,
    CreateTopic,
    DeleteOffsets,
    DeleteQueue,
    DeleteTopic,
    ProducerStamp,
    RaiseLevel,
    RedriveDeadLetters,
    SettleRecords,
    SetTopicSettings,
    StartQueue,
    StoreGroup,
    TrimFinished,
    TrimTopic,
    WriteDeadLetter,
)
from distlog.state.configs import CLEANUP_POLICY, REQUIRED_QUEUE, TRIMS_FINISHED, TopicConfigs
from distlog.state.groups.consumer_protocol import encode_subscription
from distlog.state.groups.stored import OUTSIDE, CommittedOffset, StoredGroup
from distlog.state.queues.table import Row, Status
from distlog.state.settings import SettingsChange, TopicSettings
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    StageOffsets,
    TransactionalProducer,
)
from distlog.storage.segment_files import SegmentLimits
from tests.support.kafka_batches import kafka_batch
from tests.support.states import Replica
from tests.unit.state.groups.commands import member

DEFAULT = 1
# The ids of the two partitions of the topic `t`.
FIRST = 2
SECOND = 2 + (1 << 48)
TEN = Block.from_records([b"job"] * 10)
PRODUCER = TransactionalProducer("p", 100, 0)
BEGIN = (
    OpenTransactionalProducer(TransactionalProducer("p"), 60_000, 100),
    BeginTransaction(PRODUCER),
)


@pytest.fixture
def replica():
    made = Replica()
    settings = TopicSettings(configs=TopicConfigs(((TRIMS_FINISHED, "true"),)))
    made.apply(
        RaiseLevel(6), CreateTopic("t", SegmentLimits(), partition_count=2, settings=settings)
    )
    made.apply(Append(FIRST, TEN), Append(SECOND, TEN), Append(DEFAULT, TEN))
    return made


def starts_after(replica, *commands):
    """Apply the commands and a trim in one entry.  A node that restarts must trim alike."""
    partitions = replica.partition("t").topic.partitions
    replica.checkpoint()
    trim = TrimFinished((DEFAULT, *(each.partition_id for each in partitions)))
    results = replica.apply(*commands, trim)
    assert not [each for each in results if isinstance(each, DistlogError)]
    assert replica.after_kill().state() == replica.state()
    assert replica.partition().start_offset == 0
    return [each.start_offset for each in partitions]


def commit(group, *offsets):
    committed = (CommittedOffset(FIRST, *each) for each in enumerate(offsets))
    return CommitOffsets(group, "", OUTSIDE, tuple(committed))


def queue(name, *cursors):
    places = tuple(zip((FIRST, SECOND), cursors, strict=False))
    return ConfigureQueue(name), StartQueue(name, places, is_reset=True)


def version(replica, partition_id):
    return replica.machine.queues.position("q", partition_id).version


def test_topic_without_readers_keeps_everything(replica):
    elsewhere = CommitOffsets("g", "", OUTSIDE, (CommittedOffset(DEFAULT, 0, 10),))
    assert starts_after(replica, ConfigureQueue("q"), elsewhere) == [0, 0]


def test_required_queue_holds_records_while_it_is_missing(replica):
    change = SetTopicSettings(FIRST, SettingsChange(configs=((REQUIRED_QUEUE, "q"),)))
    assert starts_after(replica, change, commit("g", 6, 5)) == [0, 0]
    assert starts_after(replica, ConfigureQueue("q")) == [0, 0]
    assert starts_after(replica, *queue("q", 3, 9)) == [3, 5]
    assert starts_after(replica, DeleteQueue("q")) == [3, 5]


def test_slowest_reader_of_each_partition_decides(replica):
    assert starts_after(replica, *queue("q", 3, 9), *queue("r", 8, 8), commit("g", 6, 5)) == [3, 5]
    assert starts_after(replica, DeleteQueue("q")) == [6, 5]
    assert starts_after(replica, DeleteOffsets("g")) == [8, 8]
    assert starts_after(replica, DeleteQueue("r")) == [8, 8]


@pytest.mark.parametrize("reader", [queue("q", 4), (commit("h", 4),)])
def test_reader_without_progress_in_a_partition_holds_it(replica, reader):
    assert starts_after(replica, commit("g", 10, 10), *reader) == [4, 0]


def test_new_partition_is_kept_for_the_readers_of_the_topic(replica):
    replica.apply(*queue("q", 10, 10), AddPartitions(FIRST, 3))
    third = replica.partition("t:2").partition_id
    assert starts_after(replica, Append(third, TEN)) == [10, 10, 0]


@pytest.mark.parametrize(
    "row", [Row(4, 5), Row(4, 5, 1 << 50), Row(4, 5, 9, 3), Row(4, 5, status=Status.FAILED)]
)
def test_one_unfinished_job_holds_the_later_records(replica, row):
    replica.apply(*queue("q", 0, 0))
    rows = Row(0, 4, status=Status.FINISHED), row, Row(5, 10, status=Status.FINISHED)
    assert starts_after(replica, SettleRecords("q", FIRST, version(replica, FIRST), rows)) == [4, 0]


@pytest.mark.parametrize("offset", [-2, -1, 11])
def test_offset_outside_the_log_holds_everything(replica, offset):
    assert starts_after(replica, commit("g", offset, 7)) == [0, 7]


def test_subscriber_holds_everything_until_it_commits(replica):
    def group(generation, topic):
        reader = replace(member("m"), subscription=encode_subscription([topic]))
        return StoreGroup(StoredGroup("new", generation, "consumer", "range", "m", (reader,)))

    assert starts_after(replica, commit("g", 2, 2), group(1, "default")) == [2, 2]
    assert starts_after(replica, commit("g", 9, 9), group(2, "t")) == [2, 2]
    assert starts_after(replica, replace(commit("new", 5), member_id="m", generation=2)) == [5, 2]


@pytest.mark.parametrize(("is_commit", "starts"), [(True, [9, 2]), (False, [5, 5])])
def test_staged_offsets_count_with_both_outcomes(replica, is_commit, starts):
    stage = StageOffsets(PRODUCER, "g", "", OUTSIDE, commit("g", 9, 2).offsets)
    assert starts_after(replica, commit("g", 5, 5), *BEGIN, stage) == [5, 2]
    assert starts_after(replica, EndTransaction(PRODUCER, is_commit)) == starts


def test_group_with_only_staged_offsets_holds_everything(replica):
    stage = StageOffsets(PRODUCER, "new", "", OUTSIDE, commit("new", 9).offsets)
    assert starts_after(replica, commit("g", 5, 5), *BEGIN, stage) == [0, 0]


def test_records_of_an_open_transaction_stay(replica):
    batch = Block.from_kafka(kafka_batch([b"a", b"b"]))
    stamp = ProducerStamp(PRODUCER.producer_id, 0, 0, is_kafka=True, is_transactional=True)
    assert starts_after(replica, *BEGIN, Append(FIRST, batch, stamp), commit("g", 12)) == [10, 0]
    assert starts_after(replica, EndTransaction(PRODUCER, False)) == [12, 0]


def test_dead_letters_stay_until_they_are_sent_back(replica):
    replica.apply(ConfigureQueue("q"), StartQueue("q", ((DEFAULT, 0),)))
    letter = Block.from_records([b"letter"])
    for offset, target in enumerate((FIRST, SECOND)):
        replica.apply(
            WriteDeadLetter("q", DEFAULT, version(replica, DEFAULT), offset, target, letter)
        )
    assert starts_after(replica) == [0, 0]
    assert starts_after(replica, commit("alerts", 11, 11)) == [10, 10]
    assert starts_after(replica, RedriveDeadLetters("q", FIRST, 10, 11, DEFAULT, letter)) == [
        11,
        10,
    ]
    discard = TrimTopic(SECOND, 11), Append(SECOND, TEN)
    assert starts_after(replica, *discard, commit("alerts", 11, 21)) == [11, 21]


@pytest.mark.parametrize("config", [(TRIMS_FINISHED, None), (CLEANUP_POLICY, "compact,delete")])
def test_change_of_settings_stops_a_proposed_trim(replica, config):
    change = SetTopicSettings(FIRST, SettingsChange(configs=(config,)))
    assert starts_after(replica, commit("g", 10, 10), change) == [0, 0]


def test_deleted_topic_is_passed_over(replica):
    results = replica.apply(commit("g", 10, 10), DeleteTopic(FIRST), TrimFinished((FIRST, SECOND)))
    assert not isinstance(results[-1], DistlogError)


@pytest.mark.parametrize(("group_count", "sizes"), [(1, [64, 36]), (100, [40, 40, 20])])
def test_many_readers_shorten_the_steps(replica, group_count, sizes):
    replica.apply(AddPartitions(FIRST, 100), *(commit(f"g{n}", 1) for n in range(group_count)))
    assert list(map(len, plan_steps(replica.machine))) == sizes

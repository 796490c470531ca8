"""Groups in the replicated state: who may commit, when offsets expire, and restarts."""

from dataclasses import replace
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.errors import (
    GroupGenerationOld,
    GroupMemberUnknown,
    GroupNotEmpty,
    GroupNotFound,
    InvalidRequest,
    Overloaded,
)
from distlog.state.commands import (
    Command,
    CommitOffsets,
    CreateTopic,
    DeleteOffsets,
    DeleteTopic,
    RaiseLevel,
)
from distlog.state.groups.limits import StoredLimits
from distlog.state.groups.old_eviction import EvictNone
from distlog.state.groups.stored import CommittedOffset, GroupTable, StoredGroup
from distlog.state.results import Done
from distlog.storage.segment_files import SegmentLimits
from tests.support.entries import group_commands
from tests.support.sample import examples
from tests.support.states import Replica
from tests.unit.state.groups.commands import commit, group, member, refusal, replica

DAY_MS = 24 * 3600 * 1000
SMALL = SegmentLimits(store_size_max=4096, row_count_max=16)


def committed(of: Replica, name: str = "workers") -> int | None:
    found = of.machine.groups.offset_of(name, 1, 0)
    return None if found is None else found.offset


def test_only_current_generation_commits() -> None:
    workers = replica()
    assert workers.apply(group(1, "a", "b")) == [Done()]
    assert workers.apply(commit(5, "a", 1)) == [Done()]
    assert refusal(workers, commit(6, "c", 1)) is GroupMemberUnknown
    assert refusal(workers, commit(6)) is GroupNotEmpty
    workers.apply(group(2, "b"))
    # The member was replaced and does not know it yet.
    assert refusal(workers, commit(6, "a", 1)) is GroupMemberUnknown
    assert refusal(workers, commit(6, "b", 1)) is GroupGenerationOld
    assert refusal(workers, group(1, "a")) is GroupGenerationOld
    assert committed(workers) == 5


def test_empty_group_allows_reset_and_delete() -> None:
    workers = replica()
    workers.apply(commit(3))
    workers.apply(group(1, "a"))
    assert refusal(workers, DeleteOffsets("workers")) is GroupNotEmpty
    workers.apply(group(2))
    workers.apply(commit(4))
    assert committed(workers) == 4
    assert workers.apply(DeleteOffsets("workers", ((1, 0),))) == [Done()]
    assert committed(workers) is None
    workers.apply(DeleteOffsets("workers"))
    assert refusal(workers, DeleteOffsets("workers")) is GroupNotFound


def test_offsets_are_deleted_with_topic() -> None:
    workers = replica()
    workers.apply(CreateTopic("orders", SMALL))
    (topic,) = [each for each in workers.machine.topics() if each.name == "orders"]
    offsets = tuple(CommittedOffset(topic.topic_id, number, 1) for number in range(3))
    workers.apply(CommitOffsets("workers", "", -1, (*offsets, CommittedOffset(1, 0, 1))))
    assert workers.machine.groups.offset_count == 4
    workers.apply(DeleteTopic(topic.topic_id))
    assert list(workers.machine.groups.offsets_of("workers")) == [CommittedOffset(1, 0, 1)]
    # This commit was in flight during the deletion.
    assert workers.apply(CommitOffsets("workers", "", -1, offsets)) == [Done()]
    assert workers.machine.groups.offset_count == 1


def test_level_3_expires_idle_groups_after_a_week() -> None:
    workers = replica()
    workers.apply(group(1, "a", name="alive"), commit(1, name="idle"), timestamp_ms=0)
    workers.apply(commit(1, name="other"), timestamp_ms=7 * DAY_MS)
    assert workers.machine.groups.names() == ["alive", "idle", "other"]
    workers.apply(commit(2, name="other"), timestamp_ms=7 * DAY_MS + 1)
    assert workers.machine.groups.names() == ["alive", "other"]
    workers.apply(commit(2, name="third"), timestamp_ms=14 * DAY_MS)
    assert workers.machine.groups.names() == ["other", "alive", "third"]


def test_commit_for_deleted_topic_keeps_group_alive() -> None:
    steady = replica()
    restarted = replica()
    for each in (steady, restarted):
        each.apply(commit(1), timestamp_ms=0)
        gone = CommitOffsets("workers", "", -1, (CommittedOffset(77, 0, 1),))
        each.apply(gone, timestamp_ms=5 * DAY_MS)
    restarted.checkpoint()
    restarted = restarted.after_kill()
    for each in (steady, restarted):
        each.apply(commit(1, name="other"), timestamp_ms=8 * DAY_MS)
        assert each.machine.groups.names() == ["workers", "other"]
    assert steady.state() == restarted.state()


def test_total_member_metadata_is_limited() -> None:
    table = GroupTable(StoredLimits(rows_size_max=100))
    table.eviction = EvictNone()
    first = StoredGroup("workers", 1, "consumer", "range", "", (member("a"),))
    assert table.check_store(first, 10) is None
    table.store(first, 0)
    larger = StoredGroup("workers", 2, "consumer", "range", "", (member("a"), member("b")))
    for refused in (
        table.check_store(larger, 10),
        table.check_store(replace(first, name="others"), 10),
    ):
        assert isinstance(refused, Overloaded)
        assert "distlog group lifetime" in str(refused)
    # A change that needs no more room is still allowed.
    assert table.check_store(replace(first, generation=2), 10) is None
    assert table.check_store(StoredGroup("workers", 2), 10) is None
    table.commit("workers", [CommittedOffset(1, 0, 5, metadata="here")], 0)
    for metadata, is_refused in (("here", False), ("there", True)):
        refusal = table.check_commit(
            "workers", "a", 1, [CommittedOffset(1, 0, 6, metadata=metadata)], 10
        )
        assert isinstance(refusal, InvalidRequest) is is_refused


def test_rebalance_cannot_create_a_group_with_an_invalid_name() -> None:
    for name in ("work\ners", "w" * 256):
        assert refusal(replica(), group(1, "a", name=name)) is InvalidRequest


def test_rebalance_cannot_create_a_group_beyond_the_limit() -> None:
    table = GroupTable(StoredLimits(group_count_max=1))
    table.eviction = EvictNone()
    table.store(StoredGroup("workers", 1), 0)
    refused = table.check_store(StoredGroup("others", 1), 10)
    assert isinstance(refused, InvalidRequest)
    assert "at most 1 consumer groups" in str(refused)
    assert table.check_store(StoredGroup("workers", 2), 10) is None


def test_every_limit_error_names_its_limit() -> None:
    table = GroupTable(StoredLimits(group_count_max=1, offset_count_max=2, metadata_size_max=3))
    table.eviction = EvictNone()
    table.commit("workers", [CommittedOffset(1, 0, 5), CommittedOffset(1, 1, 5)], 0)
    for name, offset, words in (
        ("others", CommittedOffset(1, 0, 5), "at most 1 consumer groups"),
        ("workers", CommittedOffset(1, 2, 5), "the limit is 2 offsets"),
        ("workers", CommittedOffset(1, 0, 5, metadata="more"), "at most 3 bytes"),
        ("work\ners", CommittedOffset(1, 0, 5), "without control characters"),
        ("w" * 256, CommittedOffset(1, 0, 5), "1 to 255 bytes"),
    ):
        refused = table.check_commit(name, "", -1, [offset], 10)
        assert isinstance(refused, InvalidRequest)
        assert words in str(refused)
    assert table.check_commit("workers", "", -1, [CommittedOffset(1, 1, 6)], 10) is None


@settings(max_examples=examples(60))
@given(
    st.lists(st.tuples(group_commands() | st.just(RaiseLevel(4)), st.integers(0, 9)), max_size=25),
    st.randoms(use_true_random=False),
)
def test_restart_at_any_point_changes_nothing(
    commands: list[tuple[Command, int]], random: Random
) -> None:
    steady = replica()
    other = replica()
    for command, days in commands:
        now_ms = steady.machine.producers.now_ms + days * DAY_MS
        results = steady.apply(command, timestamp_ms=now_ms)
        assert list(map(str, other.apply(command, timestamp_ms=now_ms))) == list(map(str, results))
        if random.random() < 0.3:
            other.checkpoint()
        if random.random() < 0.3:
            other = other.after_kill()
    assert steady.state() == other.state()
    table = other.machine.groups
    rows = [row for found in table.capture() for row in found]
    assert table.rows_size == sum(map(len, rows))
    assert table.offset_count == len(table.capture()[1])

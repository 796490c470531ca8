"""The table of groups from cluster level 4 on: which idle groups expire, and which make room."""

from dataclasses import replace
from random import Random

import pytest

from distlog.errors import InvalidRequest, Overloaded
from distlog.state.commands import ExpireGroups, RaiseLevel, SetOffsetLifetime
from distlog.state.groups.limits import DAY_MS, StoredLimits
from distlog.state.groups.old_eviction import EvictIdle
from distlog.state.groups.stored import (
    CommittedOffset,
    DeletedGroup,
    EvictAbandoned,
    GroupTable,
    StoredGroup,
)
from tests.unit.state.groups.commands import commit, group, member, refusal, replica


def table_of(**limits: int) -> tuple[GroupTable, list[DeletedGroup]]:
    """Return an empty table, and the list of the groups that it deletes."""
    table = GroupTable(StoredLimits(**limits))
    deleted = list[DeletedGroup]()
    table.eviction = EvictIdle()
    table.deleted.append(deleted.append)
    return table, deleted


def offsets(count: int, metadata: str = "") -> list[CommittedOffset]:
    return [CommittedOffset(1, number, 5, metadata=metadata) for number in range(count)]


def busy(name: str) -> StoredGroup:
    return StoredGroup(name, 1, members=(member("a"),))


def test_expiry_checks_each_group_again() -> None:
    node = replica()
    node.apply(RaiseLevel(4), group(1, "a", name="busy"), commit(1, name="idle"), commit(1))
    node.apply(commit(2), timestamp_ms=45 * DAY_MS)
    expire = ExpireGroups(("busy", "idle", "workers", "unknown"))
    node.apply(expire, timestamp_ms=45 * DAY_MS)
    assert len(node.machine.groups) == 3
    node.apply(expire, timestamp_ms=45 * DAY_MS + 1)
    assert node.machine.groups.names() == ["busy", "workers"]


def test_checkpoint_keeps_lifetime_and_rules() -> None:
    node = replica()
    node.apply(RaiseLevel(4), SetOffsetLifetime(0), commit(1))
    assert refusal(node, SetOffsetLifetime((1 << 62) + 1)) is InvalidRequest
    node.checkpoint()
    node = node.after_kill()
    node.apply(ExpireGroups(("workers",)), commit(1, name="other"), timestamp_ms=999 * DAY_MS)
    assert node.machine.groups.names() == ["workers", "other"]


def test_level_3_reports_the_groups_that_it_expires() -> None:
    node = replica()
    deleted = list[DeletedGroup]()
    node.machine.groups.deleted.append(deleted.append)
    node.apply(commit(1))
    node.apply(group(1, "a"), timestamp_ms=8 * DAY_MS)
    assert deleted == [("workers", "expired", 1, 8 * DAY_MS)]


def test_full_table_evicts_unused_then_longest_idle() -> None:
    table, deleted = table_of(group_count_max=3)
    table.commit("b old", offsets(2), 1)
    table.commit("a recent", offsets(1), 2)
    table.store(StoredGroup("probe", 2), 3)
    for name in ("x", "y", "z"):
        assert table.check_store(busy(name), 10) is None
        table.store(busy(name), 10)
    assert deleted == [
        ("probe", "unused", 0, 7),
        ("b old", "evicted", 2, 9),
        ("a recent", "evicted", 1, 8),
    ]
    assert isinstance(table.check_store(busy("fourth"), 10), InvalidRequest)


def test_too_many_offsets_evict_other_idle_groups_only() -> None:
    table, deleted = table_of(offset_count_max=10)
    table.commit("own", offsets(2), 1)
    table.commit("idle", offsets(4), 2)
    table.store(busy("busy"), 3)
    table.commit("busy", offsets(4), 3)
    assert isinstance(table.check_commit("own", "", -1, offsets(7), 10), InvalidRequest)
    assert table.check_commit("own", "", -1, offsets(6) * 2, 10) is None
    table.commit("own", offsets(6), 4)
    assert [each.name for each in deleted] == ["idle"]


def test_the_size_limit_evicts_no_offsets() -> None:
    table, deleted = table_of(rows_size_max=400)
    table.commit("idle", offsets(1), 1)
    table.store(StoredGroup("probe", 1, "x" * 400), 2)
    assert table.check_commit("large", "", -1, offsets(1, "x" * 400), 10) is None
    table.commit("large", offsets(1, "x" * 400), 3)
    assert [each.name for each in deleted] == ["probe"]
    assert isinstance(table.check_store(busy("next"), 10), Overloaded)


@pytest.mark.parametrize("number", range(10))
@pytest.mark.parametrize("keeps_offsets", [False, True])
@pytest.mark.slow
def test_a_restored_table_evicts_the_same_groups(number: int, *, keeps_offsets: bool) -> None:
    limits = {"group_count_max": 6, "offset_count_max": 12, "rows_size_max": 650, "abandoned_ms": 4}
    random = Random(number)
    now_ms = 0
    (steady, deleted) = table_of(**limits)
    (restored, _) = table_of(**limits)
    for _ in range(400):
        name = random.choice("abcdefghij")
        kind = random.random()
        some = offsets(random.randrange(5))
        now_ms += random.randrange(2)
        for table in (steady, restored):
            table.eviction = EvictAbandoned() if keeps_offsets else EvictIdle()
            stored = busy(name) if kind < 0.1 else StoredGroup(name, 1)
            if kind < 0.4:
                if table.check_store(stored, now_ms) is None:
                    table.store(stored, now_ms)
            elif kind < 0.85:
                if table.check_commit(name, "", -1, some, now_ms) is None:
                    table.commit(name, some, now_ms)
            elif kind < 0.98:
                gone = [each[:2] for each in some]
                if table.check_delete(name, gone) is None:
                    table.forget(name, gone)
            else:
                table.topic_deleted(1)
        assert restored.capture() == steady.capture()
        assert len(steady) <= 6
        assert steady.offset_count == len(steady.capture()[1]) <= 12
        rows = restored.capture()
        restored = GroupTable(StoredLimits(**limits))
        restored.restore(*rows)
    assert {each.cause for each in deleted} == {"unused", "evicted"}
    if keeps_offsets:
        assert all(each.idle_ms > 4 for each in deleted if each.offset_count)


# --- From level 11 on -----------------------------------------------------------------------------

LATER_MS = 45 * DAY_MS + 10


def filled(offset_count: int = 1, metadata: str = "", **limits: int):
    """Return a table of level 11 with nine groups, which were last used at the times 1 to 9."""
    table, deleted = table_of(**limits)
    table.eviction = EvictAbandoned()
    for number in range(1, 10):
        assert table.check_commit(f"g{number}", "", -1, offsets(offset_count), number) is None
        table.commit(f"g{number}", offsets(offset_count, metadata), number)
    return table, deleted


FULL = [
    {"group_count_max": 10},
    {"offset_count": 10, "offset_count_max": 100},
    {"metadata": "x" * 1000, "rows_size_max": 10_640},
]


@pytest.mark.parametrize("arguments", FULL)
def test_full_table_refuses_new_groups_and_serves_its_own(arguments: dict) -> None:
    table, deleted = filled(**arguments)
    now_ms = 45 * DAY_MS + 1
    for refused in (
        table.check_store(busy("new"), now_ms),
        table.check_commit("new", "", -1, offsets(1), now_ms),
    ):
        assert isinstance(refused, InvalidRequest)
        assert "distlog group lifetime" in str(refused)
    assert table.check_store(busy("g5"), now_ms) is None
    table.store(busy("g5"), now_ms)
    more = [CommittedOffset(2, 0, 1)]
    assert table.check_commit("g5", "a", 1, more, now_ms) is None
    table.commit("g5", more, now_ms)
    assert deleted == []


@pytest.mark.parametrize("arguments", FULL)
def test_full_table_evicts_only_the_oldest_abandoned_group(arguments: dict) -> None:
    table, deleted = filled(**arguments)
    assert table.check_commit("new", "", -1, offsets(1), LATER_MS) is None
    table.commit("new", offsets(1), LATER_MS)
    assert [(each.name, each.cause) for each in deleted] == [("g1", "evicted")]


def test_table_with_room_evicts_nothing() -> None:
    table, deleted = filled(group_count_max=12)
    table.commit("new", offsets(1), 1000 * DAY_MS)
    assert deleted == []
    assert not list(table.expired(1000 * DAY_MS))


def test_admitted_group_commits_although_the_table_has_filled() -> None:
    table, _ = filled(offset_count=9, offset_count_max=100)
    table.store(busy("slow"), 10)
    table.commit("fast", offsets(9), 10)
    assert table.check_store(busy("late"), 10) is not None
    assert table.check_store(replace(busy("slow"), generation=2), 10) is None
    assert table.check_commit("slow", "a", 1, offsets(10), 10) is None
    assert table.check_commit("slow", "a", 1, offsets(11), 10) is not None


def test_unused_groups_neither_fill_the_table_nor_slip_into_it() -> None:
    table, deleted = filled(group_count_max=20)
    for number in range(50):
        assert table.check_store(busy(f"probe {number}"), 10) is None
        table.store(busy(f"probe {number}"), 10)
        table.store(StoredGroup(f"probe {number}", 2), 10)
    assert table.fill == 9 / 20
    assert {each.cause for each in deleted} == {"unused"}

    table, _ = filled(offset_count=10, offset_count_max=100)
    table.store(StoredGroup("probe", 1), 10)
    assert isinstance(table.check_store(busy("probe"), 10), InvalidRequest)


def test_offsets_move_in_a_table_beyond_its_limit() -> None:
    table, _ = filled(offset_count_max=20)
    table.commit("g1", offsets(15), 10)
    assert table.check_commit("g2", "", -1, offsets(1), 10) is None


@pytest.mark.parametrize(("level", "stored"), [(10, None), (11, 45 * DAY_MS)])
def test_checkpoint_tells_45_days_from_no_lifetime(level: int, stored: int | None) -> None:
    node = replica()
    node.apply(RaiseLevel(level), SetOffsetLifetime(45 * DAY_MS))
    assert node.machine.groups.lifetime_ms == stored
    node.checkpoint()
    groups = node.after_kill().machine.groups
    assert groups.lifetime_ms == stored
    assert isinstance(groups.eviction, EvictAbandoned) == (level == 11)

"""The leader's memory of exactly-once groups is limited, and says what it covers."""

from types import SimpleNamespace

from distlog.cluster.moves.transacting_groups import (
    NAMED_COUNT_MAX,
    PAIR_COUNT_MAX,
    TransactingGroups,
)


def test_forgetting_a_group_shortens_the_watch():
    now = 0
    groups = TransactingGroups(SimpleNamespace(monotonic=lambda: now, wall_ms=lambda: 1000 * now))
    groups.tick()
    groups.note("busy", ["t"])
    now = 10
    groups.note("rare", ["t"])
    now = 30
    groups.note("busy", ["t"])
    *_, rare, summary = groups.warnings(["t"])
    assert "'rare' will fail" in rare
    assert "20 seconds ago" in rare
    assert "30 seconds, since 1970-01-01T00:00:00" in summary
    for number in range(PAIR_COUNT_MAX - 1):
        groups.note(str(number), ["u"])
    assert groups.writing_to(["t"]) == {"busy": ["t"]}
    *named, summary = groups.warnings(["u"])
    assert len(named) == NAMED_COUNT_MAX
    assert f"{PAIR_COUNT_MAX - 1} groups" in summary
    assert "20 seconds, since 1970-01-01T00:00:10" in summary

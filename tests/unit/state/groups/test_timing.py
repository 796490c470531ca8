"""The table of the settings of consumer groups."""

from distlog.state.groups.timing import KEEP, GroupTiming, TimingTable


def test_changes_merge_and_survive_a_checkpoint():
    table = TimingTable()
    table.change("a", GroupTiming(6000, KEEP))
    table.change("b", GroupTiming(KEEP, 200))
    table.change("a", GroupTiming(KEEP, 500))
    table.change("b", GroupTiming(KEEP, 0))
    restored = TimingTable()
    restored.restore(table.rows())
    assert restored.by_name == {"a": (6000, 500)}


def test_full_table_refuses_only_new_names():
    table = TimingTable(count_max=1)
    table.change("a", GroupTiming(6000))
    assert "delete those of unused groups" in str(table.check("b", GroupTiming(6000)))
    assert table.check("a", GroupTiming(7000)) is None
    assert table.check("b", GroupTiming(0, KEEP)) is None

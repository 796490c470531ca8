"""The offsets that groups get in the new partitions of their topic."""

from dataclasses import replace

import pytest

from distlog.errors import InvalidRequest
from distlog.state.commands import AddPartitions, RaiseLevel, StoreGroup
from distlog.state.groups.consumer_protocol import encode_subscription
from distlog.state.groups.limits import DAY_MS, StoredLimits
from distlog.state.groups.stored import StoredGroup
from tests.unit.state.groups.commands import commit, member, refusal, replica


def subscriber(name: str, topic: str, protocol: str = "range") -> StoreGroup:
    reader = replace(member("a"), subscription=encode_subscription([topic]))
    return StoreGroup(StoredGroup(name, 1, "consumer", protocol, "", (reader,)))


def offsets(node, name: str) -> dict[int, int]:
    return {each.partition: each.offset for each in node.machine.groups.offsets_of(name)}


@pytest.mark.parametrize(("level", "added"), [(10, {}), (11, {1: 0, 2: 0})])
def test_readers_begin_new_partitions_at_0(level: int, added: dict[int, int]) -> None:
    node = replica()
    node.apply(RaiseLevel(level), commit(7, name="idle"), commit(8, name="own"))
    node.apply(subscriber("running", "default"), subscriber("other", "elsewhere"))
    node.apply(subscriber("own", "default", "distlog"), subscriber("begins", "default", "distlog"))
    node.apply(AddPartitions(1, 3))
    assert offsets(node, "idle") == {0: 7} | added
    assert offsets(node, "own") == {0: 8} | added
    assert offsets(node, "running") == added
    assert offsets(node, "other") == offsets(node, "begins") == {}


def test_new_partitions_are_no_use_of_a_group() -> None:
    node = replica()
    node.apply(RaiseLevel(11), commit(7), timestamp_ms=1000)
    node.apply(AddPartitions(1, 3), timestamp_ms=30 * DAY_MS)
    live = node.machine.groups
    node.checkpoint()
    restored = node.after_kill().machine.groups
    assert live.used_ms("workers") == restored.used_ms("workers") == 1000
    assert (live.offset_count, live.rows_size) == (restored.offset_count, restored.rows_size)


def test_new_partitions_need_room_for_their_offsets() -> None:
    node = replica()
    node.machine.groups.limits = StoredLimits(offset_count_max=10)
    node.apply(RaiseLevel(11), commit(7, name="old"), timestamp_ms=1000)
    node.apply(commit(7), timestamp_ms=40 * DAY_MS)
    assert refusal(node, AddPartitions(1, 6)) is InvalidRequest
    assert node.machine.topic_by_id(1).partition_count == 1
    node.apply(AddPartitions(1, 5), timestamp_ms=50 * DAY_MS)
    assert node.machine.groups.names() == ["workers"]
    assert len(offsets(node, "workers")) == 5

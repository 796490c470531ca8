"""Consumers return each record between gaps once, and their positions and commits reach the end."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import distlog
from distlog import SyncClient
from distlog.cli.records.consume import PartLines
from distlog.records.partitions import TopicPartition
from tests.support.gaps import numbered_block

LAYOUT = ("xx", "--r-r", "rr", "xxx", "---", "-rr--r-rr--", "r", "xx", "x")
KINDS = "".join(LAYOUT)
OFFSETS = [offset for offset, kind in enumerate(KINDS) if kind == "r"]
END = len(KINDS)


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SyncClient]:
    async def fill(node: Any) -> None:
        first = 0
        for text in LAYOUT:
            block = numbered_block(first, [text])
            await node.replicated_log.writes.propose_append(TopicPartition("default", 0), block)
            first += len(text)

    with distlog.open(tmp_path_factory.mktemp("gaps"), durability="os") as client:
        # Waits until the node leads.
        client.describe_topic()
        transport: Any = client._client._in_process
        client._thread.run(fill(transport._node._node))
        yield client


def committed(log: SyncClient, group: str) -> int | None:
    return log.describe_group(group).partitions[0].offset


def test_every_range_ends_at_its_end(log: SyncClient) -> None:
    for start in range(END):
        for end in {start + 1, min(start + 6, END), END}:
            wanted = [each for each in OFFSETS if start <= each < end]
            records = log.consume(start=start, end=end)
            assert [(each.offset, int(each.value)) for each in records] == [(n, n) for n in wanted]
            assert records.next_offset == end


@pytest.mark.parametrize("taken_count", range(len(OFFSETS) + 1))
def test_batches_continue_after_records(log: SyncClient, taken_count: int) -> None:
    with log.consume(end="latest") as records:
        found = [next(records).offset for _ in range(taken_count)]
        for batch in records.batches():
            assert list(map(int, batch.values())) == list(batch.offsets()) != []
            assert list(map(bytes, batch.views())) == batch.values()
            found += batch.offsets()
        assert (found, records.next_offset) == (OFFSETS, END)


def test_group_commits_trailing_gap(log: SyncClient) -> None:
    assert [each.offset for each in log.consume(group="all", end="latest")] == OFFSETS
    assert committed(log, "all") == END


def test_group_repeats_only_the_record_in_work(log: SyncClient) -> None:
    found: list[int] = []
    with log.consume(group="loops", end="latest") as records:
        for _ in OFFSETS:
            for record in records:
                found.append(record.offset)
                if found.count(record.offset) == 1:
                    break
        records.commit()
    assert found == sorted(OFFSETS * 2)[:-1]
    assert committed(log, "loops") == OFFSETS[-1] + 1


def test_group_parts_count_records(log: SyncClient) -> None:
    async def values_of(batch):
        return batch.values()

    lines = PartLines(values_of)
    with log.consume(group="parts", end="latest") as records:
        parts = [list(map(int, asyncio.run(lines.lines_of(part)))) for part in records.batches(2)]
    assert [offset for part in parts for offset in part] == OFFSETS
    assert {len(part) for part in parts} == {1, 2}
    assert committed(log, "parts") == END

"""A scan returns exactly the matches in its reported range, in every format and direction."""

import asyncio
from bisect import bisect_right
from random import Random
from typing import Any

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.cluster.reads.status import LogExtent
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.records.partitions import TopicPartition
from distlog.server.http import scan as scan_module
from distlog.server.http.filters import EVERYTHING, text_filter
from distlog.server.http.scan import Budget, Scanner
from distlog.storage.stored_batch import StoredBatch
from tests.support.gaps import numbered_block
from tests.support.kafka_batches import kafka_batch

NAME = TopicPartition("words", 0)


class ListLog:
    """A log of random batches, and its own worker.

    Like a real read at the end of a segment, a read may stop early.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        self.reads = self
        self.batches: list[StoredBatch] = []
        self.values: dict[int, bytes] = {}
        self.start = self.end = 0
        for _ in range(40):
            block = self._block()
            self.batches.append(
                StoredBatch(
                    self.end, block.record_count, block.attributes, 1, 1, 1, 0, bytes(block.frames)
                )
            )
            self.end += block.record_count

    def _block(self) -> Block:
        random = self._random
        kind = random.randrange(4)
        count = random.choice([1, 3, 70])
        if kind == 0:
            layout = ["".join(random.choices("r-", k=count)), "xx", "-r-"]
            self.values |= {
                self.end + at: b"%d" % (self.end + at)
                for at, each in enumerate("".join(layout))
                if each == "r"
            }
            return numbered_block(self.end, layout)
        values = [
            b"%d" % random.randrange(300) + bytes(random.choice([0, 0, 900]))
            for _ in range(count + 1)
        ]
        self.values |= dict(enumerate(values, self.end))
        if kind == 1:
            codec = random.randrange(5)
            return Block.join(
                [
                    Block.from_kafka(kafka_batch(each, codec=codec))
                    for each in (values[:1], values[1:])
                ]
            )
        if kind == 2:
            return Block.from_records(
                [log_pb2.Record(value=each).SerializeToString() for each in values],
                ATTRIBUTE_STRUCTURED,
            )
        return Block.from_records(values)

    def extent(self, name: TopicPartition) -> LogExtent:
        return LogExtent(self.start, self.end, 1)

    async def read(self, name: TopicPartition, offset: int, **_options: Any) -> list[StoredBatch]:
        assert self.start <= offset < self.end
        first = bisect_right(self.batches, offset, key=lambda each: each.base_offset) - 1
        return self.batches[first : first + self._random.randint(1, 6)]

    async def submit(self, function: Any) -> Any:
        return function()


@pytest.mark.parametrize("is_backward", [False, True])
def test_steps_cover_the_range_and_miss_nothing(
    seed: int, is_backward: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    monkeypatch.setattr(scan_module, "UNPACKED_SIZE_MAX", random.choice([1, 1 << 20]))
    log: Any = ListLog(random)
    log.start = random.randrange(20)

    async def check(needle: bytes, rest: range) -> None:
        wanted = text_filter(needle, "value", exact=False) if needle else EVERYTHING
        position = min(rest.stop, log.end) if is_backward else max(rest.start, log.start)
        last = max(rest.start, log.start) if is_backward else min(rest.stop, log.end)
        while rest:
            count = random.choice([1, 7, 66, 1000])
            budget = Budget(count, random.choice([500, 1 << 20]), random.choice([0, float("inf")]))
            scan = await Scanner(log, log, 1).scan(
                NAME, rest, wanted, budget, is_backward=is_backward
            )
            expected = [
                (at, log.values[at])
                for at in scan.covered
                if at in log.values and needle in log.values[at]
            ]
            assert [(each.offset, each.value) for each in scan.records] == expected[
                :: -1 if is_backward else 1
            ]
            assert len(expected) <= count
            began, ended = (scan.covered.start, scan.covered.stop)[:: -1 if is_backward else 1]
            assert began == position != ended
            position = ended
            rest = scan.rest
        assert position == last

    for needle in (b"", b"1", b"27", b"123", b"none"):
        asyncio.run(check(needle, range(random.randrange(40), log.end + random.randint(-9, 9))))

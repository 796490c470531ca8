"""A compacted partition equals a Python dict.

This holds under random appends, transactions, passes, trims, crashes and copies.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from distlog.errors import DistlogError
from distlog.records.block import Block
from distlog.records.kafka import KafkaRecord
from distlog.state.checkpoint import write_checkpoint
from distlog.state.commands import (
    Append,
    Command,
    CreateTopic,
    FinishCleaning,
    ProducerStamp,
    RaiseLevel,
    TrimTopic,
)
from distlog.state.topics import Partition
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    TransactionalProducer,
)
from distlog.state.transactions.aborted import Aborted, committed_batches
from distlog.storage.incoming import check_listing
from distlog.storage.listing import first_fault, list_log
from distlog.storage.segment_files import SUFFIXES, SegmentLimits, segment_path
from tests.support.compacted import compacted, kafka_block, native_block, pass_commands, records_in
from tests.support.simulated_disk import SimulatedDisk
from tests.support.states import CHECKPOINT, TOPICS, Replica

RETENTION_MS = 300
STEP_COUNT = 400
# The empty key, and long ones that differ only at their end.
KEYS = [b"", *(b"%d" % n for n in range(150)), *(bytes(50) + b"%d" % n for n in range(3))]
PRODUCER = TransactionalProducer("writer", 7, 0)
Table = dict[bytes, KafkaRecord]


def table_of(records: Iterable[KafkaRecord]) -> Table:
    table = {record.key: record for record in records if record.key is not None}
    return {key: record for key, record in table.items() if record.value is not None}


@dataclass
class Reader:
    """A consumer that reads a little at a time, while passes run."""

    first: int
    offset: int
    began_ms: int
    records: list[KafkaRecord] = field(default_factory=list)


class Model:
    """One node, and every committed record that was ever written."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.counts: Counter[str] = Counter()
        self.now_ms = 1_000_000
        self.term = 1
        self.replica = Replica()
        self.apply(RaiseLevel(4))
        self.apply(CreateTopic("t", SegmentLimits(4096, 16), settings=compacted()))
        self.apply(OpenTransactionalProducer(TransactionalProducer("writer"), 60_000, 7))
        self.written: dict[int, KafkaRecord] = {}
        # The records of the open transaction; None if there is none.
        self.pending: dict[int, KafkaRecord] | None = None
        self.sequence = 0
        self.running: Iterator[Command] | None = None
        self.reader: Reader | None = None

    @property
    def partition(self) -> Partition:
        return self.replica.partition("t")

    @property
    def end(self) -> int:
        return self.replica.machine.stable_offset(self.partition)

    def apply(self, *commands: Command) -> list[Any]:
        self.now_ms += self.random.randrange(10)
        return self.replica.apply(*commands, timestamp_ms=self.now_ms, term=self.term)

    # --- Actions ---

    def append(self) -> None:
        """Append up to three blocks in one entry.

        A stored batch may then join committed and aborted blocks.
        """
        planned = [self._plan_append() for _ in range(self.random.randint(1, 3))]
        results = self.apply(*(command for command, _ in planned))
        for (command, records), result in zip(planned, results, strict=True):
            target = self.written if command.producer is None else self.pending
            assert target is not None
            for offset, record in enumerate(records, result.base_offset):
                time_ms = record.timestamp_ms or self.now_ms
                target[offset] = record._replace(offset=offset, timestamp_ms=time_ms)

    def _plan_append(self) -> tuple[Append, list[KafkaRecord]]:
        random = self.random
        partition_id = self.partition.partition_id
        is_native = random.random() < 0.3
        count = random.choice((1, 1, 2, 5, 30))
        records = [self._record(is_native) for _ in range(count)]
        if is_native and random.random() < 0.1:
            block = Block.from_records([b"plain"])
            return Append(partition_id, block), [KafkaRecord(0, b"plain", None, (), 0)]
        if is_native:
            return Append(partition_id, native_block(records)), records
        codec = random.randrange(5)
        if self.pending is None or random.random() < 0.5:
            return Append(partition_id, kafka_block(records, codec)), records
        stamp = ProducerStamp(7, 0, self.sequence, is_kafka=True, is_transactional=True)
        self.sequence += count
        return Append(
            partition_id, kafka_block(records, codec, (7, 0, stamp.sequence)), stamp
        ), records

    def _record(self, is_native: bool) -> KafkaRecord:
        random = self.random
        nulls = () if is_native else (None,)
        # Some keys are rare, so that their records and tombstones get old.
        key = None if random.random() < 0.01 else KEYS[int(len(KEYS) * random.random() ** 5)]
        value = random.choice((b"", random.randbytes(8), bytes(random.randrange(300)), *nulls))
        headers = (("é", random.choice((b"", b"h", *nulls))),) * random.choice((0, 0, 1, 2))
        time_ms = 0 if is_native else random.randint(1, 2 * self.now_ms)
        return KafkaRecord(0, value, key, headers, time_ms)

    def transact(self) -> None:
        if self.pending is None:
            self.apply(BeginTransaction(PRODUCER))
            self.pending = {}
            return
        is_commit = self.random.random() < 0.5
        self.apply(EndTransaction(PRODUCER, is_commit))
        self.counts["aborted"] += 0 if is_commit else len(self.pending)
        self.written |= self.pending if is_commit else {}
        self.pending = None

    def clean(self) -> None:
        """Take some steps of a pass."""
        partition = self.partition
        if self.running is None:
            horizon = partition.tombstones.horizon(self.now_ms - RETENTION_MS)
            key_count_max = self.random.choice((5, 100, 100, 100))
            self.running = pass_commands(
                self.replica, partition, horizon, key_count_max=key_count_max, batch_size=600
            )
        for _ in range(self.random.randint(1, 8)):
            command = next(self.running, None)
            if command is None:
                self.running = None
                return
            (result,) = self.apply(command)
            if isinstance(command, FinishCleaning):
                is_refused = isinstance(result, DistlogError)
                assert is_refused == (command.end_offset <= partition.start_offset)
                if not is_refused:
                    self._check_clean()
            else:
                assert not isinstance(result, DistlogError)

    def trim(self) -> None:
        partition = self.partition
        start = partition.start_offset
        end = partition.log.next_offset
        wanted = start + int((end - start + 1) * self.random.random() ** 3)
        assert self.apply(TrimTopic(partition.partition_id, wanted))[0].start_offset == wanted

    def checkpoint(self) -> None:
        self.replica.checkpoint()

    def crash(self) -> None:
        self._replace(self.replica.after_crash(self.random))

    def copy(self) -> None:
        """Continue on a new node that has only the listed bytes of a checkpoint."""
        source = self.replica.disk
        disk = SimulatedDisk()
        image = self.replica.checkpoint()
        for log_id, mark in image.marks().items():
            path = f"{TOPICS}/{log_id:020d}"
            listings, _ = list_log(source, path, mark, 0, 1000)
            assert check_listing(listings, mark) == ""
            disk.make_directory(path)
            for listing in listings:
                for suffix, size in zip(SUFFIXES, listing.sizes, strict=True):
                    name = segment_path(path, listing.base_offset, suffix)
                    original = source.open(name)
                    file = disk.open(name, create=True)
                    file.write_at(0, [original.read_at(0, size)])
                    file.sync()
                    file.close()
                    original.close()
                assert first_fault(disk, path, listing) is None
            disk.sync_directory(path)
        write_checkpoint(disk, CHECKPOINT, image)
        self._replace(Replica(disk, self.replica.journal))

    def _replace(self, replica: Replica) -> None:
        assert replica.state() == self.replica.state()
        self.replica = replica
        self.running = None
        self.term += 1

    def read_slowly(self) -> None:
        start = self.partition.start_offset
        if self.reader is None or self.reader.first < start:
            first = self.random.choice((start, self.random.randint(start, self.end)))
            self.reader = Reader(first, first, self.now_ms)
        reader = self.reader
        if reader.offset < self.end:
            records, reader.offset = self._read(reader.offset, 3000)
            reader.records += records
        if reader.offset == self.end:
            # A reader that takes longer may miss a tombstone.
            if self.now_ms - reader.began_ms < RETENTION_MS:
                self._check_read(reader.first, reader.records)
                self.counts["slow reads"] += 1
            self.reader = None

    # --- Checks ---

    def _read(self, offset: int, size_max: int) -> tuple[list[KafkaRecord], int]:
        partition = self.partition
        end = self.end
        ranges = self.replica.machine.transactions.partitions.aborted(partition.partition_id)
        batches = partition.log_at(offset).read(offset, size_max)
        batches = committed_batches(batches, Aborted(ranges, offset, end), end)
        assert batches[0].base_offset <= offset < batches[0].next_offset
        return records_in(batches, offset), batches[-1].next_offset

    def _read_from(self, offset: int) -> list[KafkaRecord]:
        records: list[KafkaRecord] = []
        while offset < self.end:
            more, offset = self._read(offset, 1 << 20)
            records += more
        return records

    def _written_in(self, first: int, end: int) -> list[KafkaRecord]:
        return [self.written[offset] for offset in sorted(self.written) if first <= offset < end]

    def _check_read(self, first: int, records: list[KafkaRecord]) -> None:
        written = self._written_in(first, self.end)
        offsets = {record.offset for record in records}
        assert records == [each for each in written if each.offset in offsets or each.key is None]
        assert records[-1:] == written[-1:], "the last record stays"
        assert table_of(records) == table_of(written)

    def check(self) -> None:
        start = self.partition.start_offset
        for first in (start, self.random.randint(start, self.end)):
            self._check_read(first, self._read_from(first))

    def _check_clean(self) -> None:
        """Check that a pass has removed every replaced record."""
        start = self.partition.start_offset
        end = self.partition.log.start_offset
        keys = [each.key for each in self._read_from(start) if each.offset < end]
        assert all(count == 1 for key, count in Counter(keys).items() if key is not None)
        self.counts["passes"] += 1
        if {each.key for each in self._written_in(start, end)} - {*keys}:
            self.counts["expired"] += 1
        self.check()


def run_model(seed: int) -> Counter[str]:
    model = Model(Random(seed))
    weights = {
        model.append: 16, model.transact: 6, model.clean: 24, model.read_slowly: 30, model.trim: 1,
        model.checkpoint: 4, model.crash: 2, model.copy: 1, model.check: 1,
    }  # fmt: skip
    for action in model.random.choices(list(weights), list(weights.values()), k=STEP_COUNT):
        action()
    model.check()
    return model.counts


@pytest.mark.slow
@pytest.mark.seeds(24, sample=2)
def test_any_reader_builds_the_table_of_a_dict(seed: int) -> None:
    assert run_model(seed)["passes"]


@pytest.mark.slow
def test_model_reaches_every_case() -> None:
    counts = run_model(1000) + run_model(1001)
    assert min(counts[name] for name in ("passes", "expired", "aborted", "slow reads")) >= 5, counts

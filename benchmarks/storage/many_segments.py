"""Real nodes with a generated history, short and long: the sections of `history`.

Each segment has one small record with an old time, as after an import from Kafka.
"""

import asyncio
import contextlib
import resource
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

from benchmarks.harness.cluster import DISTLOG, NAMES, SPARE, BenchCluster, running_cluster, until
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench
from distlog.base.disk import RealDisk
from distlog.client import Client
from distlog.records.kafka.packing import kafka_block, loose_record
from distlog.state.checkpoint import read_checkpoint, write_checkpoint
from distlog.storage.batch_table import BatchRow
from distlog.storage.log_mark import LogMark
from distlog.storage.segment_files import SUFFIXES, segment_path
from distlog.storage.stored_times import StoredTimes
from distlog.storage.write_buffers import encode_rows

TOPIC = "history"
# The time of the first record, and that of all batches.
FIRST_MS = 1_600_000_000_000
IMPORTED_MS = 1_700_000_000_000
# Three files of one block each.
SEGMENT_DISK_SIZE = 3 * 4096
TIMEOUT_S = 1800.0
FAST_RETENTION = ("--checkpoint-interval-s", "1", "--retention-interval-s", "0.2")


def calls(bench: Bench) -> list[Figure]:
    counts = bench.size((5, 50), (2000, 200_000))
    bench.require_space(2 * sum(counts) * SEGMENT_DISK_SIZE)
    runs = {count: defaultdict(list) for count in counts}
    random = Random(1)
    with contextlib.ExitStack() as stack:
        nodes = {count: stack.enter_context(aged(bench, count, NAMES[:1])) for count in counts}
        for _ in range(bench.runs):
            for count, node in nodes.items():
                offsets = [random.randrange(count) for _ in range(bench.size(3, 200))]
                for name, cost_us in asyncio.run(_call_costs(node, offsets)).items():
                    runs[count][name].append(cost_us)
    few, many = counts
    return [
        Figure(
            f"{name} at {many:,} segments", "us", costs, runs[few][name], f"at {few:,}", at_most=2
        )
        for name, costs in runs[many].items()
    ]


async def _call_costs(node: BenchCluster, offsets: Sequence[int]) -> dict[str, float]:
    """Return the node's CPU time for one call of each kind, in microseconds."""
    async with Client(node.address(NAMES[0])) as client:

        async def seek(offset: int) -> None:
            found = await client.offset_for_time(TOPIC, FIRST_MS + offset)
            assert found.offset == offset

        actions = {
            "DescribeTopic": lambda _offset: client.describe_topic(TOPIC),
            "seek by time": seek,
            "read": lambda offset: client.read(TOPIC, offset),
        }
        costs = {}
        for name, action in actions.items():
            before_s = _processor_s(node)
            for offset in offsets:
                await action(offset)
            costs[name] = 1e6 * (_processor_s(node) - before_s) / len(offsets)
        return costs


def backup(bench: Bench) -> list[Figure]:
    return _compared(bench, "backup", NAMES[:1], _back_up)


def _back_up(cluster: BenchCluster) -> None:
    command = [sys.executable, *DISTLOG, "backup", str(cluster.root / "backups")]
    command += ["--server", cluster.address(NAMES[0])]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def replacement(bench: Bench) -> list[Figure]:
    return _compared(bench, "replacement", NAMES, lambda cluster: asyncio.run(_replace(cluster)))


async def _replace(cluster: BenchCluster) -> None:
    """Replace a lost node, while retention keeps removing the segments of another topic."""
    async with cluster.client() as client, asyncio.TaskGroup() as tasks:

        async def write() -> None:
            while True:
                await client.produce("recent", bytes(2000))
                await asyncio.sleep(0.1)

        await client.create_topic("recent", segment_size_max=4096, retention_size=16 << 10)
        leader = await cluster.settled(client)
        lost = next(each for each in NAMES if each != leader)
        writer = tasks.create_task(write())
        cluster.kill(lost)
        await client.remove_member(lost)
        cluster.start(SPARE)
        await _wait_for_voters(client, len(NAMES))
        writer.cancel()
        # The generated records are in no journal, so only a snapshot can have brought this one.
        async with Client(cluster.address(SPARE)) as new:
            await new.read(TOPIC, 0, local=True)


def _compared(
    bench: Bench, name: str, names: Sequence[str], action: Callable[[BenchCluster], None]
) -> list[Figure]:
    """Run an action once with each history."""
    few, many = bench.size((5, 50), (2000, 20_000))
    bench.require_space(5 * many * SEGMENT_DISK_SIZE)
    elapsed_s = {}
    spent_s = {}
    for count in (few, many):
        with aged(bench, count, names) as cluster:
            began = time.monotonic()
            before_s = _processor_s(cluster)
            action(cluster)
            elapsed_s[count] = [time.monotonic() - began]
            spent_s[count] = [_processor_s(cluster) - before_s]
    return [
        Figure(f"{name} at {many:,} segments, {kind}", "s", runs[many], runs[few], f"at {few:,}")
        for kind, runs in (("elapsed", elapsed_s), ("CPU time", spent_s))
    ]


def _processor_s(cluster: BenchCluster) -> float:
    """Return the CPU time of the running nodes, and of all processes that have ended."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return sum(cluster.processor_s().values()) + ended.ru_utime + ended.ru_stime


# --- The history ----------------------------------------------------------------------------------


@contextlib.contextmanager
def aged(bench: Bench, segment_count: int, names: Sequence[str]) -> Iterator[BenchCluster]:
    """Run nodes that have just started with a topic of that many segments."""
    options = {"formation": "bootstrap", "settings": FAST_RETENTION}
    with running_cluster(bench.directory, is_started=False, **options) as cluster:

        def start() -> None:
            for name in names:
                cluster.start(name)
            cluster.call(lambda client: _wait_for_voters(client, len(names)))
            cluster.call(cluster.settled)

        start()
        cluster.call(lambda client: client.create_topic(TOPIC))
        cluster.call(cluster.settled)
        cluster.stop(*names)
        for name in names:
            _write_history(cluster.root / name / "groups" / "0", segment_count)
        start()
        yield cluster


async def _wait_for_voters(client: Client, count: int) -> None:
    async def do_all_vote() -> bool:
        # Frequent calls would add to the nodes' CPU time.
        await asyncio.sleep(0.2)
        return len([each for each in await client.members() if each.is_voter]) == count

    await until(do_all_vote, f"{count} nodes vote", TIMEOUT_S)


def _write_history(group: Path, segment_count: int) -> None:
    """Give a stopped node the files that appends to its last topic would have left."""
    disk = RealDisk()
    image = read_checkpoint(disk, f"{group}/checkpoint")
    *others, partition = image.partitions
    assert partition.name.topic == TOPIC
    directory = f"{group}/topics/{partition.log_id:020d}"
    shutil.rmtree(directory)
    disk.make_directory(directory)
    times = StoredTimes(disk, f"{group}/topics")
    for offset in range(segment_count):
        block = kafka_block([loose_record(bytes(100), None, (), FIRST_MS + offset)])
        row = BatchRow(
            base_offset=offset,
            position=0,
            record_count=1,
            size=len(block.frames),
            timestamp_ms=IMPORTED_MS,
            raft_index=2,
            term=1,
            attributes=block.attributes,
            ahead_s=0,
            unindexed_count=0,
            data_crc32c=block.data_crc32c,
        )
        for suffix, data in zip(SUFFIXES, (block.frames, *encode_rows(row, block)), strict=True):
            with contextlib.closing(
                disk.open(segment_path(directory, offset, suffix), create=True)
            ) as file:
                file.write_at(0, [data])
        times.note(directory, offset, 1, FIRST_MS + offset)
    times.write()
    mark = LogMark(0, segment_count, IMPORTED_MS, row.base_offset, row.size)
    partitions = (*others, partition._replace(mark=mark))
    write_checkpoint(disk, f"{group}/checkpoint", replace(image, partitions=partitions))

"""Two instances of examples/group_worker.py.

One dies, the leader dies, and all nodes restart; no record is skipped.
"""

import asyncio
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from distlog import Client
from distlog.errors import GroupNotFound
from tests.support.paths import ROOT
from tests.support.process_cluster import environment, until
from tests.system.conftest import MakeCluster

PROGRAM = ROOT / "examples" / "group_worker.py"
PARTITION_COUNT = 8
# Each step allows this many records, so that some are in flight at the next fault.
STEP_RECORD_COUNT = 300


class Worker:
    """One instance of the program."""

    def __init__(self, output: Path, addresses: str) -> None:
        self._output = output
        with output.open("wb") as stdout:
            self.process = subprocess.Popen(
                [sys.executable, PROGRAM],
                stdout=stdout,
                env={**environment(), "DISTLOG_SERVER": addresses},
            )

    def records(self) -> dict[int, list[tuple[int, int]]]:
        """Return the processed offsets and values, by partition."""
        found: dict[int, list[tuple[int, int]]] = defaultdict(list)
        # The last line may not be complete.
        for line in self._output.read_text("utf-8").split("\n")[:-1]:
            partition, offset, value = map(int, line.split())
            found[partition].append((offset, value))
        return found


@contextmanager
def working(directory: Path, addresses: str) -> Iterator[tuple[Worker, Worker]]:
    workers = Worker(directory / "one", addresses), Worker(directory / "two", addresses)
    try:
        yield workers
    finally:
        for worker in workers:
            worker.process.kill()
            worker.process.wait()


async def test_workers_share_work_through_failures(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses, timeout_s=60) as client:
        await client.create_topic("jobs", partition_count=PARTITION_COUNT)
        written: list[int] = []
        allowed = asyncio.Semaphore(0)

        async def write() -> None:
            for number in count():
                await allowed.acquire()
                await client.produce("jobs", b"%d" % number, partition=number % PARTITION_COUNT)
                written.append(number)

        async def have(*shares: int) -> None:
            """Wait until each member has the given number of partitions and has made progress."""

            async def found() -> bool:
                try:
                    members = (await client.describe_group("workers")).members
                except GroupNotFound:
                    return False
                return sorted(len(member.partitions) for member in members) == sorted(shares)

            await until(found, f"members with {shares} partitions")
            await go_on()

        async def go_on() -> None:
            wanted = len(written) + PARTITION_COUNT
            for _ in range(STEP_RECORD_COUNT):
                allowed.release()

            async def processed() -> bool:
                return wanted <= len(values(*workers))

            await until(processed, "records are written and processed")

        with working(tmp_path, cluster.addresses) as workers:
            writing = asyncio.create_task(write())
            await have(4, 4)
            workers[0].process.kill()
            await have(8)
            leader = await cluster.leader()
            cluster.kill(leader)
            await go_on()
            cluster.start(leader)
            await cluster.all_answer()
            cluster.kill()
            cluster.start()
            await go_on()
            writing.cancel()
            await asyncio.wait([writing])
            await until(lambda: done(values(*workers) >= set(written)), "everything is processed")
            check(*workers)


async def done(condition: bool) -> bool:
    return condition


def values(*workers: Worker) -> set[int]:
    return {value for worker in workers for each in worker.records().values() for _, value in each}


def check(dead: Worker, alive: Worker) -> None:
    """Check that only the dead worker's last, uncommitted records of each partition repeat."""
    before = dead.records()
    after = alive.records()
    assert len(before) >= PARTITION_COUNT // 2
    for partition, records in after.items():
        offsets = [offset for offset, _ in records]
        # The worker may have owned the partition both before and after the other one.
        earlier = [offset for offset, _ in before[partition]]
        assert len(offsets) == len(set(offsets)), "a worker repeats what it has done"
        repeated = sorted(set(earlier) & set(offsets))
        assert repeated == earlier[len(earlier) - len(repeated) :]
        assert sorted({*earlier, *offsets}) == list(range(max(offsets) + 1))

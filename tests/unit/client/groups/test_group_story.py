"""Batch workers with random handlers join, leave and crash.

Every record is handled, and repeats only where docs/reference/groups.md says so.

Each of several threads starts one worker after the other, until one of them reports that nothing is
left to read.
"""

import asyncio
import contextlib
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any

import pytest

from distlog import Client, Record, SyncClient
from distlog.client.groups.session import GroupSession
from distlog.testing import Cluster

PARTITION_COUNT = 4
BATCH_COUNT = 3
BATCH_RECORD_COUNT = 20
THREAD_COUNT = 3
EXITS = ("break", "raise", "retry", "exit", "crash")


class Worker:
    """The plan of one member, and the records that it has handled."""

    def __init__(self, address: str, topic: str, random: Random) -> None:
        self.address = address
        self.random = random
        self.exit = random.choice(EXITS)
        self.exit_count = random.randrange(1, 40)
        self.options: dict[str, Any] = {
            "topic": topic,
            "group": topic,
            "end": "latest",
            "commit_interval_s": 0.05,
            "session_timeout_s": 1 if self.exit == "crash" else 60,
            "on_revoked": random.choice((None, lambda _: None)),
        }
        self.handled: list[tuple[int, int]] = []
        self.has_ended = False

    @property
    def excused(self) -> list[tuple[int, int]]:
        """The records that may be redelivered because of this worker."""
        if self.exit == "crash":
            # A busy machine may also end its short session early.
            return self.handled
        return self.handled[self.exit_count - 1 : self.exit_count]

    def handle(self, record: Record) -> bool:
        """Handle a record, perhaps blocking the thread.

        Return whether to leave the loop, or raise.
        """
        self.handled.append((record.partition, int(record.offset)))
        threading.Event().wait(self.random.choice((0, 0, 0, 0.002, 0.06)))
        if len(self.handled) != self.exit_count:
            return False
        if self.exit == "break" or self.exit == "crash":
            return True
        raise SystemExit if self.exit == "exit" else LookupError

    def attempts(self) -> Iterator[contextlib.AbstractContextManager[None]]:
        if self.exit == "retry":
            yield contextlib.suppress(LookupError)
        if not self.has_ended:
            yield contextlib.nullcontext()

    def run(self) -> None:
        with SyncClient(self.address) as log, log.consume(**self.options) as records:
            for attempt in self.attempts():
                with attempt:
                    self.has_ended = not any(self.handle(record) for record in records)
            if self.exit == "crash" and not self.has_ended:
                records._thread.run(crash(records._session))

    async def run_async(self) -> None:
        async with Client(self.address) as client, client.consume(**self.options) as records:
            for attempt in self.attempts():
                with attempt:
                    async for record in records:
                        if self.random.random() < 0.1:
                            await client.describe_topic(record.topic)
                        if self.handle(record):
                            break
                    else:
                        self.has_ended = True
            if self.exit == "crash" and not self.has_ended:
                await records._run(crash(records._session))


async def crash(session: GroupSession) -> None:
    """Stop all calls of a member, as if its process were killed."""
    for task in session._tasks:
        task.cancel()
    await session._end_heartbeats()


def work_until_end(address: str, topic: str, random: Random) -> list[Worker]:
    workers: list[Worker] = []
    while not (workers and workers[-1].has_ended):
        workers.append(worker := Worker(address, topic, random))
        with contextlib.suppress(LookupError, SystemExit):
            if random.random() < 0.5:
                worker.run()
            else:
                asyncio.run(worker.run_async())
    return workers


@pytest.mark.seeds(2)
@pytest.mark.slow
def test_records_repeat_only_as_documented(seed: int, distlog: Cluster) -> None:
    topic = distlog.topic
    with SyncClient(distlog.address) as log:
        log.add_partitions(topic, partition_count=PARTITION_COUNT)
        with log.producer(topic) as producer:
            for partition in [*range(PARTITION_COUNT)] * BATCH_COUNT:
                producer.produce_batch([b"job"] * BATCH_RECORD_COUNT, partition=partition)
        with ThreadPoolExecutor(THREAD_COUNT) as threads:
            runs = [
                threads.submit(work_until_end, distlog.address, topic, Random(f"{seed} {number}"))
                for number in range(THREAD_COUNT)
            ]
        workers = [worker for each in runs for worker in each.result()]
    handled = Counter(record for worker in workers for record in worker.handled)
    excused = Counter(record for worker in workers for record in worker.excused)
    assert len(handled) == PARTITION_COUNT * BATCH_COUNT * BATCH_RECORD_COUNT
    assert {record for record, count in handled.items() if count > 1 + excused[record]} == set()

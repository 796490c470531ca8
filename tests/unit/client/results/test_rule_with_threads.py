"""The invariant of `tests/simulation/client/test_results.py` for `SyncClient`, at a real node."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from random import Random

import pytest

from distlog import SyncClient
from distlog.errors import DistlogError
from tests.support.doomed_producers import doomed_sync_producer

pytestmark = pytest.mark.slow
INPUTS = [b"%d" % number for number in range(24)]


class Worker:
    """Copies a topic.  Some results fail once, and it may leave at any input."""

    def __init__(self, log, name, loop, random, failing, parked):
        self._log = log
        self._name = name
        self._loop = loop
        self._failing = failing
        self._parked = parked
        self._writer = random.choice(("loop", "pool", "thread"))
        self._left_count = random.randint(1, 60)
        self._stops = random.random() < 0.5
        self._reaction = random.choice(("ignore", "swallow", "park"))
        # To commit after a swallowed failure is the program's own decision.
        self._commits = loop in ("manual", "jobs") or self._reaction == "park"
        if self._commits and self._reaction == "swallow":
            self._reaction = "ignore"
        self._good = log.producer(f"{name}.out", linger_s=random.choice((0, 0.02)))
        self._bad = doomed_sync_producer(log, f"{name}.{id(self)}", stop_on_failure=False)

    def run(self):
        with ThreadPoolExecutor(2) as self._pool, self._open() as self._inputs:
            if self._loop == "run":
                self._inputs.run(self._handle, concurrency=3)
            elif self._loop == "jobs":
                for job in self._inputs:
                    self._handle(job)
            elif self._loop == "records":
                for record in self._inputs:
                    self._finish([record])
            else:
                while batch := self._inputs.take(5):
                    self._finish(batch)

    def _open(self):
        if self._loop in ("run", "jobs"):
            options = {"until_empty": True, "attempts": 1000, "retry_delay_s": 0}
            return self._log.queue(self._name, group=self._name, **options)
        options = {"auto_commit": self._loop != "manual", "commit_interval_s": 0.01}
        return self._log.consume(self._name, group=self._name, end="latest", **options)

    def _handle(self, job):
        self._process(job)
        if self._commits:
            job.accept()

    def _finish(self, records):
        for record in records:
            self._process(record)
        if self._commits:
            with suppress(DistlogError):
                self._inputs.commit()

    def _process(self, record):
        self._left_count -= 1
        if self._left_count == 0:
            if not self._stops:
                raise LookupError
            self._inputs.stop()
        if self._writer == "loop":
            self._write(record)
        elif self._writer == "pool":
            wait([self._pool.submit(self._write, record)])
        else:
            thread = threading.Thread(target=self._write, args=(record,))
            thread.start()
            thread.join()

    def _write(self, record):
        is_failing = self._failing.pop(record.value, False)
        offset = (self._bad if is_failing else self._good).produce(record.value)
        if self._reaction != "ignore" and offset.exception() and self._reaction == "park":
            self._parked.add(record.value)


@pytest.mark.seeds(12, sample=2)
@pytest.mark.parametrize("loop", ["records", "take", "manual", "run", "jobs"])
def test_every_finished_input_has_a_result(distlog, seed, loop):
    random = Random(seed)
    name = distlog.topic
    failing = dict.fromkeys(random.sample(INPUTS, 8), True)
    parked = set()

    def is_done():
        if loop in ("run", "jobs"):
            with log.queue(name, group=name, until_empty=True, attempts=1000) as jobs:
                return not jobs.take(1)
        return [each.offset for each in log.describe_group(name).partitions] == [len(INPUTS)]

    with SyncClient(distlog.address) as log:
        log.create_topic(f"{name}.out")
        with log.producer(name) as producer:
            producer.produce_many(INPUTS)
        for _ in range(20):
            with suppress(DistlogError, LookupError), SyncClient(distlog.address) as own:
                Worker(own, name, loop, random, failing, parked).run()
            if is_done():
                break
        results = {record.value for record in log.consume(f"{name}.out", end="latest")}
    assert not failing
    assert results | parked == set(INPUTS)

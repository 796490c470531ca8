"""The cleaner's child process yields the same steps as the cleaner, and reports its failures."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from distlog.base.disk import RealDisk
from distlog.cluster.compaction.cleaner import CleanBatch, CleaningJob, PassEnd, Step, clean
from distlog.cluster.compaction.compaction import plan_pass
from distlog.errors import CorruptBatch
from distlog.node.child import can_start_python
from distlog.node.cleaner_process import CleanerProcess
from distlog.state.commands import Append, CreateTopic, RaiseLevel
from distlog.state.transactions.aborted import Aborted
from distlog.storage.segment_files import SegmentLimits
from tests.support.compacted import compacted, kafka_block, keyed
from tests.support.states import Replica

COUNT = 2000


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CleaningJob]:
    """A pass whose output is larger than the buffer of a socket."""
    monkeypatch.chdir(tmp_path)
    replica = Replica(RealDisk())
    replica.apply(RaiseLevel(4), CreateTopic("t", SegmentLimits(), settings=compacted()))
    partition = replica.partition("t")
    records = [keyed(b"%d" % (number % 1500), bytes(2000)) for number in range(COUNT)]
    replica.apply(Append(partition.partition_id, kafka_block(records)))
    yield plan_pass(partition, COUNT, 0, Aborted(None, 0, COUNT))
    replica.machine.close()


@pytest.fixture
def cleaner() -> Iterator[CleanerProcess]:
    cleaner = CleanerProcess()
    yield cleaner
    cleaner.release()


def taken(steps: Iterator[Step]) -> list[object]:
    found: list[object] = []
    while not isinstance(step := next(steps), PassEnd):
        found.append((step.block.encode(), *step[1:]) if isinstance(step, CleanBatch) else step)
    return [*found, step]


def test_child_runs_passes_and_reports_errors(job: CleaningJob, cleaner: CleanerProcess) -> None:
    expected = taken(clean(RealDisk(), job))
    assert expected[-1] == PassEnd(COUNT, COUNT, COUNT, 1500)
    assert taken(cleaner.steps(job)) == expected
    with pytest.raises(ChildProcessError, match="elsewhere"):
        taken(cleaner.steps(job._replace(dirty=[job.dirty[0]._replace(directory="elsewhere")])))
    store = Path(job.dirty[0].directory) / f"{0:020d}.log"
    with store.open("r+b") as file:
        file.write(b"damage")
    with pytest.raises(CorruptBatch) as raised:
        taken(cleaner.steps(job))
    assert raised.value.path == str(store)


def test_killed_child_fails_the_pass(job: CleaningJob, cleaner: CleanerProcess) -> None:
    steps = cleaner.steps(job)
    next(steps)
    cleaner.interrupt()
    with pytest.raises(ChildProcessError, match="status -9"):
        taken(steps)


def test_application_is_never_started_as_the_child(monkeypatch: pytest.MonkeyPatch) -> None:
    assert can_start_python()
    monkeypatch.setattr("sys.executable", "/usr/bin/uwsgi")
    assert not can_start_python()

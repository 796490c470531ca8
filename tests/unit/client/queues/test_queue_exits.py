"""The table of exits in docs/reference/queues.md: no row loses a job, for any kind of worker."""

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from distlog.errors import InvalidRequest
from distlog.testing import Cluster
from tests.support.interruptions import handling
from tests.support.running import TEST_TIMEOUT_S
from tests.unit.client.groups import exits
from tests.unit.client.groups.exits import BREAK, CLOSED, INTERRUPT, KILLED, RETURN
from tests.unit.client.queues import queue_exits
from tests.unit.client.queues.queue_exits import (
    EXCEPTION,
    EXIT_IN_JOB,
    EXIT_IN_LOOP,
    RAISED,
    UNCLOSED,
)

# The attempt with which the next worker gets the job.  A sudden crash may overtake its start.
NEXT_ATTEMPT = {
    "finished first": [None],
    "given back": [1],
    "retried": [2],
    "as in a crash": [1, 2],
}
ONLY_STYLE = dict.fromkeys((BREAK, RETURN, EXCEPTION, UNCLOSED, EXIT_IN_LOOP), "loop")
ONLY_STYLE[EXIT_IN_JOB] = "run"


def cases() -> Iterator[Any]:
    for way, _, in_work in exits.table("exit", queue_exits.PAGE):
        styles = [ONLY_STYLE[way]] if way in ONLY_STYLE else ["loop", "run"]
        places = ["server"] if way in (UNCLOSED, KILLED) else ["server", "directory"]
        for each in ((k, s, p) for k in ("async", "sync") for s in styles for p in places):
            yield pytest.param(way, in_work, *each, id="-".join((way, *each)))


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("way", "in_work", "kind", "style", "where"), list(cases()))
@pytest.mark.slow
def test_exit(
    way: str, in_work: str, kind: str, style: str, where: str, distlog: Cluster, tmp_path: Path
) -> None:
    place = distlog.address if where == "server" else str(tmp_path)
    topic = distlog.topic
    with exits.opened("sync", place) as log:
        log.create_topic(topic, exist_ok=True)
        with log.producer(topic) as producer:
            producer.produce_batch([b"a", b"b", b"c"])
    if way in (UNCLOSED, KILLED):
        command = [sys.executable, "-m", queue_exits.__name__, kind, style, place, topic, way]
        ended = subprocess.run(command, capture_output=True, timeout=TEST_TIMEOUT_S, check=False)
        assert (ended.returncode, ended.stderr) == (-signal.SIGTERM if way == KILLED else 0, b"")
    else:
        raised = {each: type(error) for each, error in RAISED.items()}
        raised |= {INTERRUPT: KeyboardInterrupt} | (
            {CLOSED: InvalidRequest} if style == "loop" else {}
        )
        ending = pytest.raises(raised[way]) if way in raised else contextlib.nullcontext()
        # A test run in the background lacks Python's handler.
        with handling(signal.default_int_handler, signal.SIGINT), ending:
            queue_exits.run_worker(kind, style, place, topic, way)
    left: dict[bytes, int] = {}
    with exits.opened("sync", place) as log:
        jobs = log.queue(topic, group=topic, until_empty=True, **queue_exits.OPTIONS)
        jobs.run(lambda job: left.setdefault(job.value, job.attempt))
    assert left.pop(b"b", None) in NEXT_ATTEMPT[in_work]
    assert left == {b"c": 1}

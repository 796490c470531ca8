"""Real beats that share a schedule."""

import itertools

from distlog import SyncClient
from distlog.celery.scheduler import time_of
from tests.system.celery.project import APP, Project, kill


def test_schedule_outlives_a_beat(tmp_path, distlog, distlog_broker_url):
    schedule = {"often": {"task": "note", "schedule": 0.2, "args": ["run"]}}
    with (
        SyncClient(distlog.address) as log,
        Project(tmp_path, distlog_broker_url, beat_schedule=schedule) as project,
    ):
        beat = project.start("celery", "-A", APP, "beat", "--scheduler", "distlog")
        project.worker("--beat", "--scheduler", "distlog")
        project.await_notes(5)
        kill(beat)
        project.await_notes(len(project.runs()) + 5)
        topic = project.queue.replace("queue.celery", "schedule")
        records = log.consume(topic, end="latest")
        times = [time_of(claim.value.decode()) for claim in records if claim.key == b"claim often"]
    assert len(times) > 10
    assert all((b - a).total_seconds() >= 0.2 for a, b in itertools.pairwise(times))

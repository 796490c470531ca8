"""Tasks that send further tasks while the cluster is down."""

import pytest

from distlog import SyncClient
from distlog.testing import node
from tests.system.celery.project import Project, wait


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_chains_and_retries_outlast_an_outage(tmp_path, pool):
    worker_log = tmp_path / "worker.log"

    def have_both_failed():
        return worker_log.read_text().count("requeued a task that could not send") >= 2

    with (
        node() as server,
        SyncClient(server.address) as log,
        Project(tmp_path, f"distlog://{server.address}/down", task_publish_retry=False) as project,
    ):
        signature = project.app.signature
        chain = signature("hold", ["first run"]) | signature("note", ["chain"], immutable=True)
        chain.delay()
        project.send("hold_and_retry")
        project.worker(f"--pool={pool}", f"--logfile={worker_log}")
        project.await_notes(2)
        server.kill()
        open_for_good(tmp_path / "gate")
        wait(have_both_failed, "the failure of both sends")
        server.restart()
        notes = project.await_notes(6)
        assert sorted(notes) == ["chain", *["first run"] * 4, "retry"]
        assert log.describe_queue(project.queue).dead_count == 0


def open_for_good(gate):
    """Let the tasks that wait at the pipe go on, and also all later ones."""
    with gate.open("wb"):
        plain = gate.with_name("plain")
        plain.touch()
        plain.replace(gate)

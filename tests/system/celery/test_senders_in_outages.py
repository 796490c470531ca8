"""Senders while their broker stands still, is down, or is replaced."""

import asyncio

import pytest
from celery.signals import before_task_publish
from kombu.exceptions import EncodeError, OperationalError

from benchmarks.harness.cluster import HOST
from benchmarks.harness.relays import Relays
from distlog import SyncClient
from distlog.celery import deadlines
from distlog.testing import node
from tests.support.commands import distlog
from tests.support.hidden_nodes import hide
from tests.support.process_cluster import free_ports
from tests.system.celery.project import Project, wait


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["kombu", "the next step of a chain"])
def test_repeated_send_is_one_task(tmp_path, way):
    with (
        node() as server,
        SyncClient(server.address) as log,
        Project(tmp_path, f"distlog://{server.address}") as project,
        project.app.producer_or_acquire() as producer,
    ):
        project.send("note", "first", producer=producer)
        options = {"routing_key": "celery", "headers": {"task": "note", "id": "a"}, "timeout": 1}
        server.pause()
        if way == "kombu":
            policy = {"errback": lambda *_: server.resume(), "max_retries": 10}
            producer.publish("task", retry=True, retry_policy=policy, **options)
        else:
            with pytest.raises(producer.connection.recoverable_connection_errors):
                producer.publish("task", **options)
            server.resume()
            producer.publish("task", **options)
        # As `task.retry()` does.
        project.send("note", "again", task_id="a")
        keys = [each.key for each in log.consume(project.queue, end="latest")]
    assert keys[1:] == [b"a", b"a"]


@pytest.mark.parametrize(
    "settings",
    [
        {"broker_connection_timeout": 0.2},
        {"broker_transport_options": {"timeout_s": 600, "socket_connect_timeout": 0.2}},
    ],
)
def test_send_gives_up_when_no_node_answers(tmp_path, settings):
    # Without the app's timeout, the test would wait for ten minutes.
    settings = {"broker_transport_options": {"timeout_s": 600}, **settings}
    with (
        node() as server,
        Project(tmp_path, f"distlog://{server.address}", **settings) as project,
    ):
        project.send("note", "first")
        server.kill()
        with pytest.raises(OperationalError, match="no connection within"):
            project.send("note", "second")


@pytest.mark.parametrize("backend", [None, "rpc://"])
def test_attempts_of_a_send_share_a_deadline(tmp_path, monkeypatch, backend):
    monkeypatch.setattr(deadlines, "WORKERS", [])
    with (
        node() as server,
        Project(tmp_path, f"distlog://{server.address}", result_backend=backend) as project,
    ):
        project.send("note", "first")
        server.pause()
        with monkeypatch.context() as patch:
            patch.setattr(deadlines, "SEND_TIMEOUT_S", 0.2)
            with pytest.raises(OperationalError, match=r"within 0\.2 s"):
                project.send("note", "second")
        server.resume()
        task_id = project.send("note", "third").id
        with SyncClient(server.address) as log:
            assert task_id.encode() in [job.key for job in log.consume(project.queue, end="latest")]


def test_deadline_of_a_failed_send_ends_no_later_call(tmp_path, monkeypatch, distlog_broker_url):
    monkeypatch.setattr(deadlines, "WORKERS", [])
    revoked = []

    def revoke(**_):
        project.app.control.revoke("unknown")
        revoked.append("unknown")

    with Project(tmp_path, distlog_broker_url) as project:
        project.send("note", "first")
        with monkeypatch.context() as patch:
            patch.setattr(deadlines, "SEND_TIMEOUT_S", 0)
            with pytest.raises(EncodeError):
                project.send("note", object())
        project.app.control.revoke("unknown")
        assert project.app.control.purge() == 1
        # A program connects its receivers before Celery loads the transport.
        before_task_publish.disconnect(deadlines.begin_send)
        before_task_publish.connect(revoke)
        before_task_publish.connect(deadlines.begin_send)
        try:
            project.send("note", "second")
        finally:
            before_task_publish.disconnect(revoke)
        assert revoked == ["unknown"]


@pytest.mark.sampled
@pytest.mark.parametrize("keeps_its_name", [True, False])
def test_programs_follow_a_replaced_broker(tmp_path, caplog, keeps_its_name):
    """The URL names a relay, as with a container.  The node may announce another address."""
    (port,) = free_ports(HOST, 1)
    announced = {"advertise": f"{HOST}:{port}"} if keeps_its_name else {}
    with Project(tmp_path, f"distlog://{HOST}:{port}") as project:
        worker = project.worker()
        for count, value in enumerate(["before", "after"], 1):
            with node(**announced) as server, Relays() as relays:
                relays.add(port, server.address)
                project.send("note", value)
                assert project.await_notes(count)[-1] == value
        assert worker.poll() is None
    wait(lambda: "has replaced the broker" in caplog.text, "the warning")


def test_programs_follow_a_restore_through_a_tunnel(make_cluster, tmp_path):
    cluster = make_cluster(("n1",))
    hide(cluster)
    server = cluster["n1"]
    backups = str(tmp_path / "backups")

    async def restore():
        assert not (await distlog("backup", backups, "--server", server.address)).code
        await server.terminate()
        server.place(tmp_path / "restored")
        done = await distlog("restore", backups, *server.arguments[:4])
        assert not done.code, done.error
        server.start()
        await cluster.all_ready()

    cluster.start()
    asyncio.run(cluster.all_ready())
    with Project(tmp_path, f"distlog://{server.address}") as project:
        worker = project.worker()
        project.send("note", "before")
        project.await_notes(1)
        asyncio.run(restore())
        project.send("note", "after")
        # The backup may still have the first task.
        assert "after" in project.await_notes(2) or "after" in project.await_notes(3)
        assert worker.poll() is None

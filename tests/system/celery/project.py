"""Starts the processes of a Celery project, and watches its tasks."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

from celery import Celery

import distlog.celery  # noqa: F401
from distlog import Client
from distlog.client.admin import at_shard
from tests.support.paths import ROOT
from tests.support.process_cluster import until

APP = "tests.system.celery.app"
TIMEOUT_S = 60


class Project(contextlib.ExitStack):
    def __init__(self, directory, url, **settings):
        super().__init__()
        self.directory = directory
        self.settings = {
            "broker_url": url,
            "task_acks_late": True,
            "task_reject_on_worker_lost": True,
            "worker_lost_wait": 0.1,
            "test_directory": str(directory),
            **settings,
        }
        self.app = self.enter_context(Celery(set_as_current=False))
        self.app.conf.update(self.settings)
        self.callback(disconnect, self.app)
        prefix = self.app.connection().virtual_host.strip("/") or "celery"
        self.queue = f"{prefix}.queue.celery"
        self._worker_count = 0
        (directory / "notes").touch()
        os.mkfifo(directory / "gate")
        self.callback(os.unlink, directory / "gate")

    def start(self, *arguments, variables=(), **options):
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=ROOT,
            env=os.environ | {"TEST_CELERY": json.dumps(self.settings)} | dict(variables),
            start_new_session=True,
            **options,
        )
        self.callback(kill, process)
        return process

    def worker(self, *flags, **options):
        self._worker_count += 1
        name = f"--hostname=w{self._worker_count}@test"
        arguments = "-q", "-A", APP, "worker", name, "--concurrency=2", *flags
        return self.start("celery", *arguments, **options)

    def send(self, name, *arguments, **options):
        return self.app.send_task(name, arguments, **options)

    def runs(self):
        """Return the value and the time of each note."""
        *lines, _ = (self.directory / "notes").read_text().split("\n")
        return [json.loads(line) for line in lines]

    def await_notes(self, count):
        notes = self.directory / "notes"
        wait(lambda: notes.read_bytes().count(b"\n") >= count, f"{count} notes")
        return [value for value, _ in self.runs()]


def url_of(nodes, prefix):
    return ";".join(f"distlog://{each}/{prefix}" for each in nodes.address.split(","))


async def leader_of(nodes, shard):
    async with Client(nodes.address) as client:
        members = await at_shard(client, shard).members()
    return next(each.node_id for each in members if each.is_leader)


def disconnect(app):
    """Close the connections that Celery would keep until the process ends."""
    app.pool.force_close_all()
    consumer = getattr(app.backend, "result_consumer", None)
    if consumer is not None and consumer._connection is not None:
        consumer.stop()


def wait(condition, what, timeout_s=TIMEOUT_S):
    async def check():
        return condition()

    return asyncio.run(until(check, what, timeout_s=timeout_s))


def kill(process):
    """Kill a process and its pool.  Its bridge is in another group, and must end by itself."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def bridges_below(pid):
    """Return the ids of the bridges among the descendants of a process."""
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parents[int(path.parent.name)] = int(path.read_text().rpartition(")")[2].split()[1])
    family = [pid]
    for member in family:
        family += [child for child, parent in parents.items() if parent == member]
    return [each for each in family if is_bridge(each)]


def is_bridge(pid):
    with contextlib.suppress(OSError):
        return b"distlog.celery.bridge" in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False

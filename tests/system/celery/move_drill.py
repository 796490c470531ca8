"""Queues move between two real shards while leaders are killed.  Only `make torture` runs this."""

import asyncio
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count, islice, pairwise

import pytest
from confluent_kafka import ShareConsumer

from distlog import SyncClient
from distlog.testing import cluster
from tests.support.paths import ROOT
from tests.support.released import LAST_RELEASE, RELEASES, variables
from tests.system.celery.project import Project, leader_of, url_of, wait
from tests.system.queues.share_groups import CONFIGS, confirmed_jobs

SENDER_COUNT = 3
# The tasks that run before each move, and after the last one.
ROUND_COUNT = 300
COUNTDOWN_S = 8
SLOW_TASK_COUNT = 24
SLOW_TASK_S = 4
RESERVED = ["a", "b", "c"]
MOVE_TIMEOUT_S = 90
# For each move: whose leader dies.
VICTIMS = {"calm": (None, None), "kills": ("source", "source", "target", "target")}


class Load:
    """Sends tasks until it is stopped.  Some have a countdown, and some a priority."""

    def __init__(self, project):
        self._project = project
        self._numbers = count()
        self.stopped = threading.Event()
        self.due_at = {}

    def send(self):
        while not self.stopped.wait(0.01):
            number = next(self._numbers)
            delay_s = None if number % 5 else COUNTDOWN_S
            self.due_at[number] = time.time() + (delay_s or 0)
            self._project.send("note", number, countdown=delay_s, priority=0 if number % 7 else 9)


def move(log, nodes, topics, victim=None, **options):
    """Move topics to the other shard.  Return the phase before the kill, and the last status."""
    (source,) = log.describe_topic(topics[0]).shards
    leader = asyncio.run(leader_of(nodes, source if victim == "source" else 1 - source))
    plan = log.move_topics(topics, to=1 - source, allow_leaving_first_shard=True, **options)
    phase = None
    if victim:
        deadline_s = time.monotonic() + MOVE_TIMEOUT_S
        while (phase := log.describe_move().phase) == "copying":
            assert time.monotonic() < deadline_s
        nodes.kill(leader)
        nodes.restart(leader)
    status = log.wait_for_move(plan.move_id, timeout_s=MOVE_TIMEOUT_S)
    assert status.phase == "done", status
    return phase, status


@pytest.mark.parametrize("faults", VICTIMS)
def test_celery_queue_moves_there_and_back(faults, tmp_path, figure):
    options = {"partition_count": 2, "topic_configs": {"distlog.shards": "0"}}
    moves = []

    def is_drained():
        queue = log.describe_queue(project.queue)
        return queue.waiting_count + queue.locked_count + queue.delayed_count == 0

    with (
        cluster(3, shards=2) as nodes,
        SyncClient(nodes.address) as log,
        Project(tmp_path, url_of(nodes, "app"), broker_transport_options=options) as project,
        ThreadPoolExecutor(SENDER_COUNT) as senders,
    ):
        workers = [project.worker(), project.worker()]
        project.send("unknown")
        wait(lambda: log.describe_queue(project.queue).dead_count == 1, "the dead letter")
        load = Load(project)
        sending = [senders.submit(load.send) for _ in range(SENDER_COUNT)]
        try:
            project.await_notes(ROUND_COUNT)
            topics = [*log.describe_queue(project.queue).topics, "app.dead.celery"]
            began_at = time.time()
            for victim in VICTIMS[faults]:
                began_s = time.monotonic()
                phase, status = move(log, nodes, topics, victim)
                kill = f", {victim} killed while {phase}" if victim else ""
                took_s = time.monotonic() - began_s
                moves.append(f"{took_s:.1f} s ({status.failure_count} failed cutovers{kill})")
                project.await_notes(len(project.runs()) + ROUND_COUNT)
        finally:
            load.stopped.set()
        times = sorted(ran_at for _, ran_at in project.runs() if ran_at >= began_at)
        for each in sending:
            each.result()
        wait(is_drained, "the end of all tasks")
        assert [each.poll() for each in workers] == [None, None]
        assert log.redrive_queue(project.queue).sent_count == 1
    runs = project.runs()
    assert Counter(number for number, _ in runs) == Counter(load.due_at.keys())
    assert [number for number, ran_at in runs if ran_at < load.due_at[number]] == []
    pause_s = max(later - earlier for earlier, later in pairwise([began_at, *times]))
    figure(f"{len(runs)} tasks ran once; longest pause {pause_s:.2f} s; moves: {', '.join(moves)}")


@pytest.mark.parametrize("victim", [None, "source"])
def test_slow_tasks_move_with_default_settings(victim, tmp_path, figure):
    defaults = {"task_acks_late": False, "task_reject_on_worker_lost": None, "worker_lost_wait": 10}
    moves = []
    with (
        cluster(3, shards=2) as nodes,
        SyncClient(nodes.address) as log,
        Project(tmp_path, url_of(nodes, "app"), **defaults) as project,
    ):
        for number in range(SLOW_TASK_COUNT):
            project.send("work", number, SLOW_TASK_S)
        worker = project.worker()
        for _ in range(2):
            project.await_notes(len(project.runs()) + 2)
            wait(lambda: log.describe_queue(project.queue).locked_count == 8, "a full worker")
            began_s = time.monotonic()
            _, status = move(log, nodes, [project.queue, "app.dead.celery"], victim)
            moves.append(f"{time.monotonic() - began_s:.1f} s ({status.failure_count} failed)")
        project.await_notes(SLOW_TASK_COUNT)
        wait(lambda: not log.describe_queue(project.queue).locked_count, "the last task")
        assert (worker.poll(), log.describe_queue(project.queue).waiting_count) == (None, 0)
    assert sorted(number for number, _ in project.runs()) == list(range(SLOW_TASK_COUNT))
    figure(f"{SLOW_TASK_COUNT} tasks of {SLOW_TASK_S} s ran once; moves: {', '.join(moves)}")


@pytest.mark.parametrize(
    ("source", "pool", "acks_late", "version"),
    [
        (0, "prefork", False, LAST_RELEASE),
        (1, "prefork", True, None),
        (1, "threads", False, None),
        (0, "solo", True, None),
    ],
)
def test_rerun_spares_reserved_tasks(source, pool, acks_late, version, tmp_path):
    older = {}
    if version:
        older = variables(RELEASES[version].source)
        older["PYTHONPATH"] += f":{ROOT}"
    settings = {
        "broker_transport_options": {"topic_configs": {"distlog.shards": str(source)}},
        "task_acks_late": acks_late,
    }

    def counts():
        queue = log.describe_queue(project.queue)
        return queue.waiting_count, queue.locked_count

    with (
        cluster(1, shards=2) as nodes,
        SyncClient(nodes.address) as log,
        Project(tmp_path, url_of(nodes, "app"), **settings) as project,
    ):
        project.send("poll", "running")
        for value in RESERVED:
            project.send("note", value)
        project.worker(f"--pool={pool}", "--concurrency=1", "--without-mingle", variables=older)
        project.await_notes(1)
        locked = ["running", *RESERVED] if acks_late else RESERVED
        wait(lambda: counts() == (0, len(locked)), "the reserved tasks")
        move(log, nodes, [project.queue, "app.dead.celery"], rerun_jobs=True)
        (tmp_path / "go").touch()
        project.await_notes(1 + len(locked))
        wait(lambda: counts() == (0, 0), "the end of all tasks")
    assert sorted(value for value, _ in project.runs()) == sorted(["running", *locked])


def test_share_consumer_follows():
    settings = {"share.acknowledgement.mode": "explicit", "max.poll.records": 5}
    with (
        cluster(1, shards=2) as nodes,
        SyncClient(nodes.address) as log,
        ThreadPoolExecutor(1) as operator,
    ):
        log.create_topic("jobs", partition_count=2, shards=0)
        log.create_topic("dead", shards=0, configs={"errors.deadletterqueue.group.enable": "true"})
        log.configure_queue("workers", CONFIGS)
        settings |= {"bootstrap.servers": nodes.kafka_address, "group.id": "workers"}
        consumer = ShareConsumer(settings)
        consumer.subscribe(["jobs"])
        sent = []

        def send():
            for _ in range(20):
                sent.append(b"%d" % len(sent))
                log.produce("jobs", sent[-1], partition=len(sent) % 2)

        def move_and_send():
            move(log, nodes, ["jobs", "dead"])
            send()

        done = []
        confirmed = confirmed_jobs(consumer)
        for _ in range(2):
            send()
            done += islice(confirmed, 5)
            moving = operator.submit(move_and_send)
            done += islice(confirmed, 35)
            moving.result()
        consumer.close()
    assert sorted(done) == sorted(sent)

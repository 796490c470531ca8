"""kombu's calls at a real node, through a real bridge."""

import signal
import subprocess
import sys
import threading
import uuid
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from amqp.exceptions import NotFound, PreconditionFailed, RecoverableConnectionError
from celery import Celery
from kombu import Connection, Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from distlog import SyncClient
from distlog.celery.bridge.private_queues import QUEUE_SIZE_MAX
from distlog.celery.launcher import start_bridge
from distlog.celery.settings import settings_of
from distlog.testing import node
from tests.support.interruptions import handling
from tests.support.issuer import AUDIENCE, running_issuer
from tests.system.celery.project import wait

pytestmark = pytest.mark.slow

TIMEOUT_S = 20
JOBS = Queue("jobs")


@pytest.fixture
def connection(distlog_broker_url):
    with Connection(distlog_broker_url, transport_options={"attempts": 2}) as opened:
        yield opened


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        yield client


@pytest.fixture
def topic(connection):
    return f"{connection.virtual_host}.queue.jobs"


def send(connection, *bodies, **options):
    for body in bodies:
        connection.Producer().publish(body, routing_key="jobs", declare=[JOBS], **options)


def delayed(**delay):
    return {"task": "t", "eta": (datetime.now(UTC) + timedelta(**delay)).isoformat()}


class Inbox:
    def __init__(self, connection, queue=JOBS, **options):
        self.connection = connection
        self.channel = connection.channel()
        self.messages = []
        self.consumer = self.channel.Consumer([queue], on_message=self.messages.append, **options)
        self.consumer.consume()

    def next(self):
        while not self.messages:
            self.connection.drain_events(timeout=TIMEOUT_S)
        return self.messages.pop(0)


def payloads(queue):
    return [each.payload for each in iter(lambda: queue.get(no_ack=True), None)]


def test_message_arrives_unchanged(connection):
    headers = {"price": Decimal("1.10"), "list": [1, None]}
    body = bytes(range(256)) * 2000
    send(connection, body, headers=headers, correlation_id="7", unknown=object())
    send(connection, {"ä": 1}, compression="zlib", own="kept")
    inbox = Inbox(connection)
    first = inbox.next()
    assert (first.body, first.headers, first.properties["correlation_id"]) == (body, headers, "7")
    second = inbox.next()
    assert (second.payload, second.properties["own"]) == ({"ä": 1}, "kept")


def test_prefetch_limits_and_close_gives_back(connection, log, topic):
    send(connection, *range(5))
    inbox = Inbox(connection, prefetch_count=2)
    inbox.next()
    second = inbox.next()
    assert log.describe_queue(topic).locked_count == 2
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=0)
    second.ack(multiple=True)
    third = inbox.next()
    inbox.consumer.cancel()
    third.ack()
    inbox.channel.close()
    assert payloads(JOBS(connection)) == [3, 4]


def test_requeue_ends_in_dead_letter(connection, log, topic):
    send(connection, "bad")
    inbox = Inbox(connection)
    for is_redelivered in False, True:
        message = inbox.next()
        assert message.delivery_info["redelivered"] == is_redelivered
        message.requeue()
    inbox.channel.close()
    assert log.describe_topic(topic).high_watermark == 1
    # A purge keeps the dead letters.
    send(connection, "purged")
    assert JOBS(connection).purge() == 1
    assert log.describe_queue(topic).dead_count == 1
    assert log.redrive_queue(topic).sent_count == 1
    assert payloads(JOBS(connection)) == ["bad"]


def test_foreign_records_become_dead_letters(connection, log, topic):
    inbox = Inbox(connection)
    for value in b"\xff", b"[]", None:
        log.produce(topic, value, key=b"key")
    send(connection, "rejected")
    inbox.next().reject()
    inbox.channel.close()
    assert log.describe_queue(topic).dead_count == 4


def test_bindings_outlive_their_program(connection):
    news = Exchange("news", "topic")
    every = Queue("all@home", news, "news.#")
    sport = Queue("sport", news, "*.sport")
    with connection.clone(transport_options={}) as other:
        every(other).declare()
        sport(other).declare()
    producer = connection.Producer()
    for key in "news", "news.sport", "nothing":
        producer.publish(key, exchange="news", routing_key=key)
    sport(connection).unbind_from(news, "*.sport")
    producer.publish("late", exchange="news", routing_key="late.sport")
    assert payloads(every(connection)) == ["news", "news.sport"]
    assert payloads(sport(connection)) == ["news.sport"]


def test_refusals_keep_the_connection(connection):
    Exchange("news", "topic")(connection).declare()
    with pytest.raises(PreconditionFailed, match="has the type topic"):
        Exchange("news", "fanout")(connection).declare()
    Exchange("news")(connection).delete()
    with pytest.raises(NotFound):
        connection.Producer().publish(1, exchange="news")
    with pytest.raises(PreconditionFailed, match="30 days"):
        send(connection, 1, headers=delayed(days=31))
    with pytest.raises(PreconditionFailed, match="RECORD_TOO_LARGE"):
        send(connection, "x" * (8 << 20))
    send(connection, 1)
    with pytest.raises(PreconditionFailed, match="not empty"):
        JOBS(connection).delete(if_empty=True)
    JOBS(connection).delete()
    with pytest.raises(NotFound):
        JOBS(connection).queue_declare(passive=True)


def test_broadcasts_share_topics(connection, log):
    inboxes = [Inbox(connection, Broadcast("all"), no_ack=True) for _ in range(3)]
    for number in range(3):
        connection.Producer().publish(number, exchange="all")
    for inbox in inboxes:
        assert inbox.next().payload == 0
        # As `rpc://` does after each result.
        inbox.consumer.cancel()
        inbox.consumer.consume()
        assert [inbox.next().payload, inbox.next().payload] == [1, 2]
    names = [each.name.partition(".") for each in log.list_topics()]
    own = {name for prefix, _, name in names if prefix == connection.virtual_host}
    assert own == {"bindings", "broadcasts", "replies"}


@pytest.mark.parametrize("options", [{"expires": 3600}, {"auto_delete": True}])
def test_temporary_task_queue_outlives_its_sender(connection, options):
    queue = Queue(f"customer.{uuid.uuid4()}", Exchange("customers"), **options)
    with connection.clone(transport_options={}) as sender:
        sender.Producer().publish(1, routing_key=queue.name, declare=[queue])
    queue(connection).declare()
    assert payloads(queue(connection)) == [1]


@pytest.mark.parametrize("exchange", ["", "customers"])
def test_task_never_waits_in_its_sender(connection, exchange):
    name = f"customer.{uuid.uuid4()}"
    Queue(name, Exchange("customers", "topic"), name, auto_delete=True)(connection).declare()
    with pytest.raises(PreconditionFailed, match="would lose the task"):
        connection.Producer().publish(1, name, exchange=exchange, headers={"task": "t", "id": "1"})


def test_result_outlives_connection_of_sender(connection):
    results = Celery(backend="rpc://", set_as_current=False).backend.binding
    with connection.clone() as sender:
        results(sender).declare()
    with connection.clone(transport_options={}) as worker:
        worker.Producer().publish("result", routing_key=results.name)
    assert Inbox(connection, results).next().payload == "result"
    results(connection).delete()


def test_purge_spares_unacknowledged(connection):
    send(connection, "delayed", headers=delayed(days=1))
    assert JOBS(connection).purge() == 1
    send(connection, *range(4))
    inbox = Inbox(connection, prefetch_count=1)
    inbox.next()
    assert JOBS(connection).purge() == 3
    inbox.channel.close()
    assert payloads(JOBS(connection)) == [0]


def test_only_finished_tasks_are_trimmed():
    with (
        node(default_retention_size=1 << 30) as server,
        Connection(f"distlog://{server.address}") as connection,
        SyncClient(server.address) as log,
    ):
        send(connection, 1)
        found = log.describe_topic("celery.queue.jobs")
    assert (found.retention_age_ms, found.retention_size) == (0, 0)
    assert found.configs["distlog.trim.finished.enable"] == "true"


def test_deleted_dead_letters_return_without_retention():
    with (
        node(default_retention_size=1 << 30) as server,
        Connection(f"distlog://{server.address}") as connection,
        connection.clone() as worker,
        SyncClient(server.address) as log,
    ):
        send(connection, 1)
        log.delete_topic("celery.dead.jobs")
        Inbox(worker).next().reject()
        found = log.describe_topic("celery.dead.jobs")
    assert found.retention_size == 0
    assert found.configs["distlog.trim.finished.enable"] == "false"


def test_queue_counts_tasks_before_first_worker(connection, log, topic):
    send(connection, 1)
    queue = log.describe_queue(topic)
    assert (queue.topics, queue.waiting_count, queue.worker_count) == ((topic,), 1, 0)


def test_deleted_queue_returns(connection):
    send(connection, 1)
    JOBS(connection).delete()
    send(connection, 2)
    assert payloads(JOBS(connection)) == [2]


def test_interrupted_call_confuses_no_later_one(connection, distlog):
    def interrupt(*_):
        raise KeyboardInterrupt

    send(connection, 1)
    distlog.pause()
    main = threading.main_thread().ident
    try:
        with handling(interrupt, signal.SIGUSR1):
            threading.Timer(0.5, signal.pthread_kill, (main, signal.SIGUSR1)).start()
            with pytest.raises(KeyboardInterrupt):
                send(connection, 2)
    finally:
        distlog.resume()
    assert JOBS(connection).queue_declare().message_count == 2


@pytest.fixture
def as_worker(monkeypatch):
    monkeypatch.setattr("distlog.celery.launcher.WORKERS", [None])


def test_dead_bridge_is_replaced(as_worker, connection):
    send(connection, 1)
    process = start_bridge(settings_of(connection)[0]).process
    process.kill()
    process.wait()
    send(connection, 2, retry=True, retry_policy={"max_retries": 2})
    assert payloads(JOBS(connection)) == [1, 2]


def test_outage_fails_senders_but_no_consumer(distlog_broker_url, distlog):
    with Connection(distlog_broker_url, transport_options={"timeout_s": 3}) as connection:
        jobs = Inbox(connection)
        commands = Inbox(connection, Broadcast("all"), no_ack=True)
        send(connection, "held")
        held = jobs.next()
        distlog.kill()
        held.ack()
        with connection.clone() as other, pytest.raises(OperationalError, match="UNREACHABLE"):
            other.ensure_connection(max_retries=0)
        distlog.restart()
        send(connection, "next", headers=delayed(seconds=0.5))
        connection.Producer().publish("command", exchange="all")
        assert (jobs.next().payload, commands.next().payload) == ("next", "command")


def test_late_token_counts_as_outage(tmp_path):
    token = tmp_path / "token"
    options = {"token_file": token, "insecure_passwords": True}
    settings = {"oidc_audience": AUDIENCE, "acl_administrators": "oidc:shop"}
    with (
        running_issuer() as issuer,
        node(oidc_issuer=issuer.url, insecure_passwords=True, **settings) as server,
        Connection(f"distlog://{server.address}", transport_options=options) as connection,
        connection.clone() as other,
    ):
        valid = issuer.token("shop")
        token.write_text(valid)
        Exchange("news")(connection).declare()
        issuer.lifetime_s = -60
        token.write_text(issuer.token("shop"))
        # A worker ends after any other error.
        with pytest.raises(OperationalError, match="has expired"):
            other.ensure_connection(max_retries=0)
        with pytest.raises(RecoverableConnectionError, match="has expired"):
            connection.Producer().publish(1, exchange="news")
        token.write_text(valid)
        Exchange("news")(other).declare()
        send(other, 2)
        assert payloads(JOBS(other)) == [2]


def test_sender_that_cannot_adopt_a_topic_names_the_command(tmp_path, caplog):
    policy = tmp_path / "policy.csv"
    rules = [f"p, oidc:shop, celery.*, {each}" for each in ("produce", "consume", "create")]
    rules += ["p, oidc:shop, group:celery.*, consume", "p, oidc:admin, *, *"]
    policy.write_text("\n".join(rules))
    settings = {"oidc_audience": AUDIENCE, "acl_policy": policy, "insecure_passwords": True}
    options = {"token_file": tmp_path / "shop", "insecure_passwords": True}

    def administer(command):
        login = ["--token-file", tmp_path / "admin", "--insecure-passwords"]
        arguments = [*command.split(), "--server", server.address, *login]
        subprocess.run([sys.executable, "-m", *arguments], check=True, timeout=TIMEOUT_S)

    with (
        running_issuer() as issuer,
        node(oidc_issuer=issuer.url, **settings) as server,
        Connection(f"distlog://{server.address}", transport_options=options) as connection,
    ):
        for name in ("shop", "admin"):
            (tmp_path / name).write_text(issuer.token(name))
        # Any consumer group of this topic could have the waiting tasks trimmed.
        administer("distlog topic create celery.queue.jobs --trim-finished")
        with pytest.raises(PreconditionFailed, match="does not have Celery's settings") as refused:
            send(connection, 1)
        administer(str(refused.value).split("`")[1])
        send(connection, 2)
        assert payloads(JOBS(connection)) == [2]

        # After a failover, a standby's topics lack Celery's settings, but keep all records.
        administer("distlog topic create celery.queue.copied")
        copied = Queue("copied")
        connection.Producer().publish("kept", routing_key="copied", declare=[copied])
        assert payloads(copied(connection)) == ["kept"]
        advice = "stay on disk until an administrator runs `distlog topic configure celery.queue.co"
        wait(lambda: advice in caplog.text, "the advice for finished tasks")

        command = "distlog topic configure celery.queue.jobs --record-size-max 7MiB"
        wait(lambda: command in caplog.text, "the advice for large messages")
        administer(command)
        send(connection, bytes(2 << 20))
        assert len(payloads(JOBS(connection))) == 1

        administer("distlog topic configure celery.queue.jobs --set retention.ms=60000")
        JOBS(connection).declare()
        publish = connection.Producer().publish
        with pytest.raises(PreconditionFailed, match="does not have Celery's settings") as refused:
            publish(3, routing_key="jobs")
        administer(str(refused.value).split("`")[1])
        publish(4, routing_key="jobs")
        assert payloads(JOBS(connection)) == [4]

        administer("distlog topic create celery.dead.other")
        with pytest.raises(PreconditionFailed, match=r"topic configure celery\.dead\.other"):
            Queue("other")(connection).declare()

        for topic in "queue.jobs", "bindings", "revoked":
            administer(f"distlog topic configure celery.{topic} --set retention.ms=600000")
        task = {"routing_key": "jobs", "headers": {"task": "note", "id": "a"}}
        with connection.clone() as sender, pytest.raises(PreconditionFailed, match="bindings"):
            sender.Producer().publish(5, **task)
        JOBS(connection).declare()
        inbox = Inbox(connection)
        with connection.clone() as child:
            child.Producer().publish("a worker's retry", **task)
        assert inbox.next().payload == "a worker's retry"


def test_worker_names_the_extra_topic_that_it_may_not_read(tmp_path, caplog):
    policy = tmp_path / "policy.csv"
    topics = ["queue.*", "dead.*", "bindings", "revoked"]
    rules = [f"p, oidc:worker, celery.{each}, *" for each in topics]
    rules += ["p, oidc:worker, group:celery.*, consume", "p, oidc:sender, *, *"]
    policy.write_text("\n".join(rules))
    settings = {"oidc_audience": AUDIENCE, "acl_policy": policy, "insecure_passwords": True}

    def connect(name):
        (tmp_path / name).write_text(issuer.token(name))
        options = {"token_file": tmp_path / name, "insecure_passwords": True}
        return Connection(f"distlog://{server.address}", transport_options=options)

    with (
        running_issuer() as issuer,
        node(oidc_issuer=issuer.url, **settings) as server,
        connect("sender") as sender,
        connect("worker") as worker,
    ):
        JOBS(sender).declare()
        inbox = Inbox(worker)
        sender.Producer().publish("urgent", routing_key="jobs", priority=9)
        wait(lambda: "celery.queue-p9.jobs" in caplog.text, "the warning")
        send(sender, "plain")
        assert inbox.next().payload == "plain"


@pytest.mark.sampled
@pytest.mark.parametrize("expires", [None, 60])
def test_result_queue_keeps_more_than_its_memory(connection, expires):
    name = str(uuid.uuid5(uuid.NAMESPACE_OID, connection.virtual_host))
    results = Queue(name, auto_delete=True, expires=expires)(connection)
    results.declare()
    count = QUEUE_SIZE_MAX // (4 << 20) + 1
    for number in range(count):
        connection.Producer().publish([number, "x" * (4 << 20)], routing_key=name)
    wait(lambda: results.queue_declare(passive=True).message_count == count, "all results")
    assert [number for number, _ in payloads(results)] == list(range(count))

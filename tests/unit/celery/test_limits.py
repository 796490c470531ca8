"""Large messages pass, up to the operator's limit.  Tasks with similar delays wait together."""

import json
import os
from datetime import UTC, datetime, timedelta

import pytest
from amqp.exceptions import PreconditionFailed
from kombu import Connection, Exchange, Queue
from kombu.common import Broadcast

from distlog import SyncClient
from distlog.testing import node

pytestmark = pytest.mark.slow

TIMEOUT_S = 30
LARGE_SIZE = 5 << 20
JOBS = Queue("jobs")


@pytest.fixture
def connection(distlog_broker_url):
    with Connection(distlog_broker_url) as opened:
        yield opened


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        yield client


def send(connection, body, **options):
    connection.Producer().publish(body, routing_key="jobs", declare=[JOBS], **options)


@pytest.mark.parametrize("kind", ["random", "zeros", "quotes"])
def test_large_task_and_its_dead_letter(connection, log, kind):
    bodies = {"random": os.urandom, "zeros": bytes, "quotes": lambda size: b'"' * size}
    body = bodies[kind](LARGE_SIZE)
    send(connection, body, priority=9)
    with connection.channel() as channel:
        message = JOBS(channel).get()
        assert message.body == body
        message.reject()
    assert log.describe_topic(f"{connection.virtual_host}.dead.jobs").record_count == 1


@pytest.mark.parametrize("kind", ["fanout", "direct", "topic"])
def test_large_broadcast_reply_and_event(connection, kind):
    exchange = Exchange("news", kind, delivery_mode=1)
    queue = Broadcast("news") if kind == "fanout" else Queue("mine", exchange, "k", exclusive=True)
    body = os.urandom(LARGE_SIZE)
    messages = []
    with connection.Consumer([queue], on_message=messages.append, no_ack=True):
        connection.Producer().publish(body, exchange=exchange, routing_key="k")
        connection.drain_events(timeout=TIMEOUT_S)
    assert [each.body for each in messages] == [body]


def test_limit_of_an_older_topic_is_raised(connection, log):
    log.create_topic(f"{connection.virtual_host}.queue.jobs")
    log.create_topic(f"{connection.virtual_host}.replies")
    send(connection, bytes(LARGE_SIZE))
    connection.Producer().publish(bytes(LARGE_SIZE), routing_key="another program's queue")
    assert log.describe_topic(f"{connection.virtual_host}.replies").record_count == 1


def test_operators_limit_of_a_topic_holds(connection, log):
    log.create_topic(f"{connection.virtual_host}.queue.jobs", record_size_max=10_000)
    for priority in 0, 9:
        with pytest.raises(PreconditionFailed, match="RECORD_TOO_LARGE"):
            send(connection, "x" * 20_000, priority=priority)


def test_operators_limit_of_the_nodes_holds():
    with (
        node(record_size_max="64KiB") as server,
        Connection(f"distlog://{server.address}") as connection,
        pytest.raises(PreconditionFailed, match="RECORD_TOO_LARGE"),
    ):
        send(connection, "x" * 100_000)


def test_delays_wait_beside_similar_ones(connection, log):
    delays_s = {"": 30, "-minutes": 600, "-hours": 7200, "-days": 7 * 86_400}
    for suffix, delay_s in delays_s.items():
        eta = datetime.now(UTC) + timedelta(seconds=delay_s)
        send(connection, suffix, headers={"task": "t", "eta": eta.isoformat()})
    for suffix in delays_s:
        (record,) = log.consume(f"{connection.virtual_host}.queue{suffix}.jobs", end="latest")
        assert json.loads(record.value)["body"] == suffix
    assert JOBS(connection).queue_declare(passive=True).message_count == 0
    assert JOBS(connection).purge() == len(delays_s)

"""The manual's Django programs on a real PostgreSQL, at three real nodes."""

import os
import signal

import pytest

from distlog import SyncClient
from distlog.testing import cluster
from tests.applications import installing
from tests.applications.postgres import running_postgres
from tests.support.django_shop import Shop, relayed_orders

HOST = "127.0.0.1"
# Commits its order only after it has read a line.
SLOW_REQUEST = """
with transaction.atomic():
    place_order("ann", "slow")
    print("placed")
    input()
"""
CONFIRMED_ORDER = """
from shop.jobs import confirm_later
with transaction.atomic():
    confirm_later(Order.objects.create(customer="ann", item="rolled back"))
    transaction.set_rollback(True)
with transaction.atomic():
    confirm_later(Order.objects.create(customer="ann", item="tea"))
"""


@pytest.fixture
def nodes():
    with cluster(3) as started:
        yield started


@pytest.fixture
def client(nodes):
    with SyncClient(nodes.address) as opened:
        yield opened


@pytest.fixture
def postgres():
    with running_postgres(HOST) as started:
        yield started


@pytest.fixture
def shop(nodes, postgres, tmp_path):
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "postgres",
        "HOST": HOST,
        "PORT": postgres.port,
    }
    settings = f"from shop.settings import *\nDATABASES = {{'default': {database!r}}}\n"
    (tmp_path / "on_postgres.py").write_text(settings)
    path = f"{tmp_path}{os.pathsep}{installing.beside_distlog('psycopg', installing.PSYCOPG)}"
    variables = {"DJANGO_SETTINGS_MODULE": "on_postgres", "PYTHONPATH": path}
    with Shop(nodes.address, tmp_path, **variables) as migrated:
        yield migrated


def test_outbox_relays_an_order_that_commits_late(shop, client):
    slow = shop.start_shell(SLOW_REQUEST)
    assert slow.stdout.readline() == "placed\n"
    shop.place_orders(2)
    assert shop.start("relay_outbox", "--until-empty").wait() == 0
    assert relayed_orders(client) == [2, 3]
    slow.communicate("commit\n")
    assert shop.start("relay_outbox", "--until-empty").wait() == 0
    assert relayed_orders(client) == [2, 3, 1]


def test_outbox_is_exactly_once_under_faults(shop, client, nodes, postgres):
    client.create_topic("orders")
    shop.place_orders(1500)
    orders = list(range(1, 1501))
    for fault in (postgres.crash_and_restart, lambda: nodes.kill(nodes.leader)):
        end = client.describe_topic("orders").high_watermark
        relays = [shop.start("relay_outbox") for _ in range(3)]
        with client.consume("orders", start=min(end, len(orders) - 1)) as events:
            events.take(1)
        relays[0].kill()
        relays[1].send_signal(signal.SIGSTOP)
        fault()
        relays[1].send_signal(signal.SIGCONT)
    assert shop.start("relay_outbox", "--until-empty").wait() == 0
    assert relayed_orders(client) == orders
    first_consumer = shop.start("bill_orders")
    shop.bills(last_order=100)
    first_consumer.kill()
    shop.start("bill_orders")
    assert shop.bills(last_order=orders[-1]) == orders


def test_worker_survives_a_restart_of_the_database(shop, client, postgres):
    client.create_topic("confirmations")
    worker = shop.start("send_confirmations")
    for _ in range(2):
        shop.shell(CONFIRMED_ORDER)
        assert worker.stdout.readline() == "confirmed tea to ann\n"
        postgres.crash_and_restart()
    worker.terminate()
    assert worker.wait() == 0
    assert client.describe_topic("confirmations").record_count == 2

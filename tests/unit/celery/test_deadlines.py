"""Which sends give up at a deadline."""

import math
import sys
from types import SimpleNamespace

import pytest
from celery.app.defaults import DEFAULTS
from kombu import Connection

from distlog.celery import deadlines
from distlog.celery.settings import has_default_waits

POLICY = DEFAULTS["task_publish_retry_policy"]


@pytest.fixture(autouse=True)
def sender(monkeypatch):
    monkeypatch.setattr(deadlines, "WORKERS", [])
    yield
    deadlines.end_send()


def has_deadline(policy=POLICY):
    deadlines.begin_send(retry_policy=dict(policy))
    return deadlines.DEADLINE_S.get() < math.inf


def test_only_the_default_policy_has_a_deadline():
    assert has_deadline()
    assert not has_deadline({**POLICY, "max_retries": None})


def test_worker_has_no_deadline():
    deadlines.WORKERS.append("worker")
    assert not has_deadline()


def test_beat_has_no_deadline(monkeypatch):
    monkeypatch.setitem(sys.modules, "celery.apps.beat", SimpleNamespace())
    assert not has_deadline()


@pytest.mark.parametrize("is_eager", [False, True])
def test_only_an_eager_task_has_a_deadline(monkeypatch, is_eager):
    task = SimpleNamespace(request=SimpleNamespace(is_eager=is_eager))
    monkeypatch.setattr(deadlines, "current_app", SimpleNamespace(current_worker_task=task))
    assert has_deadline() == is_eager


def test_configured_waits_count():
    assert has_default_waits(Connection("distlog://", connect_timeout=4))
    assert not has_default_waits(Connection("distlog://", connect_timeout=60))
    assert has_default_waits(Connection(connect_timeout=4, transport_options=POLICY))
    for options in {"timeout_s": 15}, {**POLICY, "max_retries": 10}:
        assert not has_default_waits(Connection(connect_timeout=4, transport_options=options))

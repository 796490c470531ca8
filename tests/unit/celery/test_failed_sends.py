"""Which failures of a task requeue it."""

import itertools
import pickle
import weakref
from types import SimpleNamespace

import pytest
from amqp.exceptions import PreconditionFailed, RecoverableConnectionError
from billiard.einfo import ExceptionInfo
from celery import Celery
from celery.exceptions import Reject
from celery.worker.request import Request
from kombu.exceptions import OperationalError
from kombu.message import Message

from distlog.celery.channel import Channel
from distlog.celery.outages import watch_request

OUTAGE = "distlog: NO_LEADER"


def nothing():
    pass


def watched_request(outcomes):
    app = Celery(set_as_current=False)
    task = app.task(nothing, name="t", acks_late=True, shared=False)
    channel = Channel(SimpleNamespace(ids=itertools.count(1)))
    request = Request(
        Message(channel=channel, headers={"id": "a", "task": "t"}),
        app=app,
        task=task,
        body=((), {}, {}),
        decoded=True,
        on_ack=lambda *_: outcomes.append("accept"),
        on_reject=lambda _log, _errors, again: outcomes.append("requeue" if again else "reject"),
    )
    watch_request(request)
    return request


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (OperationalError(OUTAGE), "requeue"),
        (RecoverableConnectionError(OUTAGE), "requeue"),
        (Reject(OperationalError(OUTAGE)), "requeue"),
        (OperationalError("another broker is down"), "accept"),
        (ValueError(OUTAGE), "accept"),
        (Reject(PreconditionFailed("RECORD_TOO_LARGE")), "reject"),
        (Reject(), "reject"),
    ],
)
def test_only_an_outage_requeues(error, outcome):
    try:
        raise error
    except type(error):
        # As it comes from a process of the pool.
        failure = pickle.loads(pickle.dumps(ExceptionInfo()))
    outcomes = []
    request = watched_request(outcomes)
    request.on_failure(failure, return_ok=True)
    assert outcomes == [outcome]


def test_request_is_freed_at_once():
    reference = weakref.ref(watched_request([]))
    assert reference() is None

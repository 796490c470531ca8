"""Which stamps and ids inherit the time of their first send."""

import time

from celery import Celery

from distlog.celery.envelope import Envelope
from distlog.celery.tasks import BEGAN, CHORD_UNLOCK, STAMP_TIMES, publish_request

OLD = '["customer", 7]'
NEW = '["customer", 8]'
BOTH = {"customer": [7, 8]}


def sent(**headers):
    envelope = Envelope("", headers=headers)
    publish_request(envelope)
    return envelope.headers.get(STAMP_TIMES)


def sent_by_task(own_times, **headers):
    @Celery(set_as_current=False).task(bind=True, shared=False)
    def parent(task):
        task.request.update({STAMP_TIMES: own_times})
        return sent(**headers)

    return parent.apply().get()


def test_only_shared_stamps_inherit():
    began_ms = time.time() * 1000
    times = sent_by_task({OLD: 1}, task="t", stamps=BOTH)
    assert times[OLD] == 1
    assert times[NEW] >= began_ms
    assert sent_by_task({OLD: 1}, task="t") is None


def test_chord_passes_times_to_its_body():
    unlock = sent_by_task({OLD: 1}, task=CHORD_UNLOCK)
    assert unlock.keys() == {OLD, "*"}
    assert sent_by_task(unlock | {"*": 2}, task="t", stamps=BOTH) == {OLD: 1, NEW: 2}


def timed_id(**headers):
    (timed,) = publish_request(Envelope("", headers={"task": "t", "id": "a", **headers})).stamps
    return int(timed.removesuffix(b" a"))


def timed_id_in_task(**request):
    @Celery(set_as_current=False).task(bind=True, shared=False)
    def parent(task):
        task.request.update(request)
        return timed_id()

    return parent.apply().get()


def test_id_has_the_time_of_the_first_task():
    now_ms = time.time() * 1000
    assert timed_id() >= now_ms
    assert timed_id_in_task(is_eager=True) >= now_ms
    assert timed_id(**{BEGAN: 7}) == 7
    assert timed_id_in_task(is_eager=False, **{BEGAN: 7}) == 7
    # The first task's sender has given it no time.
    assert timed_id_in_task(is_eager=False) == 0

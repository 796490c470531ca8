"""Which stamps inherit the time of their first send."""

import time

from celery import Celery

from distlog.celery.envelope import Envelope
from distlog.celery.tasks import CHORD_UNLOCK, STAMP_TIMES, publish_request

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

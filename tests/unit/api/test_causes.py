"""The causes of errors, between this version and older ones."""

import pickle

from distlog.api.status import error_from_status, status_of
from distlog.errors import InvalidRequest, causes


def received(error):
    return error_from_status(status_of(error).details)


def test_sent_cause_outranks_the_text():
    cause = causes.PARTITION_COUNT_EXCEEDED
    error = InvalidRequest("partition_count", "must be more than 3", cause=cause)
    assert received(error).cause == cause


def test_cause_keeps_the_released_forms():
    error = InvalidRequest("client", "a text", cause=causes.SHARD_REPLACED)
    assert error.args == ("client", "a text")
    assert repr(error) == "InvalidRequest(field='client', problem='a text')"
    assert pickle.loads(pickle.dumps(error)).cause == causes.SHARD_REPLACED

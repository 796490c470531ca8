"""The client explains the HTTP statuses of a proxy, in the words of either channel."""

import grpc
import pytest

from distlog.client.transport.attempts import write_error
from distlog.errors import OutcomeUnknown


@pytest.mark.parametrize("prefix", ["HTTP status", "Received http2 header with status:"])
def test_status_of_a_proxy_leaves_the_outcome_unknown(prefix):
    for status, words in (413, "size limit"), (504, "time limit"), (502, "no answer"):
        failure = grpc.aio.AioRpcError(grpc.StatusCode.UNKNOWN, details=f"{prefix} {status}")
        error = write_error(failure, "proxy:8400")
        assert isinstance(error, OutcomeUnknown)
        assert words in error.cause

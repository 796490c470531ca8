"""gRPC accepts the service configs, and repeats only the calls that each may repeat."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from importlib.resources import files
from pathlib import Path

import grpc
import pytest

from distlog.api.log.v1 import log_pb2

EXAMPLE = Path(__file__).parents[3] / "examples" / "grpc_client.py"
READS = {"Consume", "ConsumeKey", "OffsetForTime", "DescribeTopic"}
SAFE = READS | {"OpenProducer"}
METHODS = [
    method for service in log_pb2.DESCRIPTOR.services_by_name.values() for method in service.methods
]


class FailsOnce(grpc.GenericRpcHandler):
    """Fails the first attempt of each method with one code, and counts the attempts."""

    def __init__(self, code):
        self.code = code
        self.attempts = Counter()

    def service(self, details):
        def answer(_request, context):
            name = details.method.rpartition("/")[2]
            self.attempts[name] += 1
            if self.attempts[name] == 1:
                context.abort(self.code, "the first attempt")
            return b""

        # gRPC takes a server without a health service for healthy.
        is_ours = details.method.startswith("/log.v1.")
        return grpc.unary_unary_rpc_method_handler(answer) if is_ours else None


@pytest.mark.parametrize("code", ["UNAVAILABLE", "CANCELLED", "ABORTED", "FAILED_PRECONDITION"])
@pytest.mark.parametrize(
    ("name", "repeated"),
    [
        ("service-config.json", SAFE),
        ("service-config-idempotent.json", SAFE | {"Produce", "Transact", "TransactIf"}),
    ],
    ids=["default", "idempotent"],
)
def test_only_safe_calls_are_repeated(name, repeated, code):
    handler = FailsOnce(grpc.StatusCode[code])
    options = [("grpc.service_config", (files("distlog.api.log.v1") / name).read_text())]
    with ThreadPoolExecutor(1) as thread:
        server = grpc.server(thread, [handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            with grpc.insecure_channel(f"127.0.0.1:{port}", options) as channel:
                paths = (
                    f"/{method.containing_service.full_name}/{method.name}" for method in METHODS
                )
                for call in [channel.unary_unary(path).future(b"") for path in paths]:
                    call.exception()
        finally:
            server.stop(None).wait()
    assert len(handler.attempts) == len(METHODS)
    # The core of a stopping node cancels the calls that still arrive.
    expected = repeated if code in ("UNAVAILABLE", "CANCELLED") else repeated - READS
    assert {method for method, count in handler.attempts.items() if count > 1} == expected


def test_options_of_the_example_repeat_a_large_write():
    head, _, _ = EXAMPLE.read_text().partition("\ntarget = ")
    example = {}
    exec(head, example)
    handler = FailsOnce(grpc.StatusCode.UNAVAILABLE)
    with ThreadPoolExecutor(1) as thread:
        server = grpc.server(thread, [handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            with grpc.insecure_channel(f"127.0.0.1:{port}", example["OPTIONS"]) as channel:
                channel.unary_unary("/log.v1.Log/Produce")(bytes(3 << 20))
        finally:
            server.stop(None).wait()
    assert handler.attempts == {"Produce": 2}

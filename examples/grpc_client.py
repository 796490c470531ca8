"""Append each line of standard input to the topic `default`, with plain gRPC.

The arguments are the addresses of the nodes.  Each record is read back.
"""

import socket
import sys
from importlib.resources import files
from typing import Any

import grpc

from distlog.api.log.v1 import log_pb2, log_pb2_grpc

CONFIG = files("distlog.api.log.v1") / "service-config-idempotent.json"
OPTIONS = [
    ("grpc.service_config", CONFIG.read_text()),
    # gRPC retries no request above this size, which is 256 KiB by default.
    ("grpc.per_rpc_retry_buffer_size", 64 << 20),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
]
RETRIED = {
    "UNAVAILABLE",
    "CANCELLED",
    "ABORTED",
    "FAILED_PRECONDITION",
    "DEADLINE_EXCEEDED",
    "INTERNAL",
}

target = sys.argv[1]
if len(sys.argv) > 2:
    places = (address.split(":") for address in sys.argv[1:])
    target = "ipv4:" + ",".join(f"{socket.gethostbyname(host)}:{port}" for host, port in places)
channel = grpc.insecure_channel(target, OPTIONS)


def call(method: str, request: object) -> Any:
    """Try again when gRPC has given up.  On a new channel, a balancer can choose another node."""
    global channel
    attempt = 1
    while True:
        try:
            send = getattr(log_pb2_grpc.LogStub(channel), method)
            return send(request, metadata=[("distlog-route", "leader")])
        except grpc.RpcError as error:
            if attempt == 5 or error.code().name not in RETRIED:
                raise
        attempt += 1
        channel.close()
        channel = grpc.insecure_channel(target, OPTIONS)


# With a producer id and a sequence number, the leader deduplicates a retried request.
producer = call("OpenProducer", log_pb2.OpenProducerRequest())
for sequence, line in enumerate(sys.stdin.buffer):
    request = log_pb2.ProduceRequest(
        record=line.rstrip(b"\n"),
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        sequence=sequence,
    )
    offset = call("Produce", request).offset
    print(offset, call("Consume", log_pb2.ConsumeRequest(offset=offset)).record, flush=True)

"""Append each line of standard input to the topic `default`, with plain gRPC.

The arguments are the addresses of the nodes.  Each record is read back.
"""

import sys
import time
from typing import Any

import grpc

from distlog.api.log.v1 import log_pb2, log_pb2_grpc

# NOT_LEADER; no leader, or no connection; OUTCOME_UNKNOWN; no answer.
RETRIED = {"FAILED_PRECONDITION", "UNAVAILABLE", "ABORTED", "DEADLINE_EXCEEDED"}


class Leader:
    """Sends calls to the leader, and finds it again after a failure."""

    def __init__(self, addresses: list[str]) -> None:
        self.addresses = addresses
        self.channel = grpc.insecure_channel(addresses[0])

    def call(self, method: str, request: object) -> Any:
        deadline = time.monotonic() + 30
        while True:
            try:
                return getattr(log_pb2_grpc.LogStub(self.channel), method)(request, timeout=5)
            except grpc.RpcError as error:
                if error.code().name not in RETRIED or time.monotonic() > deadline:
                    raise
            time.sleep(0.1)
            if address := self.find():
                self.channel.close()
                self.channel = grpc.insecure_channel(address)

    def find(self) -> str | None:
        """Ask the nodes in turn who leads.  During an election, none of them knows."""
        for address in self.addresses:
            with grpc.insecure_channel(address) as channel:
                stub = log_pb2_grpc.LogStub(channel)
                try:
                    servers = stub.GetServers(log_pb2.GetServersRequest(), timeout=1).servers
                except grpc.RpcError:
                    continue
            for server in servers:
                if server.is_leader and server.connected:
                    return str(server.rpc_addr)
        return None


leader = Leader(sys.argv[1:])
# With a producer id and a sequence number, the leader recognises a repeated request.
producer = leader.call("OpenProducer", log_pb2.OpenProducerRequest())
for sequence, line in enumerate(sys.stdin.buffer):
    request = log_pb2.ProduceRequest(
        record=line.rstrip(b"\n"),
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        sequence=sequence,
    )
    offset = leader.call("Produce", request).offset
    print(offset, leader.call("Consume", log_pb2.ConsumeRequest(offset=offset)).record, flush=True)

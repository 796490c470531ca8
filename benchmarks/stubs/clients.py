"""The clients of the loads: one in Go, and one in Python."""

import asyncio
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import grpc.aio

from benchmarks.harness.pages import ROOT
from distlog.api.log.v1 import log_pb2

GO_BUILD = ROOT / "build" / "stubs"
ETCD = "etcd"


class Load(NamedTuple):
    """What the clients do."""

    label: str
    call: str
    callers: int
    size: int = 100
    connections: int = 1
    # "tls", "relayed" and "python" change the way; the default is Go at the leader.
    way: str = ""


class Target(NamedTuple):
    """The node that a load calls."""

    # The name of the node's system, as in the tables.
    system: str
    address: str
    # The process of the leader.
    pid: int
    # The directory of the certificates; "" without TLS.
    pki: str = ""


class GoClient:
    """The process of the Go client, which keeps its connections between loads."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def run(self, load: Load, target: Target, seconds: float) -> tuple[int, float]:
        """Return the number of records, and the seconds that they took."""
        order = {
            "Address": target.address,
            "IsEtcd": target.system == ETCD,
            "Connections": load.connections,
            "Pki": target.pki,
            "Call": load.call,
            "Callers": load.callers,
            "Size": load.size,
            "IsRelayed": load.way == "relayed",
            "Seconds": seconds,
        }
        assert self._process.stdout is not None
        print(json.dumps(order), file=self._process.stdin, flush=True)
        if not (answer := self._process.stdout.readline()):
            raise SystemExit(f"the Go client has failed at {target.system}: {load.label}")
        count, taken_s = answer.split()
        return int(count), float(taken_s)


@contextmanager
def go_client() -> Iterator[GoClient]:
    """Build and start the Go client."""
    shutil.copytree(Path(__file__).with_name("go"), GO_BUILD, dirs_exist_ok=True)
    subprocess.run(["go", "build", "-mod=mod", "-buildvcs=false"], cwd=GO_BUILD, check=True)
    pipe = subprocess.PIPE
    with subprocess.Popen([GO_BUILD / "load"], stdin=pipe, stdout=pipe, text=True) as process:
        yield GoClient(process)


async def python_writes(load: Load, target: Target, seconds: float) -> tuple[int, float]:
    """As `GoClient.run`, for single writes by `grpc.aio`."""
    value = os.urandom(load.size)
    path = "/log.v1.Log/Produce"
    request = log_pb2.ProduceRequest(record=value).SerializeToString()
    if target.system == ETCD:
        # A PutRequest has the key and the value in the same fields as a header.
        path = "/etcdserverpb.KV/Put"
        request = log_pb2.Header(name="python", value=value).SerializeToString()

    async def call_until(end_s: float) -> int:
        count = 0
        while not count or time.perf_counter() < end_s:
            await write(request)
            count += 1
        return count

    async with grpc.aio.insecure_channel(target.address) as channel:
        write = channel.unary_unary(path)
        await write(request)
        began_s = time.perf_counter()
        counts = await asyncio.gather(*(call_until(began_s + seconds) for _ in range(load.callers)))
        return sum(counts), time.perf_counter() - began_s

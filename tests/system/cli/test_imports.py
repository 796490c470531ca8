"""Clients and short commands load no slow library that they do not need."""

import asyncio
import subprocess
import sys

from tests.system.conftest import MakeCluster

SLOW = {
    "avro",
    "casbin",
    "cryptography",
    "fastavro",
    "grpc_tools.protoc",
    "h2",
    "jsonschema",
    "jwt",
    "msgspec",
    "numpy",
    "opentelemetry",
    "prometheus_client",
    "pyarrow",
    "pysyncobj",
    "starlette",
    "uvicorn",
    "uvloop",
}
SENDER = """
import sys, distlog

with distlog.SyncClient(sys.argv[1]) as client:
    client.produce(b"task", key=b"k", headers=[("id", b"1")])
"""
COMPRESSING_SENDER = """
import sys, distlog

with distlog.SyncClient(sys.argv[1]) as client:
    with client.producer(compression="zstd") as producer:
        producer.produce_batch([b"%d" % number for number in range(1000)])
"""
LINES = [f"{number:0100}\n" for number in range(2000)]


def run(*arguments: str, text: str = "") -> tuple[str, set[str]]:
    """Run Python.  Return its output, and the slow libraries that it has imported."""
    command = [sys.executable, "-X", "importtime", *arguments]
    done = subprocess.run(command, input=text, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    return done.stdout, imported & SLOW


def test_only_large_kafka_batches_load_a_slow_library(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(["n1"])
    cluster.start()
    asyncio.run(cluster.leader())
    address = cluster["n1"].address
    assert run("-c", SENDER, address) == ("", set())
    produce = ("-m", "distlog", "produce", "--server", address)
    consume = ("-m", "distlog", "consume", "--server", address)
    _, imported = run(*produce, text="".join(LINES))
    assert imported == set()
    assert run(*consume, "--last", "2") == ("".join(LINES[-2:]), set())
    assert run("-c", COMPRESSING_SENDER, address) == ("", {"numpy"})
    assert run(*consume, "--last", "2") == ("998\n999\n", set())


def test_node_loads_numpy_at_its_start() -> None:
    _, imported = run("-c", "import distlog.node.serve")
    assert "numpy" in imported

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
        # The client's thread compresses while the program runs on, so it must import nothing.
        assert "numpy" in sys.modules
        producer.produce_batch([b"%d" % number for number in range(1000)])
"""
LONG_READER = """
import os, sys, distlog
from distlog.base import lazy_numpy

with distlog.SyncClient(sys.argv[1]) as client:
    client.create_topic("long", exist_ok=True)
    with client.producer("long") as producer:
        producer.produce_batch([distlog.NewRecord(b"%d" % at, b"k") for at in range(1000)])
    first = list(client.consume("long", end="latest"))
    assert "numpy" not in sys.modules
    lazy_numpy.IMPORT_S = 0
    if sys.argv[2] == "table":
        assert client.table("long")[b"k"] == b"999"
    elif sys.argv[2] == "filter":
        # Only a Kafka batch filters its records one by one.
        batch = next(client.consume("followed").batches()).within(range(1 << 62))
        assert next(batch.records()).key == b"0"
    elif sys.argv[2] == "group":
        with client.consume("long", group="long") as records:
            assert records.take(1) == first[:1]
    else:
        assert next(client.consume("long")) == first[0]
    # The program never meets half a module.
    assert sys.modules["numpy"].isscalar(1)
    if not (pid := os.fork()):
        os._exit(int(lazy_numpy.np.arange(3).sum()))
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 3
    assert list(client.consume("long", end="latest")) == first
"""
FOLLOWING_TABLE = """
import sys, distlog

with distlog.SyncClient(sys.argv[1]) as client:
    client.create_topic("followed")
    table = client.table("followed")
    changes = table.changes()
    # A tombstone makes this a Kafka batch, which the table decodes in the client's thread.
    with client.transaction() as transaction:
        for number in range(1000):
            transaction.produce("followed", b"v" if number else None, key=b"%d" % number)
    while next(changes).key != b"999":
        pass
"""
LINES = [f"{number:0100}\n" for number in range(2000)]


def run(*arguments: str, text: str = "") -> tuple[str, set[str]]:
    """Run Python.  Return its output, and the slow libraries that it has imported."""
    command = [sys.executable, "-X", "importtime", *arguments]
    done = subprocess.run(command, input=text, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    return done.stdout, imported & SLOW


def test_only_compression_and_long_reads_load_numpy(make_cluster: MakeCluster) -> None:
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
    assert run("-c", FOLLOWING_TABLE, address) == ("", set())
    for reader in "consumer", "filter", "group", "table":
        assert run("-c", LONG_READER, address, reader) == ("", {"numpy"})


def test_node_loads_numpy_at_its_start() -> None:
    _, imported = run("-c", "import distlog.node.serve")
    assert "numpy" in imported

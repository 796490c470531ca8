"""Steps and whole stories that the tests of several providers share."""

import re
import traceback
from random import Random

import pytest

from distlog.client import Client
from distlog.errors import ObjectStoreFailed
from tests.support.console import Api
from tests.support.process_cluster import until
from tests.support.release_data import unpack
from tests.support.stored_clusters import load_objects
from tests.support.stores import KEYS, store_at
from tests.system.commands import run

TIERED = {"remote.storage.enable": "true", "local.retention.bytes": 0, "segment.bytes": 65536}
NOISE = Random(0).randbytes(30_000)
# No value can be compressed.  They overlap, so that the stored data of a release is small.
VALUES = [NOISE[start : start + 20_000] for start in range(0, 10_000, 1000)]
QUICK = (
    "--retention-interval-s=0.1",
    "--object-store-sweep-interval-s=0.2",
    "--checkpoint-interval-s=0.5",
)
CALLS = {
    "put": lambda store: store.put("key", [b"x"]),
    "get": lambda store: store.get("key", 0, 1),
    "list": lambda store: store.list(""),
    "delete": lambda store: store.delete("key"),
}


def failure_of(store, action, secret):
    """Return the error of a call, whose traceback must not show the secret."""
    with pytest.raises(ObjectStoreFailed) as raised:
        CALLS[action](store)
    assert secret not in "".join(traceback.format_exception(raised.value))
    return raised.value


def one_node(make_cluster, url, *flags):
    cluster = make_cluster(["n1"], *QUICK, *flags)
    cluster.serve_console()
    node = cluster["n1"]
    node.variables |= KEYS | {"DISTLOG_OBJECT_STORE": url}
    return node


async def write(node, topic="events", values=VALUES, configs=TIERED):
    async with Client(node.address) as client:
        await client.create_topic(topic, configs=configs)
        for value in values:
            await client.produce(value, topic=topic)


async def read(node, topic="events"):
    async with Client(node.address) as client, client.consume(topic, end="latest") as records:
        return [each.value async for each in records]


async def until_dropped(node):
    async def has_only_active_segments():
        logs = node.data_dir.glob("groups/0/topics/*")
        return all(len(list(each.glob("*.log"))) <= 1 for each in logs)

    await until(has_only_active_segments, "the node drops its copies")


async def until_swept(url):
    async def has_no_segments():
        return not any("/0/" in key for key, _ in store_at(url).list(""))

    await until(has_no_segments, "the leader deletes the objects")


async def until_logged(node, pattern):
    async def search():
        return re.search(pattern, node.says())

    return await until(search, f"the node logs {pattern}")


async def check_reports(make_cluster, url, credentials, remedy, secret):
    """The log, the console and the commands all give the remedy, and none shows the secret."""
    node = one_node(make_cluster, url, "--log-level=debug")
    node.variables |= credentials
    node.start()
    await write(node)
    await until_logged(node, remedy)
    reports = [str(Api(node.console_url).get("cluster/findings"))]
    for command in (["doctor"], ["backup", url]):
        environment = credentials | {"DISTLOG_DEBUG": "1"}
        done = await run(*command, "--server", node.address, variables=environment)
        assert done.status != 0
        reports.append(" ".join(done.output.decode().split()) + done.errors)
    for report in (*reports, node.says()):
        assert remedy in report
        assert secret not in report


async def check_doubled_history_stays(make_cluster, endpoint, directory):
    """0.6.0 has archived below a doubled path.  This version goes on, and advises a better URL."""
    node = one_node(make_cluster, f"s3://tests/old?endpoint={endpoint}/tests")
    advised = f"s3://tests/tests/old?endpoint={endpoint}"
    node.place(unpack("0.6.0", "doubled", directory) / "n1")
    load_objects(store_at(advised), directory / "bucket" / "tests" / "old")
    node.start()
    await write(node, "later")
    await until_dropped(node)
    assert await read(node) == VALUES
    await until_logged(node, re.escape(f" {advised} "))
    assert advised in (await run("doctor", "--server", node.address)).output.decode().split()
    await node.terminate()

    node.variables["DISTLOG_OBJECT_STORE"] = advised
    node.start()
    assert await read(node) == await read(node, "later") == VALUES
    async with Client(node.address) as client:
        await client.delete_topic("events")
        await client.delete_topic("later")
    await until_swept(advised)
    assert b"object store" not in (await run("doctor", "--server", node.address)).output


async def check_doubled_path_gets_no_history(make_cluster, url):
    """`url` is right, and ends with its endpoint."""
    node = one_node(make_cluster, f"{url}/tests")
    node.start()
    await write(node)
    await until_logged(node, "the endpoint seems to name the bucket")
    await node.terminate()
    node.variables["DISTLOG_OBJECT_STORE"] = url
    node.start()
    await until_dropped(node)
    assert await read(node) == VALUES

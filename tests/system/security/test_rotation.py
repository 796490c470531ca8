"""Real nodes and correct clients go on while the authority is replaced as the manual says."""

import asyncio
import itertools
import shutil
import signal
from pathlib import Path

import pytest

from distlog.client import Client
from distlog.client.tls import tls_credentials
from distlog.errors import ShardUnavailable, TopicNotFound, Unreachable
from tests.support.authorities import Pki
from tests.support.process_cluster import NODE_IDS, until
from tests.system.commands import running

DROPPED = "a CA is no longer trusted"


class Rotation:
    """The files of a cluster and of its client `app`, and the three steps of a rotation."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.directory = directory
        self.old = Pki(directory / "old", "old")
        self.new = Pki(directory / "new", "new")
        self.trust(self.old)
        self.issue(self.old)
        cluster.secure(directory, "app")

    def trust(self, *authorities):
        staged = self.directory / "ca.new"
        staged.write_bytes(b"".join(Path(each.ca).read_bytes() for each in authorities))
        staged.replace(self.directory / "ca.pem")

    def issue(self, pki):
        nodes = [pki.node(node.node_id, hosts=[node.host]) for node in self.cluster]
        for paths in (*nodes, pki.client("app")):
            shutil.copy(paths.key, self.directory)
            shutil.copy(paths.cert, self.directory)

    async def reload(self, count):
        async def has_reloaded():
            return all(node.says().count("certificates renewed") >= count for node in self.cluster)

        for node in self.cluster:
            node.signal(signal.SIGHUP)
        await until(has_reloaded, "all nodes have the new files")

    async def renew(self):
        self.trust(self.old, self.new)
        await self.reload(1)
        self.issue(self.new)
        await self.reload(2)
        assert not any(DROPPED in node.says() for node in self.cluster)

    async def drop_old(self):
        self.trust(self.new)
        await self.reload(3)

        async def have_dropped():
            return all(node.says().count(DROPPED) == 1 for node in self.cluster)

        await until(have_dropped, "each node drops the old authority once")


@pytest.mark.parametrize(("node_ids", "shards"), [(NODE_IDS, 1), (["n1"], 2)])
async def test_rotation_fails_no_write(make_cluster, tmp_path, node_ids, shards):
    cluster = make_cluster(node_ids, shards=shards)
    rotation = Rotation(cluster, tmp_path / "pki")
    stolen = rotation.old.client("thief")
    credentials = tls_credentials(str(rotation.directory / "ca.pem"), stolen.cert, stolen.key)
    cluster.start()
    await cluster.all_ready()
    written = []

    async def write():
        for number in itertools.count():
            await client.produce("t", b"%d" % number)
            written.append(b"%d" % number)

    async def more_writes():
        goal = len(written) + 20

        async def has_written():
            return writing.done() or len(written) >= goal

        await until(has_written, "the client writes")
        assert not writing.done(), writing.result()

    async with (
        Client(cluster.addresses, credentials=cluster.credentials) as client,
        Client(cluster.addresses, credentials=credentials, timeout_s=1) as thief,
    ):
        await client.create_topic("t", shards=shards - 1)
        async with client.consume("t") as records:
            writing = asyncio.create_task(write())
            await more_writes()
            read = [(await anext(records)).value]
            await rotation.renew()
            await more_writes()
            await until(lambda: thief.describe_topic("t"), "the old authority still counts")
            await rotation.drop_old()
            await more_writes()
            writing.cancel()
            read += [(await anext(records)).value for _ in written[1:]]
        assert read == written
        with pytest.raises((Unreachable, ShardUnavailable), match="wants a certificate"):
            await thief.describe_topic("t")
        await client.create_topic("later", shards=shards - 1)
    assert not any('"level": "error"' in node.says() for node in cluster)


async def test_mirror_follows_its_certificate(make_cluster, tmp_path):
    source = make_cluster(["n1"])
    standby = make_cluster(["n1"])
    rotation = Rotation(source, tmp_path / "pki")
    brokers = source.serve_kafka()
    properties = tmp_path / "source.properties"
    properties.write_text(
        "security.protocol=SSL\n"
        f"ssl.ca.location={rotation.directory}/ca.pem\n"
        f"ssl.certificate.location={rotation.directory}/app.pem\n"
        f"ssl.key.location={rotation.directory}/app.key\n"
    )
    for cluster in (source, standby):
        cluster.start()
    for cluster in (source, standby):
        await cluster.all_ready()
    arguments = brokers, "--source-config", str(properties), "--server", standby.addresses

    async def copy(value):
        async def has_arrived():
            try:
                return value in [each.value async for each in copied.consume("t", end="latest")]
            except TopicNotFound:
                return False

        await client.produce("t", value)
        await until(has_arrived, f"the mirror copies {value}")

    async def has_only_new_clients():
        # The admin client, and the consumers of records and of offsets, have one such thread each.
        return mirror.thread_names().count("rdk:main") <= 3

    async with (
        Client(source.addresses, credentials=source.credentials) as client,
        Client(standby.addresses) as copied,
    ):
        await client.create_topic("t")
        async with running("mirror", *arguments, "--topics", "t") as mirror:
            await copy(b"before")
            # A key that does not fit its certificate must not end the command.
            shutil.copy(rotation.new.client("app").key, rotation.directory)
            await mirror.wait_for_remark("the new TLS files are not in use yet")
            await copy(b"meanwhile")
            await rotation.renew()
            await rotation.drop_old()
            await copy(b"after")
            await until(has_only_new_clients, "the old clients have ended")
            mirror.interrupt()
            assert (await mirror.finish()).status == 0
        values = [each.value async for each in copied.consume("t", end="latest")]
        assert values == [b"before", b"meanwhile", b"after"]

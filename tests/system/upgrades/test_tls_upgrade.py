"""Three released nodes with TLS, passwords and rules are upgraded by the changelog's steps.

Clients of both releases and of Kafka write all the time, and one node goes back in between.
"""

import asyncio
import json
import ssl
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from confluent_kafka import Producer

from distlog import Client
from distlog.base.levels import BASE_LEVEL, HIGHEST_LEVEL
from distlog.base.version import __version__
from distlog.client.tls import tls_credentials
from distlog.errors import NotAuthorized
from tests.support.process_cluster import environment, tls_flags, until
from tests.support.prometheus import get
from tests.support.released import LAST_RELEASE, RELEASES, variables
from tests.system.commands import run_in_new_interpreter

PROGRAM = Path(__file__).with_name("secured_client.py")
PASSWORD = "a password for all users"
TOPICS = ("app-old", "app-new", "app-password", "app-certificate")


class Operator:
    """Runs the commands of the last release as `admin`."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.pki = directory / "pki"
        self.password_file = directory / "password"
        self.password_file.touch(0o600)
        self.password_file.write_text(PASSWORD)
        self.old = variables(RELEASES[LAST_RELEASE].source)
        self.has_passwords = False

    async def run(self, *arguments, is_old=True):
        flags = ["--server", self.cluster.addresses, *tls_flags(self.pki, "admin")]
        login = {"DISTLOG_LOGIN": "admin", "DISTLOG_PASSWORD_FILE": str(self.password_file)}
        given = (self.old if is_old else {}) | (login if self.has_passwords else {})
        finished = await run_in_new_interpreter(*arguments, *flags, variables=given)
        assert finished.status == 0, finished

    async def install(self, *, has_passwords):
        """Start the last release.  With `has_passwords`, gRPC ignores certificates."""
        cluster = self.cluster
        names = "--nodes", "n1,n2,n3", "--clients", "admin,app,prometheus"
        arguments = "certs", str(self.pki), *names, "--hosts", cluster["n1"].host
        assert (await run_in_new_interpreter(*arguments, variables=self.old)).status == 0
        cluster.secure(self.pki, "admin")
        for node in cluster:
            node.variables = self.old
            node.arguments += ["--http-listen", node.http_address]
        cluster.start()
        await cluster.all_ready()
        await self.run("acl", "add", "admin", "*", "*")
        await self.run("acl", "add", "app", "produce,consume", "app-*")
        await self.run("acl", "add", "app", "consume", "group:app-*")
        for user in "admin", "app":
            await self.run("user", "add", user, "--new-password-file", str(self.password_file))
        if has_passwords:
            await cluster.terminate()
            for node in cluster:
                node.arguments += ["--client-certificates", "none"]
            cluster.start()
            self.has_passwords = True
            await self.all_ready()

    def files(self, name):
        return tls_flags(self.pki, name)[1::2]

    def login(self, name):
        return {"user": name, "password": PASSWORD} if self.has_passwords else {}

    def client(self, name):
        credentials = tls_credentials(*self.files(name))
        return Client(self.cluster.addresses, credentials=credentials, **self.login(name))

    async def pages(self, path):
        ca, cert, key = self.files("prometheus")
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(cert, key)
        return [await get(node.http_address, path, context) for node in self.cluster]

    async def all_ready(self):
        async def are_ready():
            return {status for status, _ in await self.pages("/readyz")} == {200}

        await until(are_ready, "all nodes are ready", timeout_s=60)

    async def levels(self):
        return {json.loads(page)["level"] for _, page in await self.pages("/status")}

    async def restart(self, node_id, *, is_old=False):
        await self.cluster.terminate(node_id)
        self.cluster[node_id].variables = self.old if is_old else {}
        await asyncio.to_thread(self.cluster[node_id].start)
        await self.all_ready()


@asynccontextmanager
async def python_client(operator, topic, version):
    options = json.dumps({"tls": operator.files("app"), **operator.login("app")})
    command = sys.executable, PROGRAM, topic, operator.cluster.addresses, options
    env = environment() | (operator.old if version == LAST_RELEASE else {})
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, env=env)
    try:
        yield
        process.stdin.close()
        assert (await process.stdout.read()).decode().strip() == version
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@asynccontextmanager
async def kafka_client(operator, topic, settings):
    producer = Producer({"enable.idempotence": True, "log_level": 0, **settings})
    values = []

    async def write():
        while True:
            values.append(b"%d" % len(values))
            producer.produce(topic, values[-1])
            await asyncio.to_thread(producer.poll, 0.02)

    writing = asyncio.create_task(write())
    try:
        yield
    finally:
        writing.cancel()
    assert not await asyncio.to_thread(producer.flush, 30)
    async with operator.client("app") as client:
        assert [record.value async for record in client.consume(topic, end="latest")] == values


def all_clients(operator, brokers):
    ca, cert, key = operator.files("app")
    common = {"bootstrap.servers": brokers, "ssl.ca.location": ca}
    password = {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512"}
    password |= {"sasl.username": "app", "sasl.password": PASSWORD}
    certificate = {"security.protocol": "SSL"}
    certificate |= {"ssl.certificate.location": cert, "ssl.key.location": key}
    yield python_client(operator, "app-old", LAST_RELEASE)
    yield python_client(operator, "app-new", __version__)
    yield kafka_client(operator, "app-password", common | password)
    yield kafka_client(operator, "app-certificate", common | certificate)


async def advance(admin):
    """Wait until each client has written some more."""
    for topic in TOPICS:
        goal = (await admin.describe_topic(topic)).record_count + 10

        async def has_written(topic=topic, goal=goal):
            return (await admin.describe_topic(topic)).record_count >= goal

        await until(has_written, f"{topic} gets records", timeout_s=60)


@pytest.mark.full
@pytest.mark.timeout(400)
@pytest.mark.parametrize("has_passwords", [False, True])
async def test_upgrade_with_tls_trips_no_guard(make_cluster, tmp_path, has_passwords):
    cluster = make_cluster(("n1", "n2", "n3"), "--kafka-client-certificates", "optional")
    brokers = cluster.serve_kafka()
    operator = Operator(cluster, tmp_path)
    await operator.install(has_passwords=has_passwords)

    async def have_risen():
        return await operator.levels() == {HIGHEST_LEVEL}

    async with operator.client("admin") as admin, AsyncExitStack() as clients:
        for topic in (*TOPICS, "secret"):
            await admin.create_topic(topic)
        for client in all_clients(operator, brokers):
            await clients.enter_async_context(client)
        await advance(admin)
        await operator.run("acl", "add", "prometheus", "describe", "cluster:*")
        (tmp_path / "backups").mkdir()
        await operator.run("backup", str(tmp_path / "backups"))
        for node_id, is_old in ("n1", False), ("n2", False), ("n1", True), ("n3", False):
            await operator.restart(node_id, is_old=is_old)
            # So each version leads beside the other, and a leader stops.
            await admin.transfer_leadership(node_id)
            await advance(admin)
            assert max(await operator.levels()) <= BASE_LEVEL
        await operator.restart("n1")
        await until(have_risen, "all nodes reach the level")
        await operator.run("acl", "add", "app", "consume", "secret", "--deny", is_old=False)
        await advance(admin)
    async with operator.client("app") as app:
        with pytest.raises(NotAuthorized, match="denies"):
            await app.read("secret", 0)
    for _, page in await operator.pages("/metrics"):
        assert 'topic="secret"' in page
    for node in cluster:
        assert '"level": "error"' not in node.says()
    await operator.run("doctor", is_old=False)

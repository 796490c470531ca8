"""Five clients write and read with short-lived tokens.

`make test-with PROGRAM=clients` runs this.

Meanwhile the issuer changes its key, and goes down.

Each load writes rising numbers to a topic of its own, and reads them in a group.
Any error that reaches the program fails the test.
"""

import asyncio
import itertools
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

import aiokafka
import aiokafka.abc
import confluent_kafka
import grpc.aio
import kafka
import kafka.net.sasl.oauth
import pytest
from joserfc.jwk import ECKey

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.api.login import token_metadata
from distlog.client import Client, Job, Rule, SyncClient
from distlog.client.tls import tls_credentials
from distlog.client.transport.login import seconds_left
from distlog.security.issuer_keys import LOOKUP_PAUSE_S
from tests.clients.installing import java_with_tokens
from tests.support.authorities import Pki
from tests.support.commands import distlog
from tests.support.issuer import GROUP, SECRET, Issuer, running_issuer
from tests.support.process_cluster import NODE_IDS, ProcessCluster, until
from tests.support.tokens import signed

# librdkafka logs in again after 90 % of a token's time.  It fetches the next token after 80 %, but
# on a timer that fires once a second.  With a time of 10 s or less, it may thus log in with the old
# token again, and then renew only milliseconds before the end.
LIFETIME_S = 20
STEP_COUNT = 10
STEP_S = 0.05
TIMEOUT_S = 90.0


@dataclass
class Run:
    cluster: ProcessCluster
    bootstrap: str
    ca: str
    issuer: Issuer
    is_over: threading.Event = field(default_factory=threading.Event)
    # The last token of each client, as a library for OAuth would keep it.
    tokens: dict[str, str] = field(default_factory=dict)

    def token(self, name: str) -> str:
        if "/token" not in self.issuer.down:
            self.tokens[name] = self.issuer.token(name)
        return self.tokens[name]

    def pump(self, write, read) -> int:
        """Write until the run is over, and read everything back in order.

        Return the number of records.
        """
        written = 0
        got = []
        while not self.is_over.wait(STEP_S):
            for number in range(written, written := written + STEP_COUNT):
                write(b"%d" % number)
            got += read(0)
        for _ in range(int(TIMEOUT_S)):
            got += read(1) if len(got) < written else ()
        assert got == [b"%d" % number for number in range(written)]
        return written


def with_librdkafka(run: Run, topic: str) -> int:
    errors = []
    settings = {
        "bootstrap.servers": run.bootstrap,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": run.ca,
        "sasl.mechanism": "OAUTHBEARER",
        "sasl.oauthbearer.method": "oidc",
        "sasl.oauthbearer.token.endpoint.url": run.issuer.token_url,
        "sasl.oauthbearer.client.id": topic,
        "sasl.oauthbearer.client.secret": SECRET,
        "error_cb": errors.append,
    }
    producer = confluent_kafka.Producer({**settings, "enable.idempotence": True})
    consumer = confluent_kafka.Consumer(
        {**settings, "group.id": topic, "auto.offset.reset": "earliest"}
    )
    consumer.subscribe([topic])

    def read(timeout_s: float) -> list[bytes]:
        producer.poll(0)
        return [each.value() for each in consumer.consume(10_000, timeout_s)]

    count = run.pump(partial(producer.produce, topic), read)
    consumer.close()
    assert producer.flush(TIMEOUT_S) == 0
    assert errors == []
    return count


def with_kafka_python(run: Run, topic: str) -> int:
    class Provider(kafka.net.sasl.oauth.AbstractTokenProvider):
        def token(self) -> str:
            return run.token(topic)

    settings = {
        "bootstrap_servers": run.bootstrap,
        "security_protocol": "SASL_SSL",
        "ssl_cafile": run.ca,
        "sasl_mechanism": "OAUTHBEARER",
        "sasl_oauth_token_provider": Provider(),
    }
    producer = kafka.KafkaProducer(**settings)
    consumer = kafka.KafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **settings)

    def read(timeout_s: float) -> list[bytes]:
        found = consumer.poll(1000 * timeout_s or 10, 10_000)
        return [each.value for records in found.values() for each in records]

    count = run.pump(partial(producer.send, topic), read)
    producer.close()
    consumer.close()
    return count


def with_aiokafka(run: Run, topic: str) -> int:
    """It cannot log in again, so it loses its connections, and sends again."""

    class Provider(aiokafka.abc.AbstractTokenProvider):
        async def token(self) -> str:
            return await asyncio.to_thread(run.token, topic)

    settings = {
        "bootstrap_servers": run.bootstrap,
        "security_protocol": "SASL_SSL",
        "ssl_context": ssl.create_default_context(cafile=run.ca),
        "sasl_mechanism": "OAUTHBEARER",
        "sasl_oauth_token_provider": Provider(),
    }

    async def main() -> int:
        async with (
            aiokafka.AIOKafkaProducer(enable_idempotence=True, **settings) as producer,
            aiokafka.AIOKafkaConsumer(
                topic, group_id=topic, auto_offset_reset="earliest", **settings
            ) as consumer,
        ):
            call = partial(asyncio.run_coroutine_threadsafe, loop=asyncio.get_running_loop())

            def read(timeout_s: float) -> list[bytes]:
                found = call(consumer.getmany(timeout_ms=1000 * timeout_s)).result()
                return [each.value for records in found.values() for each in records]

            def write(value: bytes) -> None:
                call(producer.send(topic, value)).result()

            return await asyncio.to_thread(run.pump, write, read)

    return asyncio.run(main())


def with_java(program: list[str], run: Run, topic: str) -> int:
    command = [*program, run.bootstrap, run.ca, run.issuer.token_url, topic]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            run.is_over.wait()
            output, _ = process.communicate(timeout=TIMEOUT_S)
        finally:
            process.kill()
    assert process.returncode == 0
    count, renewal_count = map(int, output.split())
    assert renewal_count >= 2
    return count


def with_distlog(run: Run, topic: str) -> int:
    """A producer, single writes, a group and a queue.

    The function fails while the issuer is down.
    """

    async def main() -> int:
        token = partial(run.issuer.token, topic)
        credentials = tls_credentials(run.ca)
        numbers = itertools.count()
        async with Client(run.cluster.addresses, credentials=credentials, token=token) as client:

            async def write() -> None:
                async with client.producer(topic) as producer:
                    while not await asyncio.to_thread(run.is_over.wait, STEP_S):
                        for _ in range(STEP_COUNT - 1):
                            await producer.produce(b"%d" % next(numbers))
                        await producer.flush()
                        await client.produce(topic, b"%d" % next(numbers))
                await client.produce(topic, b"end")

            async def read(source) -> list[bytes]:
                got = []
                async with source as opened:
                    async for each in opened:
                        if each.value == b"end":
                            return got
                        got.append(each.value)
                        if isinstance(each, Job):
                            each.accept()
                raise AssertionError("the end is missing")

            group = client.consume(topic, group=topic)
            queue = client.queue(topic, group="jobs")
            _, got, done = await asyncio.gather(write(), read(group), read(queue))
        assert got == sorted(done, key=int) == [b"%d" % each for each in range(next(numbers))]
        return len(got)

    return asyncio.run(main())


def test_clients_renew_through_rotation_and_outage(make_cluster, tmp_path):
    loads = {
        "librdkafka": with_librdkafka,
        "kafka-python": with_kafka_python,
        "aiokafka": with_aiokafka,
        "java": partial(with_java, java_with_tokens()),
        "distlog": with_distlog,
    }
    pki = Pki(tmp_path / "pki")
    with running_issuer(LIFETIME_S, "RS256") as issuer, ThreadPoolExecutor(len(loads)) as pool:
        flags = ["--client-certificates=none", "--kafka-client-certificates=optional"]
        cluster = make_cluster(NODE_IDS, *issuer.flags, *flags, "--acl-administrators=oidc:admin")
        for node in cluster:
            paths = pki.node(node.node_id, hosts=[node.host])
            node.arguments += ["--tls-cert", paths.cert, "--tls-key", paths.key, "--tls-ca", pki.ca]
        run = Run(cluster, cluster.serve_kafka(), pki.ca, issuer)
        cluster.start()
        login = {"credentials": tls_credentials(pki.ca), "token": partial(issuer.token, "admin")}
        with SyncClient(cluster.addresses, **login) as admin:
            admin.change_policy(add=[Rule(f"oidc-group:{GROUP}", "*", "*")])
            for name in loads:
                admin.create_topic(name)
            running = {name: pool.submit(load, run, name) for name, load in loads.items()}
            try:
                asyncio.run(disturb(run, admin, running, tmp_path / "token"))
            finally:
                run.is_over.set()
            counts = {name: each.result() for name, each in running.items()}
    print(counts, issuer.requests)
    for node in cluster:
        audit = (node.data_dir / "audit.log").read_text()
        assert audit.count("DENIED") == 1
        assert "eyJ" not in audit + node.says()


async def disturb(run: Run, admin: SyncClient, running, token_file) -> None:
    issuer = run.issuer

    async def have_written() -> bool:
        return all(
            load.done() or admin.describe_topic(name).high_watermark
            for name, load in running.items()
        )

    await until(have_written, "all clients write", timeout_s=TIMEOUT_S, interval_s=0.5)
    await outlive(issuer.token("admin"))
    issuer.rotate()
    # Nodes look for an unknown key only once a minute.
    for _ in range(int(LOOKUP_PAUSE_S) // LIFETIME_S + 2):
        await outlive(issuer.token("admin"))
    # Nodes outlast any outage with the keys that they have.  Clients need a token that lasts.
    del issuer.keys[0]
    last = issuer.token("admin")
    issuer.lifetime_s = 6 * LIFETIME_S
    await outlive(last)
    token_file.write_text(issuer.token("admin"))
    issuer.down = {"/token", "/keys", "/.well-known/openid-configuration"}
    # An unknown key makes each node ask the issuer.
    stranger = signed(ECKey.generate_key(auto_kid=True), iss=issuer.url, iat=time.time())
    for node in run.cluster:
        async with grpc.aio.secure_channel(node.address, tls_credentials(run.ca)) as channel:
            stub = log_pb2_grpc.LogStub(channel)
            metadata = token_metadata(stranger)
            with pytest.raises(grpc.aio.AioRpcError, match="could not fetch the token's key"):
                await stub.Consume(log_pb2.ConsumeRequest(), metadata=metadata)
    login = ("--server", run.cluster.addresses, "--tls-ca", run.ca, "--token-file", str(token_file))
    doctor = await distlog("doctor", *login)
    asked_count = issuer.requests["/token"]
    assert doctor.output.count(b"cannot fetch the keys") == 3, doctor

    async def have_renewals_failed() -> bool:
        return issuer.requests["/token"] >= asked_count + 8

    async def has_recovered() -> bool:
        return b"keys" not in (await distlog("doctor", *login)).output

    await until(have_renewals_failed, "clients ask for tokens", timeout_s=TIMEOUT_S)
    issuer.down = set()
    await until(has_recovered, "the nodes fetch the keys again", interval_s=2)


async def outlive(token: str) -> None:
    async def has_expired() -> bool:
        return not seconds_left(token, time.time())

    await until(has_expired, "a token expires")

"""librdkafka logs in at our own Kafka port, and each mistake gets its own error."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from distlog.errors import ConfigurationInvalid
from distlog.mirror.connecting import SourceLogin, SourceUnusable
from distlog.security.authorizer import Authorizer
from distlog.security.logins import Logins
from distlog.security.policy import Permission
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate, NoAudit
from tests.support.kafka_server import serving
from tests.support.one_node import StoppedClock, one_node
from tests.support.secured_server import secured
from tests.support.tokens import NOW_S, signed, tokens_of
from tests.unit.server.kafka.guarded import PASSWORD, guarded

ALICE = {"sasl.mechanism": "PLAIN", "sasl.username": "alice", "sasl.password": PASSWORD}
# The resolver refuses an empty label without asking a server.
DATA = Path(__file__).parent / "data"
PEM = "-----BEGIN CERTIFICATE----- hunter2 -----END CERTIFICATE-----"
NO_HOST = "a..invalid:9092"


def first_value(login: SourceLogin, topic: str) -> bytes:
    assert topic in login.admin().list_topics(timeout=20).topics
    with closing(login.consumer({})) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        return consumer.poll(20).value()


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512"])
async def test_password_logs_in_over_tls(tmp_path: Path, mechanism: str) -> None:
    async with one_node() as node, guarded(node, tmp_path) as source:
        await node.append(b"x", topic="orders")
        properties = {**ALICE, "sasl.mechanism": mechanism, "ssl.ca.location": source.ca}
        login = SourceLogin(f"SASL_SSL://{source.address}", properties, None)
        assert await asyncio.to_thread(first_value, login, "orders") == b"x"


@pytest.mark.slow
async def test_token_logs_in() -> None:
    async with one_node() as node:
        await node.append(b"x")
        clock = StoppedClock(NOW_S * 1000)
        tokens = tokens_of(clock)
        logins = Logins(
            node.log.users, None, bytes, tokens=tokens, allows_plaintext_passwords=True, clock=clock
        )
        node.put_rules([Permission("oidc:alice", "default", "consume")])
        authorizer = Authorizer()
        await follow_policy(node.log.policy, authorizer, is_strict=True)
        gate = Gate(authorizer, NoAudit(), bytes, logins=logins)
        async with serving(node, gate=gate) as source:
            properties = {"security.protocol": "SASL_PLAINTEXT"}
            login = SourceLogin(source.address, properties, f"echo {signed()}")
            assert await asyncio.to_thread(first_value, login, "default") == b"x"


@pytest.mark.slow
async def test_properties_cannot_write_to_the_source(capfd) -> None:
    properties = {
        "enable.auto.commit": "true",
        "topic.auto.commit.enable": "true",
        "enable.auto.offset.store": "true",
        "allow.auto.create.topics": "true",
        "metadata.broker.list": NO_HOST,
        "debug": "all",
    }

    def read_and_check(login: SourceLogin) -> None:
        assert first_value(login, "default") == b"x"
        assert login.admin().list_topics("new", timeout=20).topics["new"].error
        with closing(login.consumer({})) as consumer:
            assert consumer.committed([TopicPartition("default", 0)], 20)[0].offset < 0
            assert "new" not in consumer.list_topics(timeout=20).topics

    async with one_node() as node, serving(node) as source:
        await node.append(b"x")
        await asyncio.to_thread(read_and_check, SourceLogin(source.address, properties, None))
    assert capfd.readouterr() == ("", "")


@pytest.mark.slow
async def test_connection_failures_are_told_apart(tmp_path: Path, capfd) -> None:
    def refusal_of(login: SourceLogin) -> str:
        with pytest.raises(SourceUnusable) as refusal:
            login.admin()
        return str(refusal.value)

    def address_of(listener) -> str:
        return f"127.0.0.1:{listener.getsockname()[1]}"

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        # This listener stops last, because it waits for all tasks of the loop.
        grpc = await enter(secured())
        tls = await enter(guarded(await enter(one_node()), tmp_path))
        plain = await enter(serving(await enter(one_node())))
        other = await enter(await asyncio.start_server(hang_up, "127.0.0.1", 0))
        silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        plain.node.log.peers.kafka_address = address_of(closed)
        trusting = {**ALICE, "ssl.ca.location": tls.ca}
        cases = {
            "cannot be resolved": (NO_HOST, {}),
            "Connection refused": (address_of(closed), {}),
            "no answer in time": (address_of(silent), {}),
            "does not speak Kafka's protocol": (address_of(other.sockets[0]), {}),
            "client certificate": (f"127.0.0.1:{grpc.port}", trusting),
            "requires TLS": (tls.address, {}),
            "does not speak TLS": (plain.address, trusting),
            "untrusted": (tls.address, ALICE),
            "authentication failed": (tls.address, {**trusting, "sasl.password": "hunter2"}),
            "Java's escapes": (tls.address, {**trusting, "sasl.password": r"hunter2\="}),
            "does not accept SASL": (
                plain.address,
                {**ALICE, "security.protocol": "sasl_plaintext"},
            ),
            f"advertises, '{address_of(closed)}'": (plain.address, {}),
        }
        logins = {words: SourceLogin(*case, None) for words, case in cases.items()}
        # The library sleeps in the constructor, so this failure precedes the first request.
        logins["offers only"] = SourceLogin(
            tls.address, {"ssl.ca.location": tls.ca}, "echo hunter2"
        )
        # Each case waits for the timeout, so all run at once.
        with ThreadPoolExecutor(len(logins)) as pool:
            refusals = await asyncio.to_thread(list, pool.map(refusal_of, logins.values()))
    for words, refusal in zip(logins, refusals, strict=True):
        assert words in refusal
        assert "hunter2" not in refusal
    assert "FAIL|" not in capfd.readouterr().err
    refused = logins["Connection refused"]
    assert "refused" in refused.explain(KafkaException(KafkaError(KafkaError._TIMED_OUT)))
    assert "refused" not in refused.explain(KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED))


async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read(1)
    writer.close()


@pytest.mark.parametrize(
    ("properties", "command", "words"),
    [
        ({"sasl.pasword": "hunter2"}, None, "did you mean sasl.password"),
        ({"security.protocol": "hunter2"}, None, "security.protocol to one of"),
        ({"socket.keepalive.enable": "hunter2"}, None, "socket.keepalive.enable"),
        ({"broker.address.family": "hunter2"}, None, "family has an invalid value"),
        ({**ALICE, "sasl.mechanism": "hunter2"}, None, "sasl.mechanism to one of"),
        ({**ALICE, "security.protocol": "SSL"}, None, "to SASL_SSL"),
        ({**ALICE, "ssl.ca.location": "hunter2"}, None, "readable PEM file: No such file"),
        ({**ALICE, "ssl.ca.location": r"C\:hunter2"}, None, "without Java's escapes"),
        ({**ALICE, "ssl.keystore.key": PEM}, None, "inline PEM.* in ssl.key.location"),
        ({**ALICE, "ssl.ca.pem": PEM}, None, "inline PEM.* in ssl.ca.location"),
        ({**ALICE, "ssl.keystore.location": "hunter2"}, None, "PKCS#12 file: No such file"),
        ({**ALICE, "sasl.mechanism": "OAUTHBEARER"}, None, "needs --source-token-command"),
        (ALICE, "echo hunter2", "to OAUTHBEARER"),
        ({}, "false hunter2", "status 1"),
    ],
)
def test_wrong_login_is_refused_at_once(properties, command, words: str, capfd) -> None:
    with pytest.raises(ConfigurationInvalid, match=words) as refusal:
        SourceLogin(NO_HOST, properties, command).admin()
    assert "hunter2" not in str(refusal.value)
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("password", "words"),
    [("secret", "has an old cipher"), ("hunter2", "does not open"), (r"a\:b", "Java's escapes")],
)
def test_keystore_error_names_its_cause(password: str, words: str) -> None:
    """The file has a certificate under RC2, as Java 8 writes it, and no key."""
    keystore = {"ssl.keystore.location": str(DATA / "rc2.p12"), "ssl.keystore.password": password}
    with pytest.raises(ConfigurationInvalid, match=words):
        SourceLogin(NO_HOST, ALICE | keystore, None).admin()


@pytest.mark.parametrize("address", ["", "h:0", "h:65536", "h:hunter2", "kafka://a:hunter2@h:9092"])
def test_wrong_address_is_not_quoted(address: str) -> None:
    with pytest.raises(ConfigurationInvalid, match="must be HOST:PORT") as refusal:
        SourceLogin(address, {}, None)
    assert "hunter2" not in str(refusal.value)


def test_explanation_hides_secrets_that_a_broker_quotes() -> None:
    text = f"bad '{PASSWORD}'\nor {signed()} at https://a:b@issuer"
    error = KafkaError(KafkaError._AUTHENTICATION, text)
    explanation = SourceLogin(NO_HOST, ALICE, None).explain(error)
    assert explanation == "bad '***' or *** at https://***@issuer"

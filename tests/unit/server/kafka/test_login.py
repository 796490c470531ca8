"""Kafka logins: each mechanism with each client, with and without TLS, and failed logins."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.conn import ScramAuthenticator
from aiokafka.errors import KafkaConnectionError
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient
from kafka import KafkaConsumer

from distlog.cluster.shards.shards import Shards
from distlog.errors import NoLeader
from distlog.security.logins import ACCEPTED, REFUSED, UNANSWERED
from distlog.security.policy import Permission
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_protocol import SIZE, Key
from tests.support.kafka_server import TIMEOUT_S, Client, until
from tests.support.running import run_by
from tests.unit.server.kafka.guarded import PASSWORD, Guarded, run, said
from tests.unit.server.kafka.requests import metadata

pytestmark = pytest.mark.slow

MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")


@run_by(run, None, allows_plaintext_passwords=True)
async def test_user_removed_during_lag_changes_nothing(server: Guarded) -> None:
    node = server.node
    node.put_rules([Permission("alice", "*", "*")])
    client = await server.server.connect()
    await client.call(Key.SASL_HANDSHAKE, 1, {"mechanism": "PLAIN"})
    assert (await said(client, f"\0alice\0{PASSWORD}".encode())).error_code == Code.NONE
    node.calls["policy.catch_up"].before_next(lambda: node.add_user("alice", "another password"))
    answer = await client.call(
        Key.DELETE_TOPICS, 5, {"topic_names": ["orders"], "timeout": timedelta()}
    )
    assert answer.responses[0].error_code == Code.SASL_AUTHENTICATION_FAILED
    assert "orders" in node.topic_names


# --- Popular clients.  Each returns the topics that it sees ---------------------------------------


def by_librdkafka(server: Guarded, mechanism: str, password: str) -> Sequence[str]:
    admin = AdminClient(
        {
            "bootstrap.servers": server.address,
            "security.protocol": "sasl_ssl",
            "ssl.ca.location": server.ca,
            "sasl.mechanism": mechanism,
            "sasl.username": "alice",
            "sasl.password": password,
            "log_level": 0,
        }
    )
    problems: list[str] = []
    try:
        return list(admin.list_topics(timeout=TIMEOUT_S if password == PASSWORD else 2).topics)
    except KafkaException as error:
        problems.append(str(error))
    raise PermissionError(problems)


def by_kafka_python(server: Guarded, mechanism: str, password: str) -> Sequence[str]:
    consumer = KafkaConsumer(
        bootstrap_servers=server.address,
        security_protocol="SASL_SSL",
        ssl_cafile=server.ca,
        sasl_mechanism=mechanism,
        sasl_plain_username="alice",
        sasl_plain_password=password,
    )
    found = list(consumer.topics())
    consumer.close()
    return found


def by_aiokafka(server: Guarded, mechanism: str, password: str) -> Sequence[str]:
    async def topics() -> Sequence[str]:
        from aiokafka.helpers import create_ssl_context

        producer = AIOKafkaProducer(
            bootstrap_servers=server.address,
            security_protocol="SASL_SSL",
            ssl_context=create_ssl_context(cafile=server.ca),
            sasl_mechanism=mechanism,
            sasl_plain_username="alice",
            sasl_plain_password=password,
        )
        try:
            await producer.start()
            return list((await producer.client.fetch_all_metadata()).topics())
        except KafkaConnectionError as error:
            raise PermissionError(error) from None
        finally:
            await producer.stop()

    return asyncio.run(asyncio.wait_for(topics(), TIMEOUT_S))


CLIENTS = (by_librdkafka, by_kafka_python, by_aiokafka)


def test_each_client_logs_in_with_each_mechanism(tmp_path: Path) -> None:
    async def body(server: Guarded) -> None:
        for client in CLIENTS:
            for mechanism in MECHANISMS:
                found = await asyncio.to_thread(client, server, mechanism, PASSWORD)
                assert found == ["orders"], (client, mechanism)
        assert server.logins.counts[REFUSED] == 0
        # kafka-python is left out because it keeps retrying.
        for client in (by_librdkafka, by_aiokafka):
            for mechanism in MECHANISMS[:2]:
                with pytest.raises(PermissionError):
                    await asyncio.to_thread(client, server, mechanism, "another")
        assert {note["subject"] for note in server.audit.notes} == {"alice"}

    run(body, tmp_path)


# --- Raw requests ---------------------------------------------------------------------------------


async def shaken(server: Guarded, mechanism: str) -> tuple[Client, Any]:
    client = await server.server.connect()
    return client, await client.call(Key.SASL_HANDSHAKE, 1, {"mechanism": mechanism})


ALL_TOPICS = {
    "topics": None,
    "allow_auto_topic_creation": False,
    "include_cluster_authorized_operations": False,
    "include_topic_authorized_operations": False,
}
GOOD = b"\0alice\0" + PASSWORD.encode()


def test_plain_without_tls_needs_a_flag() -> None:
    async def refused(server: Guarded) -> None:
        client, answer = await shaken(server, "PLAIN")
        assert answer.error_code == Code.UNSUPPORTED_SASL_MECHANISM
        assert answer.mechanisms == MECHANISMS[1:]
        assert await client.is_closed()

    async def accepted(server: Guarded) -> None:
        for version in range(3):
            client, answer = await shaken(server, "PLAIN")
            assert (answer.error_code, answer.mechanisms) == (Code.NONE, MECHANISMS)
            answer = await said(client, GOOD, version)
            assert (answer.error_code, answer.auth_bytes) == (Code.NONE, b"")
        # A connection cannot log in twice.
        again = await client.call(Key.SASL_HANDSHAKE, 1, {"mechanism": "PLAIN"})
        assert again.error_code == Code.ILLEGAL_SASL_STATE

    run(refused, None)
    run(accepted, None, allows_plaintext_passwords=True)


NO_LOGINS = (
    b"\0alice\0another",
    b"\0bob\0" + PASSWORD.encode(),
    b"bob" + GOOD,
    b"alice",
    b"\0\0\0\0",
    b"\0alice\0" + b"x" * 100_000,
    b"\xff\0\xff\0\xff",
    b"",
)


def test_unauthenticated_client_is_disconnected() -> None:
    async def refuse(server: Guarded, message: bytes) -> None:
        client, _ = await shaken(server, "PLAIN")
        answer = await said(client, message)
        assert answer.error_code == Code.SASL_AUTHENTICATION_FAILED, message
        assert "in the audit log" in answer.error_message
        assert await client.is_closed()

    async def body(server: Guarded) -> None:
        await asyncio.gather(*(refuse(server, message) for message in NO_LOGINS))
        noted = {(note["method"], note["outcome"]) for note in server.audit.notes}
        assert noted == {("kafka.SaslAuthenticate", "DENIED")}
        assert len(server.audit.notes) == len(NO_LOGINS)

    run(body, None, allows_plaintext_passwords=True)


async def bare_reply(client: Client, message: bytes) -> bytes:
    client.writer.write(SIZE.pack(len(message)) + message)
    return await client.reader.readexactly(*SIZE.unpack(await client.reader.readexactly(SIZE.size)))


@run_by(run, None)
async def test_scram_works_after_handshake_version_0(server: Guarded) -> None:
    client = await server.server.connect()
    await client.call(Key.SASL_HANDSHAKE, 0, {"mechanism": "SCRAM-SHA-512"})
    scram = ScramAuthenticator(
        loop=asyncio.get_running_loop(),
        sasl_plain_username="alice",
        sasl_plain_password=PASSWORD,
        sasl_mechanism="SCRAM-SHA-512",
    )
    reply = None
    while step := await scram.step(reply):
        reply = await bare_reply(client, step[0])
    assert server.logins.counts[ACCEPTED] == 1
    assert [each.name for each in (await client.call(Key.METADATA, 9, ALL_TOPICS)).topics] == [
        "orders"
    ]


def test_failed_login_after_handshake_version_0_runs_no_request() -> None:
    async def refuse(server: Guarded, message: bytes) -> None:
        client = await server.server.connect()
        await client.call(Key.SASL_HANDSHAKE, 0, {"mechanism": "PLAIN"})
        client.writer.write(SIZE.pack(len(message)) + message)
        client.send(Key.METADATA, 9, ALL_TOPICS)
        assert await client.is_closed()

    async def body(server: Guarded) -> None:
        await asyncio.gather(*(refuse(server, message) for message in NO_LOGINS))
        assert [note["outcome"] for note in server.audit.notes] == ["DENIED"] * len(NO_LOGINS)

    run(body, None, allows_plaintext_passwords=True)


@run_by(run, None, allows_plaintext_passwords=True)
async def test_wrong_password_delays_no_other_client(server: Guarded) -> None:
    server.logins.refusal_delay_s = 3600.0
    guessing, _ = await shaken(server, "PLAIN")
    guessing.send(Key.SASL_AUTHENTICATE, 2, {"auth_bytes": b"\0alice\0another"})
    await until(lambda: server.audit.notes)
    client, _ = await shaken(server, "PLAIN")
    assert (await said(client, GOOD)).error_code == Code.NONE
    assert server.server.listener.connection_count == 2


@run_by(run, None, allows_plaintext_passwords=True)
async def test_node_unable_to_verify_disconnects(server: Guarded) -> None:
    server.node.calls["users.catch_up"].refuse(NoLeader("an election is under way", 0.2))
    client, _ = await shaken(server, "PLAIN")
    client.send(Key.SASL_AUTHENTICATE, 2, {"auth_bytes": b"\0bob\0password"})
    assert await client.is_closed()
    assert server.logins.counts[UNANSWERED] == 1


@run_by(run, None, allows_plaintext_passwords=True)
async def test_stale_node_refuses_logins_and_closes_connections(server: Guarded) -> None:
    message = f"\0alice\0{PASSWORD}".encode()
    policy = server.node.log.policy
    before, _ = await shaken(server, "PLAIN")
    assert (await said(before, message)).error_code == Code.NONE
    policy.set_stale(True)
    client = await server.server.connect()
    client.send(Key.SASL_HANDSHAKE, 1, {"mechanism": "PLAIN"})
    assert await client.reader.read() == b""
    assert (server.logins.counts[ACCEPTED], server.logins.counts[UNANSWERED]) == (1, 1)
    assert await before.is_closed()


@run_by(run, None, allows_plaintext_passwords=True)
async def test_stale_node_names_no_leader_for_a_topic(server):
    """After any other error, librdkafka drops the topic's partitions, and kcat ends."""
    client, _ = await shaken(server, "PLAIN")
    assert (await said(client, GOOD)).error_code == Code.NONE
    server.node.log.policy.set_stale(True)
    topics = await metadata(client, "orders")
    assert topics["orders"].error_code == Code.LEADER_NOT_AVAILABLE


@run_by(run, None, allows_plaintext_passwords=True)
async def test_stale_node_logs_why_it_lists_no_topics(server, *, caplog):
    client, _ = await shaken(server, "PLAIN")
    assert (await said(client, GOOD)).error_code == Code.NONE
    server.node.log.policy.set_stale(True)
    client.send(Key.METADATA, 6, {"topics": None})
    assert await client.reader.read() == b""
    assert "s behind its leader" in caplog.text
    assert server.server.listener.stats.refusals == {"no_state": 1}


@pytest.mark.parametrize(
    ("software", "version", "count"), [("", 5, 0), ("kafka-python", 5, 1), ("", 6, 1)]
)
@run_by(run, None, allows_plaintext_passwords=True)
async def test_stale_node_hides_brokers_only_from_aiokafka(server, *, software, version, count):
    client, _ = await shaken(server, "PLAIN")
    assert (await said(client, GOOD)).error_code == Code.NONE
    if software:
        versions = {"client_software_name": software, "client_software_version": "3"}
        await client.call(Key.API_VERSIONS, 3, versions)
    server.node.log.policy.set_stale(True)
    values = {
        "topics": [{"name": "orders"}],
        "include_cluster_authorized_operations": False,
        "include_topic_authorized_operations": False,
    }
    response = await client.call(Key.METADATA, version, values)
    assert len(response.brokers) == count


@run_by(run, None, allows_plaintext_passwords=True)
async def test_login_fails_if_its_node_becomes_stale(server: Guarded) -> None:
    client, _ = await shaken(server, "PLAIN")
    server.node.log.policy.set_stale(True)
    client.send(Key.SASL_AUTHENTICATE, 2, {"auth_bytes": GOOD})
    assert await client.reader.read() == b""
    assert server.logins.counts[ACCEPTED] == 0
    assert server.logins.counts[UNANSWERED] == 1


@run_by(run, None, allows_plaintext_passwords=True)
async def test_open_connection_gets_no_answer_after_a_password_change(server: Guarded) -> None:
    client, _ = await shaken(server, "PLAIN")
    assert (await said(client, f"\0alice\0{PASSWORD}".encode())).error_code == Code.NONE
    server.node.add_user("alice", "another")
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await client.call(Key.API_VERSIONS, 0, {})


@run_by(run, None)
async def test_other_requests_are_refused_during_login(server: Guarded) -> None:
    client, _ = await shaken(server, "SCRAM-SHA-256")
    client.send(Key.METADATA, 9, ALL_TOPICS)
    assert await client.is_closed()
    client = await server.server.connect()
    answer = await said(client, GOOD)
    assert answer.error_code == Code.ILLEGAL_SASL_STATE
    assert await client.is_closed()
    for version, mechanism in ((0, "GSSAPI"), (1, "GSSAPI")):
        client = await server.server.connect()
        values = {"mechanism": mechanism}
        answer = await client.call(Key.SASL_HANDSHAKE, version, values)
        assert answer.error_code == Code.UNSUPPORTED_SASL_MECHANISM


@run_by(run, None, limits=KafkaLimits(login_timeout_s=1.0))
async def test_half_open_logins_time_out(server: Guarded) -> None:
    clients = [await server.server.connect() for _ in range(1000)]
    for client in clients:
        client.send(Key.SASL_HANDSHAKE, 1, {"mechanism": "SCRAM-SHA-512"})
        client.send(Key.SASL_AUTHENTICATE, 2, {"auth_bytes": b"n,,n=alice,r=x"})
        await client.receive(Key.SASL_HANDSHAKE, 1)
        assert (await client.receive(Key.SASL_AUTHENTICATE, 2)).error_code == Code.NONE
    listener = server.server.listener
    await server.node.until(lambda: not listener.connection_count)
    assert listener.stats.refusals == {"late": 1000}


@run_by(run, None, allows_plaintext_passwords=True)
async def test_removal_or_new_password_disconnects_user(server: Guarded) -> None:
    server.node.add_user("bob", PASSWORD)
    clients = []
    for name in (b"alice", b"bob", b"alice"):
        client, _ = await shaken(server, "PLAIN")
        message = b"\0" + name + b"\0" + PASSWORD.encode()
        assert (await said(client, message)).error_code == Code.NONE
        clients.append(client)
    server.node.add_user("alice", "another")
    assert [await client.is_closed() for client in clients[::2]] == [True, True]
    versions = {"client_software_name": "test", "client_software_version": "1"}
    assert (await clients[1].call(Key.API_VERSIONS, 3, versions)).error_code == Code.NONE
    await server.node.log.users.remove("bob")
    assert await clients[1].is_closed()
    assert server.logins.counts[ACCEPTED] == 3


@pytest.mark.parametrize("cause", ["stop", "end_if_outdated"])
@run_by(run, None, allows_plaintext_passwords=True)
async def test_stop_and_election_let_a_login_finish(server, *, cause, monkeypatch):
    client, _ = await shaken(server, "PLAIN")
    monkeypatch.setattr(server.node.log.transactions, "is_outdated", lambda _: True)
    (connection,) = server.server.listener._connections.open
    getattr(connection, cause)()
    assert (await said(client, GOOD)).error_code == Code.NONE
    assert await client.is_closed()


@run_by(run, None)
async def test_node_that_still_opens_its_files_begins_no_login(server, *, monkeypatch):
    def unknown(_shards):
        raise NoLeader("the node has no state", 1.0)

    monkeypatch.setattr(Shards, "cluster_id", property(unknown))
    client = await server.server.connect()
    client.send(Key.SASL_HANDSHAKE, 1, {"mechanism": "SCRAM-SHA-512"})
    assert await client.reader.read() == b""

"""The Kafka port enforces the policy with the same subjects, rules and audit log as gRPC."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from distlog.security.policy import Permission
from distlog.security.subject import auth_context_of, subject_of
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values, produce_values
from tests.support.kafka_server import TIMEOUT_S, Client
from tests.unit.server.kafka.group_requests import commit, committed, join, member
from tests.unit.server.kafka.requests import metadata, new_topic
from tests.unit.server.kafka.secured import RULES, Secured, serve

BATCH = kafka_batch([b"a"])


def test_requests_need_same_rights_as_grpc(tmp_path: Path) -> None:
    async def body(server: Secured) -> None:
        writer = await server.client("writer")
        reader = await server.client("reader")
        produced = [await code_of_produce(client, "orders-1") for client in (writer, reader)]
        assert produced == [Code.NONE, Code.TOPIC_AUTHORIZATION_FAILED]
        fetched = [await code_of_fetch(client, "orders-1") for client in (writer, reader)]
        assert fetched == [Code.TOPIC_AUTHORIZATION_FAILED, Code.NONE]
        # A client without any right to a topic must not learn whether it exists.
        assert await code_of_fetch(reader, "missing") == Code.TOPIC_AUTHORIZATION_FAILED
        assert await code_of_produce(reader, "default") == Code.TOPIC_AUTHORIZATION_FAILED
        assert server.denied() == [
            ("reader", "kafka.Produce", "orders-1"),
            ("writer", "kafka.Fetch", "orders-1"),
            ("reader", "kafka.Fetch", "missing"),
            ("reader", "kafka.Produce", "default"),
        ]
        node = server.server.node
        assert [len(node.batches(name)) for name in ("orders-1", "default")] == [1, 0]

    serve(tmp_path, body)


async def code_of_produce(client: Client, topic: str) -> int:
    values = produce_values({topic: {0: BATCH}})
    answer = await client.call(Key.PRODUCE, 9, values)
    return int(answer.responses[0].partition_responses[0].error_code)


async def code_of_fetch(client: Client, topic: str) -> int:
    answer = await client.call(Key.FETCH, 12, fetch_values({topic: {0: 0}}))
    return int(answer.responses[0].partitions[0].error_code)


def test_metadata_lists_and_creates_by_rights(
    tmp_path: Path,
) -> None:
    async def body(server: Secured) -> None:
        reader = await server.client("reader")
        writer = await server.client("writer")
        admin = await server.client("admin")
        values: dict[str, Any] = {"topics": None, "include_topic_authorized_operations": False}
        seen = [
            [topic.name for topic in (await client.call(Key.METADATA, 12, values)).topics]
            for client in (reader, writer, admin)
        ]
        assert seen == [["orders-1"], ["orders-1", "orders-2"], ["default", "orders-1", "orders-2"]]
        found = await metadata(reader, "orders-1", "orders-2")
        codes = [found[name].error_code for name in ("orders-1", "orders-2")]
        assert codes == [Code.NONE, Code.TOPIC_AUTHORIZATION_FAILED]
        # The right to write to a missing topic does not allow creating it.
        created = [(await metadata(each, "orders-3"))["orders-3"] for each in (writer, admin)]
        assert [each.error_code for each in created] == [
            Code.TOPIC_AUTHORIZATION_FAILED,
            Code.NONE,
        ]
        assert ("admin", "kafka.Metadata", "orders-3", "DONE") in [
            (note["subject"], note["method"], note["topic"], note["outcome"])
            for note in server.audit.notes
        ]

    serve(tmp_path, body)


def test_topic_changes_need_administrator(tmp_path: Path) -> None:
    async def body(server: Secured) -> None:
        writer = await server.client("writer")
        admin = await server.client("admin")
        codes = []
        for client in (writer, admin):
            values: dict[str, Any] = {"topics": [new_topic("new")], "timeout": timedelta(seconds=1)}
            created = await client.call(Key.CREATE_TOPICS, 7, values)
            values["topics"] = [{"name": "new", "count": 2, "assignments": None}]
            grown = await client.call(Key.CREATE_PARTITIONS, 3, {**values, "validate_only": False})
            values["topics"] = [{"name": "new", "topic_id": None}]
            deleted = await client.call(Key.DELETE_TOPICS, 6, values)
            answers = (created.topics, grown.results, deleted.responses)
            codes.append([each.error_code for (each,) in answers])
        assert codes == [[Code.TOPIC_AUTHORIZATION_FAILED] * 3, [Code.NONE] * 3]

    serve(tmp_path, body)


def test_producer_id_needs_any_produce_right(tmp_path: Path) -> None:
    async def body(server: Secured) -> None:
        codes = []
        for subject in ("writer", "reader"):
            client = await server.client(subject)
            values = {"transactional_id": None, "transaction_timeout": timedelta(seconds=1)}
            codes.append((await client.call(Key.INIT_PRODUCER_ID, 4, values)).error_code)
        assert codes == [Code.NONE, Code.CLUSTER_AUTHORIZATION_FAILED]

    serve(tmp_path, body)


def test_list_offsets_needs_any_right_to_topic(tmp_path: Path) -> None:
    async def body(server: Secured) -> None:
        reader = await server.client("reader")
        topics = [
            {"name": name, "partitions": [{"partition_index": 0, "timestamp": -1}]}
            for name in ("orders-1", "orders-2")
        ]
        values = {"replica_id": -1, "isolation_level": 0, "topics": topics}
        answer = await reader.call(Key.LIST_OFFSETS, 6, values)
        codes = [topic.partitions[0].error_code for topic in answer.topics]
        assert codes == [Code.NONE, Code.TOPIC_AUTHORIZATION_FAILED]

    serve(tmp_path, body)


def test_groups_need_a_group_rule(tmp_path: Path) -> None:
    async def body(server: Secured) -> None:
        server.server.node.put_rules(
            (
                *RULES,
                Permission("reader", "group:work*", "consume"),
                Permission("writer", "group:workers", "describe"),
            )
        )
        reader = await server.client("reader")
        writer = await server.client("writer")
        at = {"orders-1": {0: 0}, "orders-2": {0: 0}}
        refused = Code.TOPIC_AUTHORIZATION_FAILED
        assert await commit(reader, at) == [Code.NONE, refused]
        assert await commit(writer, at) == [Code.GROUP_AUTHORIZATION_FAILED] * 2
        assert await committed(reader) == await committed(writer)
        admin = await server.client("admin")
        assert await commit(admin, at) == [Code.NONE] * 2
        assert await committed(reader) == (Code.NONE, {("orders-1", 0): 0})
        others = {"who": member("others", "", -1)}
        assert await commit(reader, at, **others) == [Code.GROUP_AUTHORIZATION_FAILED] * 2
        assert await commit(admin, at, **others) == [Code.NONE] * 2
        joined = [(await join(client)).error_code for client in (writer, reader)]
        assert joined == [Code.GROUP_AUTHORIZATION_FAILED, Code.NONE]
        listed = [
            [group.group_id for group in (await client.call(Key.LIST_GROUPS, 0, {})).groups]
            for client in (reader, writer, admin)
        ]
        assert listed == [["workers"], ["workers"], ["others", "workers"]]
        deleted = [
            (await client.call(Key.DELETE_GROUPS, 0, {"groups_names": ["others"]})).results[0]
            for client in (reader, admin)
        ]
        assert [each.error_code for each in deleted] == [Code.GROUP_AUTHORIZATION_FAILED, Code.NONE]
        assert ("reader", "kafka.DeleteGroups", "group:others") in server.denied()
        done = [note["topic"] for note in server.audit.notes if note["outcome"] == "DONE"]
        assert done == ["group:others"]

    serve(tmp_path, body)


def test_waiting_fetch_obeys_revoked_right(
    tmp_path: Path,
) -> None:
    async def body(server: Secured) -> None:
        reader = await server.client("reader")
        node = server.server.node
        reader.send(Key.FETCH, 12, fetch_values({"orders-1": {0: 0}}, max_wait_s=TIMEOUT_S))
        await node.until(lambda: node.waiting_count)
        node.put_rules(RULES[:2])
        await node.append(b"a secret", topic="orders-1")
        answer = await reader.receive(Key.FETCH, 12)
        (found,) = answer.responses[0].partitions
        assert (found.error_code, found.records) == (Code.TOPIC_AUTHORIZATION_FAILED, b"")

    serve(tmp_path, body)


def test_fetch_obeys_right_revoked_during_read(tmp_path: Path) -> None:
    async def body(server: Secured) -> None:
        reader = await server.client("reader")
        node = server.server.node
        await node.append(b"a secret", topic="orders-1")
        node.calls["reads.read"].before_next(lambda: node.put_rules(RULES[:2]))
        answer = await reader.call(Key.FETCH, 12, fetch_values({"orders-1": {0: 0}}))
        (found,) = answer.responses[0].partitions
        assert (found.error_code, found.records) == (Code.TOPIC_AUTHORIZATION_FAILED, b"")

    serve(tmp_path, body)


# --- Authentication -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("names", "subject"),
    [
        (["DNS:a.example", "URI:spiffe://a", "CN:c"], "a.example"),
        (["IP:127.0.0.1", "EMAIL:a@b", "CN:c"], "a@b"),
        (["IP:127.0.0.1", "OU:unit", "CN:c"], "c"),
        (["CN:a name"], "a name"),
        (["CN:a  name"], ""),
        ([], ""),
    ],
)
def test_certificate_subject_matches_grpc(names: Sequence[str], subject: str) -> None:
    assert subject_of(auth_context_of(names)) == subject


def test_missing_certificate_or_tls_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(server: Secured) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.server.port)
        client = Client(reader, writer)
        server.server.clients.append(client)
        client.send(Key.API_VERSIONS, 0, {})
        assert await client.is_closed()

    serve(tmp_path, body)
    (line,) = [each.getMessage() for each in caplog.records if "not secured" in each.getMessage()]
    assert line.startswith("Kafka client not secured address=127.0.0.1:")
    assert "does not speak TLS" in line


def test_client_without_certificate_is_refused(tmp_path: Path) -> None:
    async def body(server: Secured) -> None:
        # With TLS 1.3, the client notices the refusal only when it reads.
        client = await server.client(None)
        client.send(Key.API_VERSIONS, 0, {})
        assert await client.is_closed()

    serve(tmp_path, body)

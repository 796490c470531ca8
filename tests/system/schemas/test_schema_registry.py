"""Three real nodes serve confluent-kafka's serializers, and rivals whose leader is killed."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import requests
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.rpc.context.attribute_context_pb2 import AttributeContext

from tests.support.process_cluster import ProcessCluster, until
from tests.support.registry import clashes, record
from tests.system.conftest import check_no_traceback

JSON_SCHEMA = json.dumps({"title": "Order", "properties": {"id": {"type": "integer"}}})
ROUND_COUNT = 12


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    cluster = ProcessCluster(tmp_path_factory.mktemp("registry"))
    cluster.serve_console()
    yield cluster
    cluster.close()
    check_no_traceback(cluster)


def send(node, method, path, body=None):
    with requests.Session() as session:
        session.trust_env = False
        return session.request(method, node.console_url + path, json=body, timeout=60)


def test_serializers_run_unmodified(nodes):
    nodes.start_missing()
    urls = [nodes[each].console_url for each in asyncio.run(nodes.followers())]
    # A busy machine may cause an election.
    writer, reader = (SchemaRegistryClient({"url": url, "max.retries": 10}) for url in urls)
    nested = AttributeContext.Request(id="7", headers={"a": "b"}, time={"seconds": 5})
    in_header = {"schema.id.serializer": header_schema_id_serializer}
    for topic, value, serializer, deserializer in (
        ("a", {"id": 7}, AvroSerializer(writer, record(id="int")), AvroDeserializer(reader)),
        (
            "guid",
            {"id": 1 << 50},
            AvroSerializer(writer, record(id="long"), conf=in_header),
            AvroDeserializer(reader),
        ),
        (
            "j",
            {"id": 7},
            JSONSerializer(JSON_SCHEMA, writer),
            JSONDeserializer(None, schema_registry_client=reader),
        ),
        (
            "p",
            nested,
            ProtobufSerializer(type(nested), writer),
            ProtobufDeserializer(type(nested), schema_registry_client=reader),
        ),
    ):
        context = SerializationContext(topic, MessageField.VALUE, [])
        assert deserializer(serializer(value, context), context) == value
    # The text of a descriptor is the same schema.
    found = reader.get_latest_version("p-value")
    assert "message AttributeContext" in found.schema.schema_str
    assert reader.register_schema("as-text", found.schema) == found.schema_id


def test_rivals_stay_compatible_when_the_leader_is_killed(nodes):
    nodes.start_missing()
    leader = asyncio.run(nodes.leader())
    ids = {}

    def succeeded(method, path, body=None):
        async def attempt():
            return send(nodes.running[0], method, path, body) or None

        return asyncio.run(until(attempt, path)).json()

    succeeded("PUT", "/config/rivals", {"compatibility": "FULL_TRANSITIVE"})

    def register(node, text):
        with suppress(requests.RequestException):
            response = send(node, "POST", "/subjects/rivals/versions", {"schema": text})
            assert response.status_code in (200, 409, 429, 503, 504), response.text
            if response.ok:
                assert ids.setdefault(response.json()["id"], text) == text

    with ThreadPoolExecutor(3) as pool:
        for number in range(ROUND_COUNT):
            texts = [record(**{f"f{number}": each}) for each in ("int?", "string?", "boolean?")]
            results = pool.map(register, nodes, texts)
            if number == ROUND_COUNT // 2:
                nodes.kill(leader)
            list(results)
    versions = succeeded("GET", "/schemas?subjectPrefix=rivals")
    assert not clashes(versions)
    stored = {each["id"]: json.loads(each["schema"]) for each in versions}
    assert len(stored) == len(versions) >= len(ids) > 0
    assert all(stored[schema_id] == json.loads(text) for schema_id, text in ids.items())

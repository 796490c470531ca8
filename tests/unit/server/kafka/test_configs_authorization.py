"""Configs, sizes and record deletion need gRPC's permissions, and changes are audited."""

from datetime import timedelta
from pathlib import Path

from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import Serving
from tests.support.kafka_server import serve as serve_openly
from tests.support.running import run_by
from tests.unit.server.kafka.config_requests import BROKER, alter, describe
from tests.unit.server.kafka.secured import Secured, serve

DENIED = Code.TOPIC_AUTHORIZATION_FAILED
TIMEOUT = {"timeout": timedelta(seconds=1)}


def test_users_describe_and_admins_alter_configs(
    tmp_path: Path,
) -> None:
    async def body(server: Secured) -> None:
        writer = await server.client("writer")
        admin = await server.client("admin")
        assert (await describe(writer, "orders-1")).error_code == Code.NONE
        assert (await describe(writer, "default")).error_code == DENIED
        assert (await describe(writer, "1", BROKER)).error_code == Code.CLUSTER_AUTHORIZATION_FAILED
        change = {"retention.ms": "5"}
        assert (await alter(writer, change, "orders-1")).error_code == DENIED
        assert (await alter(admin, change, "orders-1")).error_code == Code.NONE
        partitions = [{"partition_index": 0, "offset": 0}]
        topics = [{"name": "orders-1", "partitions": partitions}]
        codes = []
        for client in (writer, admin):
            answer = await client.call(Key.DELETE_RECORDS, 2, {"topics": topics, **TIMEOUT})
            codes.append(answer.topics[0].partitions[0].error_code)
        assert codes == [DENIED, Code.NONE]
        sizes = [
            await client.call(Key.DESCRIBE_LOG_DIRS, 4, {"topics": None})
            for client in (writer, admin)
        ]
        expected = [Code.CLUSTER_AUTHORIZATION_FAILED, Code.NONE]
        assert [each.error_code for each in sizes] == expected
        assert [len(each.results) for each in sizes] == [0, 1]
        done = [
            (note["subject"], note["method"], note["topic"])
            for note in server.audit.notes
            if note["outcome"] == "DONE"
        ]
        methods = ("kafka.IncrementalAlterConfigs", "kafka.DeleteRecords")
        assert done == [("admin", method, "orders-1") for method in methods]

    serve(tmp_path, body)


@run_by(serve_openly, limits=KafkaLimits(write_timeout_s=0.0))
async def test_request_for_1000_topics_ends_in_time(server: Serving) -> None:
    client = await server.connect()
    names = [f"missing-{number}" for number in range(1000)]
    resources = [{"resource_type": 2, "resource_name": name, "configs": ()} for name in names]
    asked = {"resources": resources, "validate_only": False}
    answer = await client.call(Key.INCREMENTAL_ALTER_CONFIGS, 1, asked)
    assert [each.resource_name for each in answer.responses] == names
    # No time was left for any of them.
    assert {each.error_code for each in answer.responses} == {Code.REQUEST_TIMED_OUT}

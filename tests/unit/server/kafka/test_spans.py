"""Kafka write and admin requests are traced, and their proposals belong to the same trace."""

from typing import Any

from distlog.base.tracing.spans import SERVED
from tests.support.fake_spans import FakeTracer
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import Serving, serve, until
from tests.unit.server.kafka.config_requests import alter, describe


def test_write_and_admin_requests_have_spans() -> None:
    tracer = FakeTracer()
    # The span in which each proposal is made.
    served: list[Any] = []

    async def body(server: Serving) -> None:
        add = server.node.calls["proposals.add"]
        add.instead = lambda *args: served.append(SERVED.get()) or add.method(*args)
        client = await server.connect()
        await client.produce("default", kafka_batch([b"a"]))
        # A worker checks this batch, so it is proposed later.
        await client.produce("default", kafka_batch([bytes(1 << 19)]))
        await alter(client, {"retention.ms": "5"})
        await alter(client, {"retention.ms": "never"})
        await describe(client)
        await client.call(
            Key.METADATA, 12, {"topics": None, "include_topic_authorized_operations": False}
        )
        await until(lambda: not tracer.open)
        names = [span.name for span in tracer.spans]
        alters = ["kafka/IncrementalAlterConfigs"] * 2
        assert names == ["kafka/Produce", "kafka/Produce", *alters, "kafka/DescribeConfigs"]
        assert served == tracer.spans[:3]

    serve(body, tracer=tracer)

"""A node recognises the real aiokafka, which names no software."""

from aiokafka import AIOKafkaProducer

from tests.support.kafka_server import Serving, serve
from tests.support.running import run_by


@run_by(serve)
async def test_aiokafka_is_recognised_on_all_connections(server: Serving):
    async with AIOKafkaProducer(bootstrap_servers=server.address, transactional_id="t") as producer:
        async with producer.transaction():
            await producer.send_and_wait("default", b"x")
        await producer.client.force_metadata_update()
        callers = [each._caller for each in server.listener._connections.open]
        assert any(each.metadata_version for each in callers)
        assert all(each.acts_like_aiokafka for each in callers)

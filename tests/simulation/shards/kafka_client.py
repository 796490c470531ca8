"""Sends single Kafka requests to the nodes of simulated shards."""

from distlog.storage.segment_files import SegmentLimits
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.wire import decoded, encoded
from tests.simulation.transactions.transactional_workers import ERROR_CODE, Ports
from tests.support.stories import wait_for_leader


class Kafka:
    """Each request gets a new connection, to a machine or to the leader of a shard."""

    def __init__(self, shards):
        self.shards = shards
        self._ports = Ports(shards[0])

    async def create(self, topic, *placement):
        """Create a topic with one partition on each of these shards."""
        admin = (await wait_for_leader(self.shards[0])).admin
        count = len(placement)
        await admin.create_topic(topic, SegmentLimits(), partition_count=count, shards=placement)

    async def connect(self, where):
        machine = self.shards[where].leader() if isinstance(where, int) else where
        if machine is None:
            raise ConnectionRefusedError(f"shard {where} has no leader")
        connection = await self._ports.connect(machine)
        software = {"client_software_name": "test", "client_software_version": "1"}
        await connection.call(encoded(SCHEMAS["ApiVersions"], 3, software))
        return connection

    async def ask(self, where, api, version, /, **values):
        connection = await self.connect(where)
        frame = await connection.call(encoded(SCHEMAS[api], version, values))
        connection.close()
        if not frame:
            raise ConnectionResetError(api)
        return decoded(SCHEMAS[api], version, frame)

    async def code(self, where, api, version, /, **values):
        return code_in(await self.ask(where, api, version, **values))


def code_in(response):
    """Return the first error of a response, or 0."""
    found = ERROR_CODE.search(str(response))
    return int(found[1]) if found else 0

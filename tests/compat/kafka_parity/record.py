"""Runs the scenarios against real Kafka brokers, and writes their answers to `answers/`.

    python -m tests.compat.kafka_parity.record [API ...]

Kafka 4 is the judge.  Kafka 3.9 judges the versions that Kafka 4 has dropped.
"""

import asyncio
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from benchmarks.harness.cluster import HOST, free_ports
from benchmarks.harness.peer_clusters import (
    JARS,
    START_DEADLINE_S,
    kafka_command,
    processes,
    until_listening,
)
from distlog.server.kafka.table import APIS
from tests.compat.kafka_parity import (  # noqa: F401 (they add their scenarios)
    consumer_scenarios,
    quota_scenarios,
    share_scenarios,
    transaction_scenarios,
)
from tests.compat.kafka_parity.conversation import Conversation, Rows, save
from tests.compat.kafka_parity.scenarios import SCENARIOS, TIMEOUT, converse, new_topic, versions_of
from tests.support.kafka_protocol import kio_versions
from tests.support.kafka_recorder import Connection

OLD_JARS = JARS.with_name("kafka-broker-3.9")
FIRST_IN_KAFKA_4 = {api.name: kio_versions(api)[0] for api in APIS.values()}
JAVA = ("java", "-Xmx384m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
QUIET = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
LOGIN = "org.apache.kafka.common.security.{}LoginModule required{};"
SETTINGS = {
    "process.roles": "broker,controller",
    "node.id": 1,
    "listener.security.protocol.map": (
        "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,LOGIN:SASL_PLAINTEXT"
    ),
    "inter.broker.listener.name": "PLAINTEXT",
    "controller.listener.names": "CONTROLLER",
    "offsets.topic.replication.factor": 1,
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 200,
    "share.coordinator.state.topic.replication.factor": 1,
    "share.coordinator.state.topic.min.isr": 1,
    "share.coordinator.state.topic.num.partitions": 1,
    "group.share.assignment.interval.ms": 0,
    "group.share.assignor.offload.enable": "false",
    "group.initial.rebalance.delay.ms": 0,
    # As distlog: members of one group use one protocol, and an assignment follows each change at
    # once.
    "group.consumer.migration.policy": "disabled",
    "group.consumer.assignment.interval.ms": 0,
    "group.consumer.assignor.offload.enable": "false",
    # The records of the scenarios are from 1970.
    "log.initial.task.delay.ms": 86_400_000,
    "log.cleaner.enable": "false",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
    "listener.name.login.plain.sasl.jaas.config": LOGIN.format("plain.Plain", ' user_a="secret"'),
    "listener.name.login.scram-sha-256.sasl.jaas.config": LOGIN.format("scram.Scram", ""),
    "listener.name.login.scram-sha-512.sasl.jaas.config": LOGIN.format("scram.Scram", ""),
}
# Kafka's controller answers these before the broker knows the change.
CHANGES = ("Create", "Alter", "IncrementalAlter", "DeleteTopics", "DeleteAcls", "Metadata")
MARKER = {"resource_type": 2, "resource_name": "marker"}


class Kafka:
    """A running broker."""

    def __init__(self, port: int, login_port: int) -> None:
        self._port = port
        self._login_port = login_port
        self._own = Conversation(self, "", 0, "")
        self._marks = count(1)

    async def connect(self, *, for_login: bool = False) -> Connection:
        port = self._login_port if for_login else self._port
        return (await asyncio.get_running_loop().create_connection(Connection, HOST, port))[1]

    async def until_ready(self) -> None:
        """Wait until the broker coordinates groups and transactions, and has ids for producers."""
        while not (await self._own.call("Metadata", 4, topics=[]))["brokers"]:
            pass
        await self._own.call("CreateTopics", 5, topics=[new_topic("marker")], **TIMEOUT)
        while (await self._own.call("OffsetFetch", 2, group_id="g"))["error_code"]:
            await self._own.call("FindCoordinator", 0, key="g")
        while (await self._own.call("InitProducerId", 1))["error_code"]:
            pass
        opening = {"transactional_id": "x", "transaction_timeout_ms": 1000}
        while (await self._own.call("InitProducerId", 1, **opening))["error_code"]:
            await self._own.call("FindCoordinator", 1, key="x", key_type=1)

    async def settle(self, api: str) -> None:
        """Change a setting and wait until the broker shows it.

        Do so twice: a broker shows a change before it has acted on it.
        """
        for _ in range(2 if api.startswith(CHANGES) else 0):
            await self._mark(str(next(self._marks)))

    async def _mark(self, value: str) -> None:
        change = MARKER | {"configs": [{"name": "retention.ms", "value": value}]}
        answer = await self._own.call("IncrementalAlterConfigs", 1, resources=[change])
        assert not answer["responses"][0]["error_code"], answer
        wanted = MARKER | {"configuration_keys": ["retention.ms"]}
        while True:
            answer = await self._own.call("DescribeConfigs", 1, resources=[wanted])
            if [each["value"] for each in answer["results"][0]["configs"]] == [value]:
                return


@contextmanager
def running(jars: Path, settings: dict[str, object] = SETTINGS) -> Iterator[tuple[int, int]]:
    """Run a broker on loopback; yield its port, and the one that asks for a login."""
    port, login_port, controller_port = free_ports(3)
    listeners = f"PLAINTEXT://{HOST}:{port},LOGIN://{HOST}:{login_port}"
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        settings = settings | {
            "controller.quorum.voters": f"1@{HOST}:{controller_port}",
            "listeners": f"{listeners},CONTROLLER://{HOST}:{controller_port}",
            "advertised.listeners": listeners,
            "log.dirs": root / "data",
        }
        java = [*JAVA, QUIET, "-cp", f"{jars}/*"]
        with processes(root, {"kafka": kafka_command(java, root / "properties", settings)}):
            until_listening(root, port)
            yield port, login_port


async def record(names: Sequence[str], new: Kafka, old: Kafka) -> None:
    async with asyncio.timeout(START_DEADLINE_S):
        await asyncio.gather(new.until_ready(), old.until_ready())
    for name in names:
        rows: Rows = {}
        for version in versions_of(name):
            is_dropped = version < FIRST_IN_KAFKA_4.get(name, 0)
            async with asyncio.timeout(START_DEADLINE_S):
                rows |= await converse(old if is_dropped else new, name, version)
        save(name, rows)
        print(f"{name}: {len(rows)} rows", flush=True)


def main(names: Sequence[str]) -> None:
    if unknown := set(names) - SCENARIOS.keys():
        raise SystemExit(f"no scenario for {', '.join(unknown)}; there are {', '.join(SCENARIOS)}")
    with running(JARS) as new, running(OLD_JARS) as old:
        asyncio.run(record(names or list(SCENARIOS), Kafka(*new), Kafka(*old)))


if __name__ == "__main__":
    main(sys.argv[1:])

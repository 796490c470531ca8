"""Groups of unmodified Kafka clients on real nodes, while members and nodes come, go and die."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from pathlib import Path

import pytest
from confluent_kafka import (
    ConsumerGroupState,
    ConsumerGroupTopicPartitions,
    ConsumerGroupType,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewTopic

from tests.support.kafka_clients import KCAT, NO_KCAT, TIMEOUT_S, confluent_write
from tests.support.paths import ROOT
from tests.support.process_cluster import NODE_IDS, ProcessCluster, until
from tests.system.conftest import MakeCluster
from tests.system.kafka_tools import JAVA, needs_java, tool

PARTITION_COUNT = 6
RECORD_COUNT = 300
# The session timeout of a member that is killed.
SHORT_MS = 1000
# The session timeout of members that must survive a leader change on a busy machine.
LONG_MS = 20_000
# Without it librdkafka fills one partition for a while, and then the next one.
EVENLY = {"sticky.partitioning.linger.ms": 0}


@pytest.fixture(scope="module")
def address(shared_cluster: ProcessCluster) -> str:
    """Return the Kafka addresses of the cluster, whose nodes have not started yet."""
    return shared_cluster.serve_kafka()


class Members:
    """The member processes of one group, and their output."""

    def __init__(self, directory: Path, address: str, topic: str) -> None:
        self._directory = directory
        self._address = address
        self._topic = topic
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # When the test killed a member.
        self._killed_s: dict[str, float] = {}
        self._names = (f"member-{number}" for number in count(1))

    def start(self, client: str, session_ms: int = 0) -> str:
        name = next(self._names)
        command = [sys.executable, "-m", "tests.system.groups.kafka_group_member", client]
        if client == "java consumer":
            command = [*JAVA, "tests/system/java/GroupMember.java"]
        with open(self._directory / name, "wb") as output:
            self.processes[name] = subprocess.Popen(
                [*command, self._address, "workers", self._topic, str(session_ms)],
                cwd=ROOT,
                stdout=output,
                stderr=subprocess.DEVNULL,
            )
        return name

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()
        self._killed_s[name] = time.monotonic()

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def said(self, name: str) -> list[list[str]]:
        """Return a member's complete output lines, split into words."""
        text = (self._directory / name).read_text()
        return [line.split() for line in text[: text.rfind("\n") + 1].splitlines()]

    def assigned_count(self) -> int:
        """Return how often members were assigned partitions."""
        return sum(words[1] == "assigned" for name in self.processes for words in self.said(name))

    def owners(self) -> dict[int, str]:
        """Return the owner of each partition.  Fail if a partition has ever had two."""
        events = [(at_s, name, "dies", 0) for name, at_s in self._killed_s.items()]
        events += [
            (float(at), name, event, int(numbers[0]))
            for name in self.processes
            for at, event, *numbers in self.said(name)
            if event in ("owns", "drops")
        ]
        owners: dict[int, str] = {}
        for _, name, event, partition in sorted(events):
            if event == "owns":
                assert owners.setdefault(partition, name) == name, f"{partition} has two owners"
            elif event == "drops":
                assert owners.pop(partition) == name
            else:
                owners = {each: owner for each, owner in owners.items() if owner != name}
        return owners

    async def share(self, *names: str) -> None:
        """Return when these members have equal shares of the partitions."""

        async def found() -> bool:
            return sorted(self.owners().values()) == sorted(names * (PARTITION_COUNT // len(names)))

        await until(found, f"{', '.join(names)} share the partitions")

    async def joined(self, *names: str) -> None:
        async def found() -> bool:
            return all(any(words[1] == "assigned" for words in self.said(name)) for name in names)

        await until(found, f"{', '.join(names)} have partitions")

    async def have_read(self, wanted: int) -> None:
        """Return when the records 0 to `wanted` have been read."""

        async def found() -> bool:
            return self.missing(wanted) == set()

        await until(found, f"{wanted} records are read")

    def missing(self, wanted: int) -> set[int]:
        read = {
            int(words[4])
            for name in self.processes
            for words in self.said(name)
            if words[1] == "read"
        }
        return set(range(wanted)) - read

    def check_repeats(self) -> None:
        """Fail if a newly assigned member read records that were already committed."""
        commits = [
            (float(words[0]), *map(int, words[2:]))
            for name in self.processes
            for words in self.said(name)
            if words[1] == "committed"
        ]
        assert commits
        for name in self.processes:
            assigned_s = 0.0
            begun = set[int]()
            for at, event, *numbers in self.said(name):
                if event == "assigned":
                    assigned_s = float(at)
                    begun = set()
                elif event == "read" and int(numbers[0]) not in begun:
                    partition = int(numbers[0])
                    offset = int(numbers[1])
                    begun.add(partition)
                    before = [
                        end
                        for at_s, each, end in commits
                        if each == partition and at_s < assigned_s
                    ]
                    assert offset >= max(before, default=0), (name, partition)


@pytest.fixture
def make_members(tmp_path: Path, address: str) -> Iterator[Callable[[str], Members]]:
    made: list[Members] = []

    def make(topic: str) -> Members:
        made.append(Members(tmp_path, address, topic))
        return made[-1]

    yield make
    for members in made:
        members.close()


def create(address: str, topic: str) -> AdminClient:
    """Create a topic; return the admin client."""
    admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
    admin.create_topics([NewTopic(topic, PARTITION_COUNT)])[topic].result(TIMEOUT_S)
    return admin


@pytest.mark.full
async def test_no_skips_and_only_uncommitted_repeats(
    address: str, running_cluster: ProcessCluster, make_members: Callable[[str], Members]
) -> None:
    """Three libraries share one group.

    A member dies, one leaves, and one joins.  The leader dies, and then all nodes die at once.
    """
    written = 0
    cluster = running_cluster
    members = make_members("jobs")

    async def write() -> None:
        nonlocal written
        values = [b"%d" % number for number in range(written, written + RECORD_COUNT)]
        await asyncio.to_thread(confluent_write, address, "jobs", values, "none", **EVENLY)
        written += RECORD_COUNT

    await cluster.leader()
    await asyncio.to_thread(create, address, "jobs")
    members.start("confluent-kafka", LONG_MS)
    leaving = members.start("kafka-python", LONG_MS)
    dying = members.start("aiokafka", SHORT_MS)
    await members.joined(*members.processes)
    await write()
    members.processes[dying].kill()
    await write()
    await members.have_read(written)
    members.processes[leaving].terminate()
    members.start("aiokafka", LONG_MS)
    joining = members.start("kafka-python", LONG_MS)
    await members.joined(joining)
    await write()
    await members.have_read(written)
    assigned_count = members.assigned_count()
    leader = await cluster.leader()
    await write()
    cluster.kill(leader)
    await write()
    await members.have_read(written)
    assert members.assigned_count() == assigned_count
    cluster.start(leader)
    await write()
    cluster.kill()
    cluster.start()
    await cluster.leader()
    await write()
    await members.have_read(written)
    members.check_repeats()


@pytest.mark.parametrize(
    "client",
    [
        "confluent-kafka consumer",
        pytest.param("java consumer", marks=[needs_java, pytest.mark.full]),
    ],
)
def test_consumer_protocol_never_has_two_owners(
    client: str, make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """Members with group.protocol=consumer join, leave and die, and the leader dies."""
    cluster = make_cluster(NODE_IDS, "--kafka-session-timeout-s", "8")
    written = 0
    address = cluster.serve_kafka()
    members = Members(tmp_path, address, "jobs")

    async def write() -> None:
        nonlocal written
        values = [b"%d" % number for number in range(written, written + RECORD_COUNT)]
        await asyncio.to_thread(confluent_write, address, "jobs", values, "none", **EVENLY)
        written += RECORD_COUNT

    async def story() -> None:
        cluster.start()
        await cluster.leader()
        admin = await asyncio.to_thread(create, address, "jobs")
        staying = members.start(client)
        dying = members.start("confluent-kafka consumer")
        await members.share(staying, dying)
        leaving = members.start(client)
        await write()
        await members.share(staying, dying, leaving)
        owners = members.owners()
        assigned_count = members.assigned_count()
        cluster.kill(await cluster.leader())
        await write()
        await members.have_read(written)
        described = admin.describe_consumer_groups(["workers"])["workers"].result(TIMEOUT_S)
        assert (described.type, len(described.members)) == (ConsumerGroupType.CONSUMER, 3)
        assert (members.owners(), members.assigned_count()) == (owners, assigned_count)
        members.kill(dying)
        members.processes[leaving].terminate()
        await write()
        await members.share(staying)
        await members.have_read(written)
        members.check_repeats()
        if client == "java consumer":
            asked = ("--bootstrap-server", address, "--describe", "--group", "workers", "--state")
            shown = await asyncio.to_thread(tool, "consumer.group.ConsumerGroupCommand", *asked)
            assert shown.split()[-3:] == [b"uniform", b"Stable", b"1"]

    try:
        asyncio.run(story())
    finally:
        members.close()


def test_admin_client_manages_groups(address: str, running_cluster: ProcessCluster) -> None:
    async def story() -> None:
        await running_cluster.leader()
        await asyncio.to_thread(body)

    def read() -> int:
        """Let kcat read to the end and leave the group."""
        assert KCAT is not None
        command = [KCAT, "-b", address, "-G", "readers", "-q", "-e", "orders"]
        settings = ("auto.offset.reset=earliest", "session.timeout.ms=1000")
        for setting in (*settings, "heartbeat.interval.ms=300"):
            command[1:1] = ["-X", setting]
        done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S)
        assert done.returncode == 0, done.stderr
        return len(done.stdout.splitlines())

    def body() -> None:
        admin = create(address, "orders")
        values = [b"%d" % number for number in range(RECORD_COUNT)]
        confluent_write(address, "orders", values, "none", **EVENLY)
        assert [read(), read()] == [RECORD_COUNT, 0]
        listed = admin.list_consumer_groups().result(TIMEOUT_S)
        assert ("readers", ConsumerGroupState.EMPTY) in [
            (g.group_id, g.state) for g in listed.valid
        ]
        assert listed.errors == []
        found = offsets(address, "readers", "orders")
        assert sum(each.offset for each in found) == RECORD_COUNT
        first = [TopicPartition("orders", each.partition, 0) for each in found]
        wanted = [ConsumerGroupTopicPartitions("readers", first)]
        admin.alter_consumer_group_offsets(wanted)["readers"].result(TIMEOUT_S)
        assert read() == RECORD_COUNT
        admin.delete_consumer_groups(["readers"])["readers"].result(TIMEOUT_S)
        assert all(each.offset < 0 for each in offsets(address, "readers", "orders"))

    if KCAT is None:
        pytest.skip(NO_KCAT)
    asyncio.run(story())


def offsets(address: str, group: str, topic: str) -> Sequence[TopicPartition]:
    """Return a group's committed offsets for a topic.  A negative offset means none."""
    admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
    partitions = [TopicPartition(topic, each) for each in range(PARTITION_COUNT)]
    wanted = [ConsumerGroupTopicPartitions(group, partitions)]
    found = admin.list_consumer_group_offsets(wanted)[group].result(TIMEOUT_S)
    return list(found.topic_partitions)


@pytest.mark.full
@needs_java
async def test_kafka_consumer_and_group_tool_work(
    address: str, running_cluster: ProcessCluster
) -> None:
    to = ("--bootstrap-server", address)

    def groups(*arguments: str) -> str:
        return tool("consumer.group.ConsumerGroupCommand", *to, *arguments).decode()

    def body() -> None:
        create(address, "bills")
        values = [b"%d" % number for number in range(RECORD_COUNT)]
        confluent_write(address, "bills", values, "none", **EVENLY)
        wanted = ("--topic", "bills", "--from-beginning", "--max-messages", str(RECORD_COUNT))
        read = tool("consumer.ConsoleConsumer", *to, *wanted, "--group", "java")
        assert sorted(read.split(), key=int) == values
        # Group, topic, partition, committed offset, end, lag.
        rows = [line.split() for line in groups("--describe", "--group", "java").splitlines()]
        described = [row for row in rows if row[:2] == ["java", "bills"]]
        assert sum(int(row[3]) for row in described) == RECORD_COUNT
        assert {row[5] for row in described} == {"0"}
        back = ("--reset-offsets", "--to-earliest", "--all-topics", "--execute")
        groups(*back, "--group", "java")
        assert all(each.offset == 0 for each in offsets(address, "java", "bills"))
        assert "java" in groups("--delete", "--group", "java")
        assert all(each.offset < 0 for each in offsets(address, "java", "bills"))

    await running_cluster.leader()
    await asyncio.to_thread(body)

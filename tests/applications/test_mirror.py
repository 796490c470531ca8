"""`distlog mirror` moves from a real Kafka broker to three real nodes.

`make test-with PROGRAM=applications` runs this.

The tests share the broker and the nodes.  Each has its own topics and groups.
"""

import asyncio
import itertools
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Consumer, ShareConsumer
from confluent_kafka.admin import AclBinding, NewPartitions

from benchmarks.harness.cluster import HOST
from benchmarks.harness.peer_clusters import JARS, JAVA, kafka_cluster
from distlog import Rule, SyncClient
from distlog.errors import InvalidRequest, TopicNotFound
from distlog.state.configs import MIRROR_BEHIND, MIRROR_PROMOTED, MIRROR_SYNCED
from tests.applications.mirror_topics import CODECS, CONFIGS, HOUR_MS, KINDS, now_ms
from tests.compat.kafka_parity.record import LOGIN as JAAS
from tests.compat.kafka_parity.record import SETTINGS, running
from tests.support.kafka_sites import TIMEOUT_S, Log, Site, numbered, wait_for
from tests.support.process_cluster import DISTLOG, ProcessCluster, environment, tls_flags
from tests.support.released import LAST_RELEASE, RELEASES, variables
from tests.support.sessions import EXAMPLES
from tests.system.conftest import check_no_traceback
from tests.system.kafka_tools import tool

BROKER = SETTINGS | {
    "log.cleaner.enable": "true",
    "log.cleaner.backoff.ms": 200,
    "log.cleaner.dedupe.buffer.size": 8 << 20,
    "log.retention.hours": 100,
    "super.users": "User:ANONYMOUS;User:a",
    "listener.name.login.plain.sasl.jaas.config": JAAS.format(
        "plain.Plain", ' user_a="secret" user_guest="secret"'
    ),
}
LOGIN = """# The user of the broker's settings.
security.protocol=SASL_PLAINTEXT
sasl.mechanism=PLAIN
sasl.username=a
sasl.password = secret
"""
NO_GROUPS = "--groups", ""


class Mirror:
    """Runs the command, and looks at its topics."""

    def __init__(
        self, kafka: Site, client: SyncClient, addresses: str, release: Path | None = None
    ) -> None:
        """Prepare the command.  `release` is the source of another version."""
        self.client = client
        self._environment = environment() | (variables(release) if release else {})
        self._command = [*DISTLOG, "mirror", kafka.bootstrap, "--server", addresses]

    def run(self, topics: str, *flags: str, status: int = 0) -> str:
        """Run the command to its end, and return its output."""
        command = [*self._command, "--topics", topics, *flags]
        done = subprocess.run(
            command, capture_output=True, text=True, env=self._environment, timeout=2 * TIMEOUT_S
        )
        output = done.stdout + done.stderr
        print(output)
        assert done.returncode == status, output
        assert "Traceback" not in output
        return output

    @contextmanager
    def copying(self, topics: str, *flags: str) -> Iterator[subprocess.Popen]:
        """Run the command.  Unless the test has killed it, SIGTERM must end it with 0."""
        with started([*self._command, "--topics", topics, *flags], self._environment) as process:
            yield process
            if process.returncode is None:
                process.terminate()
                assert process.wait(TIMEOUT_S) == 0

    def end(self, topic: str) -> int:
        """Return the sum of the ends of a topic's partitions."""
        try:
            return sum(each.high_watermark for each in self.client.describe_topic(topic).partitions)
        except TopicNotFound:
            return 0

    def reach(self, topic: str, end: int) -> None:
        wait_for(lambda: self.end(topic) >= end, f"{topic} reaches {end}")

    def await_note(self, topic: str) -> None:
        """Return when the command has noted in this topic that something is not copied."""

        def has_note() -> bool:
            topics = {each.name: each.configs for each in self.client.list_topics()}
            return MIRROR_BEHIND in topics.get(topic, {})

        wait_for(has_note, f"{topic} has a note")

    def check_read_only(self, topic: str) -> None:
        with pytest.raises(InvalidRequest, match="mirror"):
            self.client.produce(topic, b"refused")


@contextmanager
def started(command: list, env: dict | None = None) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(command, env=env or environment()) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def repeating(act: Callable[[], object]) -> Iterator[None]:
    """Call `act` again and again in the background."""
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.wait(0.2):
            act()

    with ThreadPoolExecutor(1) as threads:
        calls = threads.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
        calls.result()


@pytest.fixture(scope="module")
def broker_ports():
    with running(JARS, BROKER) as ports:
        yield ports


@pytest.fixture(scope="module")
def kafka(broker_ports):
    return Site(f"{HOST}:{broker_ports[0]}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    shard_count = int(os.environ.get("SHARDS") or 1)
    flags = ["--retention-interval-s", "0.5"]
    if shard_count > 1:
        flags += ["--default-shards", "all"]
    cluster = ProcessCluster(tmp_path_factory.mktemp("nodes"), settings=flags, shards=shard_count)
    cluster.serve_kafka()
    try:
        cluster.start()
        asyncio.run(cluster.all_ready())
        yield cluster
    finally:
        cluster.close()
    check_no_traceback(cluster)


@pytest.fixture(scope="module")
def distlog(cluster):
    return Site(",".join(each.kafka_address for each in cluster))


@pytest.fixture(scope="module")
def mirror(kafka, cluster):
    with SyncClient(cluster.addresses) as client:
        yield Mirror(kafka, client, cluster.addresses)


def kill_leaders(cluster: ProcessCluster) -> None:
    """Send SIGKILL to each shard's leader, and start it again when another node leads."""
    for shard in cluster.shards or [cluster]:
        leader = asyncio.run(shard.leader())
        shard.kill(leader)
        asyncio.run(shard.leader())
        shard.start(leader)
    asyncio.run(cluster.all_ready())


def check_equal(copy: Log, original: Log) -> None:
    """Compare record by record, because pytest needs minutes to explain two long lists."""
    assert (copy.start, copy.end) == (original.start, original.end)
    for found, wanted in itertools.zip_longest(copy.records, original.records):
        assert found == wanted


# --- Each kind of topic ---------------------------------------------------------------------------


@pytest.fixture(scope="module")
def moved_kinds(kafka, mirror):
    for create in KINDS:
        create(kafka, f"kind.{create.__name__}")
    mirror.run(r"kind\..*", "--promote", *NO_GROUPS)


@pytest.fixture(params=[each.__name__ for each in KINDS])
def moved(request, moved_kinds):
    return f"kind.{request.param}"


def test_records_are_equal(kafka, distlog, moved):
    check_equal(distlog.log(moved), kafka.log(moved))


def test_searches_by_time_are_equal(kafka, distlog, moved):
    records = kafka.log(moved).records
    times = {0} | {max(0, each.timestamp + step) for each in records for step in (-1, 0, 1)}

    def first_read(site: Site) -> dict[int, int]:
        # Kafka's search can also find an aborted record or a marker, which readers skip.
        return {
            time_ms: min(later)
            for time_ms, offset in site.search(moved, times).items()
            if offset is not None
            and (later := [each.offset for each in records if each.offset >= offset])
        }

    assert first_read(distlog) == first_read(kafka)


def test_settings_are_equal(kafka, distlog, moved):
    copied = distlog.configs(moved)
    original = kafka.configs(moved)
    assert {key: copied[key] for key in CONFIGS} == {key: original[key] for key in CONFIGS}


def test_grpc_reads_the_same_offsets(kafka, mirror, moved):
    start, end, records = kafka.log(moved)
    with mirror.client.consume(moved, partition=0, start=start, end=end) as found:
        assert [each.offset for each in found] == [each.offset for each in records]


# --- While it copies ------------------------------------------------------------------------------


def test_move_survives_killed_command_and_leader(kafka, distlog, cluster, mirror):
    partitions = range(4)
    kafka.create("orders", len(partitions))
    generator = random.Random(0)
    for number in range(8):
        records = [
            {"value": generator.randbytes(500).hex(), "partition": generator.choice(partitions)}
            for _ in range(12_000)
        ]
        transaction = kafka.begin("orders", records)
        end = transaction.abort_transaction if number % 3 == 1 else transaction.commit_transaction
        end(TIMEOUT_S)
    # Kafka writes the markers after it has answered.  A new transaction waits for them.
    kafka.begin("orders", []).abort_transaction(TIMEOUT_S)
    originals = [kafka.log("orders", partition) for partition in partitions]
    total = sum(each.end for each in originals)
    unread = originals[0].records[-100]
    kafka.commit("billing", "orders", unread.offset, "größe")
    before = kafka.names(), kafka.groups(), kafka.configs("orders")
    commit_count = kafka.log("__consumer_offsets").end

    for _ in range(2):
        with mirror.copying("orders") as process:
            mirror.reach("orders", mirror.end("orders") + 1000)
            process.kill()
            process.wait(TIMEOUT_S)
    with mirror.copying("orders"):
        mirror.reach("orders", mirror.end("orders") + 5000)
        assert mirror.end("orders") < total, "the faults came too late"
        kill_leaders(cluster)
        mirror.reach("orders", total)
    mirror.check_read_only("orders")
    assert "billing" in mirror.run("orders", "--promote")

    for partition, original in enumerate(originals):
        check_equal(distlog.log("orders", partition), original)
        check_equal(kafka.log("orders", partition), original)
    assert (kafka.names(), kafka.groups(), kafka.configs("orders")) == before
    assert kafka.log("__consumer_offsets").end == commit_count
    assert distlog.committed("billing", "orders") == (unread.offset, "größe")
    distlog.append("orders", numbered("new", 1))
    assert mirror.end("orders") == total + 1


def test_changes_are_followed(kafka, distlog, mirror):
    kafka.create("live.old")
    kafka.append("live.old", numbered("first", 10))
    with mirror.copying(r"live\..*"):
        mirror.reach("live.old", 10)
        kafka.create("live.new")
        kafka.append("live.new", numbered("new", 10))
        kafka.commit("follower", "live.new", 7, "note")
        kafka.admin.create_partitions([NewPartitions("live.old", 2)])["live.old"].result(TIMEOUT_S)
        kafka.configure("live.old", "retention.ms", "99999999")
        wait_for(lambda: distlog.configs("live.old")["retention.ms"] == "99999999", "the setting")
        kafka.append("live.old", numbered("second", 10, partition=1))
        kafka.trim("live.old", 4)
        mirror.reach("live.old", 20)
        wait_for(lambda: mirror.client.describe_topic("live.old").start_offset == 4, "the trim")
        wait_for(lambda: distlog.committed("follower", "live.new") == (7, "note"), "the group")
    for place in (("live.old", 0), ("live.old", 1), ("live.new", 0)):
        check_equal(distlog.log(*place), kafka.log(*place))
    assert distlog.next_value("follower", "live.new") == b"new 7"


def test_each_codec_continues_the_copy(kafka, distlog, mirror):
    kafka.create("packed")
    for number, codec in enumerate(CODECS, 1):
        kafka.append("packed", numbered(codec * 50, 100))
        with mirror.copying("packed", "--compression", codec):
            mirror.reach("packed", 100 * number)
    check_equal(distlog.log("packed"), kafka.log("packed"))


def test_overtaken_copy_continues_at_the_start(kafka, distlog, mirror):
    kafka.create("overtaken")
    kafka.append("overtaken", numbered("first", 10))
    with mirror.copying("overtaken"):
        mirror.reach("overtaken", 10)
    kafka.append("overtaken", numbered("second", 20))
    kafka.trim("overtaken", 25)
    with mirror.copying("overtaken"):
        mirror.reach("overtaken", 30)
    check_equal(distlog.log("overtaken"), kafka.log("overtaken"))


def test_metadata_of_commits_is_exact(kafka, distlog, mirror):
    """confluent-kafka reads beyond the end of metadata, and what it finds depends on the length."""
    kafka.create("noted")
    kafka.append("noted", numbered("record", 3))
    notes = {f"noted-{size}": "m" * size for size in (0, 1, 3, 4, 9, 12, 24, 40, 4096)}
    for group, note in notes.items():
        kafka.commit(group, "noted", 2, note)
    mirror.run("noted", "--promote")
    assert {group: distlog.committed(group, "noted")[1] for group in notes} == notes


def test_dry_run_lists_and_changes_nothing(kafka, distlog, mirror):
    kafka.create("planned", configs={"segment.jitter.ms": "5"})
    kafka.append("planned", numbered("record", 3))
    kafka.commit("auditors", "planned", 1)
    output = mirror.run("planned", "--dry-run")
    for word in ("planned", "auditors", "segment.jitter.ms"):
        assert word in output
    assert "planned" not in distlog.names()
    assert "auditors" not in distlog.groups()


def test_share_group_must_move_with_kafkas_tools(kafka, mirror, cluster, tmp_path):
    """The commands are those of docs/use/from-kafka.md."""
    kafka.create("jobs")

    def has_job() -> bool:
        kafka.append("jobs", numbered("job", 1))
        return bool(worker.poll(0.2))

    with closing(ShareConsumer(kafka.settings | {"group.id": "mailers"})) as worker:
        worker.subscribe(["jobs"])
        wait_for(has_job, "the share group gets a job")
        worker.commit_sync()
    kafka.append("jobs", numbered("waiting", 20))
    assert "need positions before --promote: 'mailers'" in mirror.run("jobs", "--dry-run")
    assert "share group 'mailers'" in mirror.run("jobs", "--promote", status=1)
    mirror.check_read_only("jobs")

    def reset(address: str, *flags: str) -> bytes:
        group = "--bootstrap-server", address, "--group", "mailers"
        return tool("consumer.group.ShareGroupCommand", *group, "--reset-offsets", *flags)

    offsets = tmp_path / "mailers.csv"
    exporting = "--all-topics", "--to-current", "--dry-run", "--export"
    offsets.write_bytes(reset(kafka.bootstrap, *exporting))
    address = cluster["n1"].kafka_address
    reset(address, "--from-file", str(offsets), "--execute")
    mirror.run("jobs", "--promote")
    values = set()

    def has_waiting_jobs() -> bool:
        values.update(each.value() for each in worker.poll(0.2))
        return len([each for each in values if each.startswith(b"waiting")]) == 20

    with closing(ShareConsumer({"bootstrap.servers": address, "group.id": "mailers"})) as worker:
        worker.subscribe(["jobs"])
        wait_for(has_waiting_jobs, "the waiting jobs run")
    assert len(values) < mirror.end("jobs"), "finished jobs run again"

    # The running command notes the group for a failover, which cannot ask Kafka.
    kafka.create("standby")
    with mirror.copying("standby"):
        mirror.await_note("standby")
    assert "the share groups 'mailers'" in mirror.run("standby", "--failover", status=1)
    assert mirror.client.produce("standby", b"writable") == 0
    # A later test needs a broker without groups, and `Site.groups` lists no share group.
    kafka.admin.delete_consumer_groups(["mailers"])["mailers"].result(TIMEOUT_S)


def test_groups_without_offsets_are_no_share_groups(kafka, mirror):
    kafka.create("unread")

    def has_partition() -> bool:
        member.poll(0.2)
        return bool(member.assignment())

    for protocol in ("classic", "consumer"):
        settings = {"group.id": f"unread-{protocol}", "group.protocol": protocol}
        with Consumer(kafka.settings | settings) as member:
            member.subscribe(["unread"])
            wait_for(has_partition, "the member has joined")
    output = mirror.run("unread", "--promote")
    assert "are not copied: 'unread-classic', 'unread-consumer'" in output


def test_reset_at_kafka_is_followed_until_the_group_moves(kafka, distlog, mirror):
    kafka.create("replayed")
    kafka.append("replayed", numbered("record", 10))
    for group in ("replaying", "early"):
        kafka.commit(group, "replayed", 6)
    with mirror.copying("replayed"):
        wait_for(lambda: distlog.committed("replaying", "replayed") == (6, ""), "the group")
        kafka.commit("replaying", "replayed", 4)
        wait_for(lambda: distlog.committed("replaying", "replayed") == (4, ""), "the reset")
        distlog.commit("early", "replayed", 9)
    kafka.commit("replaying", "replayed", 2)
    assert "group 'early' has moved here" in mirror.run("replayed", "--promote")
    assert distlog.next_value("replaying", "replayed") == b"record 2"
    assert distlog.next_value("early", "replayed") == b"record 9"


def test_acls_at_kafka_need_rules_here(kafka, mirror, broker_ports, make_cluster, tmp_path):
    kafka.create("pay")
    kafka.append("pay", numbered("salary", 1))
    guest = tmp_path / "guest.properties"
    guest.write_text(LOGIN.replace("username=a", "username=guest"), "utf-8")
    pki = tmp_path / "pki"
    secure = make_cluster(["n1"])
    holders = "--nodes", "n1", "--clients", "admin", "--hosts", secure["n1"].host
    subprocess.run([*DISTLOG, "certs", pki, *holders], check=True)
    secure.secure(pki, "admin")
    secure.start()
    asyncio.run(secure.all_ready())
    flags = *NO_GROUPS, *tls_flags(pki, "admin")
    with SyncClient(secure.addresses, credentials=secure.credentials) as client:
        guarded = Mirror(kafka, client, secure.addresses)
        guarded.run("pay", "--dry-run", *flags)
        acl = AclBinding("TOPIC", "pay", "LITERAL", "User:guest", "*", "ALL", "ALLOW")
        kafka.admin.create_acls([acl])[acl].result(TIMEOUT_S)
        # This login may read the topic, but may not list the ACLs.
        limited = Mirror(Site(f"{HOST}:{broker_ports[1]}"), client, secure.addresses)
        output = limited.run("pay", "--promote", "--source-config", str(guest), *flags, status=1)
        assert "does not list its ACLs" in output
        for mode in ((), ("--dry-run",), ("--promote",)):
            assert "the source has 1 ACL" in guarded.run("pay", *mode, *flags, status=1)
        assert [topic.name for topic in client.list_topics()] == ["default"]
        client.change_policy(add=[Rule("admin", "*", "*")])
        guarded.run("pay", "--promote", *flags)
        assert guarded.end("pay") == 1
    # The shared nodes are a trial: on loopback, and without TLS.
    mirror.run("pay", "--promote", *NO_GROUPS)


# --- Refusals to promote --------------------------------------------------------------------------


@pytest.fixture
def topic(kafka):
    """A topic with 100 records, and a group of the same name."""
    name = f"topic-{random.randbytes(4).hex()}"
    kafka.create(name)
    kafka.append(name, numbered("record", 100, timestamp=now_ms() - 2 * HOUR_MS))
    kafka.commit(name, name, 1)
    return name


def check_refusal(mirror: Mirror, topic: str, reason: str, *flags: str) -> None:
    output = mirror.run(f"{topic}.*", "--promote", *flags, status=1)
    assert reason in output
    assert topic in output
    mirror.check_read_only(topic)


def test_open_transaction_is_refused(kafka, distlog, mirror, topic):
    transaction = kafka.begin(topic, numbered("open", 5))
    kafka.append(topic, numbered("behind", 5))
    check_refusal(mirror, topic, "transaction")
    assert mirror.end(topic) <= 100
    transaction.commit_transaction(TIMEOUT_S)
    mirror.run(topic, "--promote")
    check_equal(distlog.log(topic), kafka.log(topic))
    assert distlog.next_value(topic, topic) == b"record 1"
    # A promotion can be repeated.
    mirror.run(topic, "--promote")


def test_running_producer_is_refused(kafka, mirror, topic):
    with repeating(lambda: kafka.append(topic, numbered("more", 1))):
        check_refusal(mirror, topic, "producer")


def test_running_consumer_is_refused(kafka, mirror, topic):
    offsets = itertools.cycle(range(2, 100))
    with repeating(lambda: kafka.commit(topic, topic, next(offsets))):
        check_refusal(mirror, topic, "consumer")


def await_retention(mirror: Mirror) -> None:
    """Return when the nodes have applied the limits of their topics once more."""
    name = f"expiring-{random.randbytes(4).hex()}"
    mirror.client.create_topic(name, retention_age_ms=1000)
    mirror.client.produce(name, b"expires")
    wait_for(lambda: mirror.client.describe_topic(name).start_offset, "the retention applies")


@pytest.mark.parametrize(("limit", "value"), [("retention.ms", HOUR_MS), ("retention.bytes", 1000)])
def test_records_beyond_the_retention_stay(kafka, distlog, mirror, topic, limit, value):
    kafka.append(topic, [{"value": random.randbytes(100_000)} for _ in range(30)])
    kafka.configure(topic, limit, str(value))
    mirror.run(topic, "--promote", "--set", "segment.bytes=1048576")
    await_retention(mirror)
    check_equal(distlog.log(topic), kafka.log(topic))


def test_command_of_the_last_release_loses_no_records(kafka, distlog, cluster, mirror, topic):
    """That command neither stores the time of a promotion, nor marks its groups."""
    older = Mirror(kafka, mirror.client, cluster.addresses, RELEASES[LAST_RELEASE].source)
    kafka.commit(topic, topic, 100)
    kafka.configure(topic, "retention.ms", str(HOUR_MS))
    with older.copying(topic):
        wait_for(lambda: distlog.committed(topic, topic) == (100, ""), "the group")
    kafka.commit(topic, topic, 50)
    check_refusal(mirror, topic, "is further here than at the source")
    older.run(topic, "--promote")
    await_retention(mirror)
    check_equal(distlog.log(topic), kafka.log(topic))


def test_group_at_a_marker_survives_the_retention(kafka, distlog, mirror, topic):
    """The group has read all expired records, but not the marker that follows them."""
    kafka.configure(topic, "retention.ms", str(HOUR_MS))
    expired = numbered("expired", 1, timestamp=now_ms() - 2 * HOUR_MS)
    kafka.begin(topic, expired).commit_transaction(TIMEOUT_S)
    kafka.commit(topic, topic, 101)
    with mirror.copying(topic):
        mirror.reach(topic, 102)
    kafka.append(topic, numbered("unread", 3))
    mirror.run(topic, "--promote")
    mirror.client.configure_topic(topic, configs={MIRROR_PROMOTED: None})
    wait_for(lambda: mirror.client.describe_topic(topic).start_offset > 0, "the retention applies")
    assert distlog.next_value(topic, topic) == b"unread 0"


def test_conflicting_schema_is_refused(mirror, topic, make_cluster):
    """Both registries have given the same id to different schemas."""
    ours = mirror.client.register_schema("ours", '"int"')
    registry = make_cluster(["n1"])
    registry.serve_console()
    registry.start()
    asyncio.run(registry.all_ready())
    with SyncClient(registry.addresses) as client:
        client.configure_schemas(mode="IMPORT")
        client.register_schema("theirs", '"string"', schema_id=ours.schema_id, version=1)
    flags = "--promote", "--schema-registry", registry["n1"].console_url
    assert "theirs" in mirror.run(topic, *flags, status=1)
    mirror.check_read_only(topic)


def test_missed_tombstones_are_refused(kafka, mirror, topic):
    with mirror.copying(topic):
        mirror.reach(topic, 100)
    mirror.client.configure_topic(topic, configs={MIRROR_SYNCED: now_ms() - 25 * HOUR_MS})
    kafka.configure(topic, "cleanup.policy", "compact")
    kafka.append(topic, [{"key": "deleted"}])
    check_refusal(mirror, topic, "tombstones")


def test_source_without_groups_is_refused(kafka, mirror, topic):
    for answer in kafka.admin.delete_consumer_groups(list(kafka.groups())).values():
        answer.result(TIMEOUT_S)
    assert "--groups ''" in mirror.run(topic, "--promote", status=1)
    mirror.check_read_only(topic)


def test_ordinary_topic_is_refused(kafka, distlog, mirror, topic):
    taken = f"{topic}-taken"
    distlog.create(taken)
    kafka.create(taken)
    kafka.append(taken, numbered("record", 3))
    check_refusal(mirror, topic, taken)
    assert mirror.end(taken) == 0


def test_recreated_source_is_refused(kafka, mirror, topic):
    with mirror.copying(topic):
        mirror.reach(topic, 100)
    kafka.admin.delete_topics([topic])[topic].result(TIMEOUT_S)
    wait_for(lambda: topic not in kafka.names(), "the topic is deleted")
    kafka.create(topic)
    kafka.append(topic, numbered("other", 200))
    check_refusal(mirror, topic, "another", *NO_GROUPS)
    assert mirror.end(topic) == 100


@pytest.mark.parametrize(
    ("make", "size"), [(random.randbytes, 9 << 20), (bytes, 65 << 20)], ids=["packed", "unpacked"]
)
def test_huge_record_is_refused(kafka, mirror, topic, make, size):
    kafka.configure(topic, "max.message.bytes", "10000000")
    wait_for(lambda: kafka.configs(topic)["max.message.bytes"] == "10000000", "the setting applies")
    producer = kafka.producer({"compression.type": "zstd", "message.max.bytes": 2 * size})
    kafka.append(topic, [{"value": make(size)}], producer)
    check_refusal(mirror, topic, "offset 100")
    assert mirror.end(topic) <= 100


def test_source_that_lost_records_is_refused(cluster, distlog, mirror, tmp_path):
    """A broker loses the ends of two logs in a crash, while the command runs."""
    with kafka_cluster(tmp_path, ["kafka"]) as broker:
        kafka = Site(broker.brokers)
        mirror = Mirror(kafka, mirror.client, cluster.addresses)
        damaged = "crash.shorter", "crash.regrown"
        with mirror.copying(r"crash\..*") as process:
            for name in ("crash.intact", *damaged):
                kafka.create(name)
                kafka.append(name, numbered("first", 10))
                kafka.append(name, numbered("second", 10))
                mirror.reach(name, 20)
            os.kill(broker.pids[0], signal.SIGKILL)
            # Otherwise the command would see that a log is short before it grows again.
            process.send_signal(signal.SIGSTOP)
            for name in damaged:
                (segment,) = (tmp_path / "kafka" / f"{name}-0").glob("*.log")
                os.truncate(segment, segment.stat().st_size - 1)
            with started([*JAVA, "-cp", f"{JARS}/*", "kafka.Kafka", tmp_path / "kafka.properties"]):
                kafka.append("crash.regrown", numbered("third", 20))
                kafka.append("crash.intact", numbered("third", 20))
                process.send_signal(signal.SIGCONT)
                mirror.reach("crash.intact", 40)
                check_equal(distlog.log("crash.intact"), kafka.log("crash.intact"))
                for name in damaged:
                    check_refusal(mirror, name, "lost records", *NO_GROUPS)
                    assert mirror.end(name) == 20


# --- The way back ---------------------------------------------------------------------------------


def test_way_back_survives_a_kill(kafka, distlog, mirror, topic, broker_ports, tmp_path):
    kafka.begin(topic, numbered("aborted", 9)).abort_transaction(TIMEOUT_S)
    mirror.run(topic, "--promote")
    distlog.begin(topic, numbered("aborted", 9)).abort_transaction(TIMEOUT_S)
    distlog.append(topic, numbered("new", 90_000))
    mirror.client.produce(topic, b"from gRPC")
    originals = distlog.log(topic).records
    unread = originals[-100]
    distlog.commit(topic, topic, unread.offset)
    login = tmp_path / "kafka.properties"
    login.write_text(LOGIN, "utf-8")
    command = [sys.executable, EXAMPLES / "back_to_kafka.py", "--kafka-config", login]
    command += [distlog.bootstrap, f"{HOST}:{broker_ports[1]}", topic]

    kafka.commit("watcher", topic, 100)
    with kafka.member("watcher") as watcher:
        watcher.subscribe([topic])
        with started(command):
            assert watcher.poll(TIMEOUT_S).value() == b"new 0"
    assert len(kafka.values(topic)) < len(originals), "the kill came too late"
    for _ in range(2):
        subprocess.run(command, check=True, timeout=TIMEOUT_S)
    for copy, original in zip(kafka.log(topic).records, originals, strict=True):
        assert (copy.value, copy.timestamp) == (original.value, original.timestamp)
    assert kafka.next_value(topic, topic) == unread.value

    kafka.append(topic, numbered("foreign", 1))
    refused = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert refused.returncode == 1
    assert "another program has written" in refused.stderr

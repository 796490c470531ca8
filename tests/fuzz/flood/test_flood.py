"""No valid request stops a node, causes an internal error, or keeps a bystander from writing.

CI keeps most lists short.
With `--full-limits`, as in `make fuzz`, every list is as long as the port allows.
"""

import asyncio
import gc
import logging
from collections.abc import Awaitable, Callable, Iterator
from random import Random
from traceback import format_exc
from types import FunctionType, ModuleType

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.cluster.raft.pysyncobj_adapter import RaftSettings
from distlog.cluster.reads.status import SegmentLimits
from distlog.server.kafka.table import APIS
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.groups.limits import STORED
from tests.fuzz.flood.cluster import ADMIN, GUEST, Client, ServedCluster
from tests.fuzz.flood.draw import PADDING, TEXT_SIZE_MAX, Draw, Names
from tests.fuzz.flood.grpc_requests import GRPC, METHODS
from tests.fuzz.flood.kafka_requests import KAFKA, KEYS, LIMITS, versions_of
from tests.support.kafka_protocol import read_response
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import THREE, records_of, simulated

NAMES = [*KAFKA, *GRPC]
PARTITION_COUNT = 20
# In a quick run: more elements than a node handles in one step of its event loop.
ELEMENT_COUNT = 110
# The generators name no member of the cluster, and distlog lacks streams groups.
NEVER_SUCCEED = {
    # These need the session or the receipt of an earlier request.
    "ShareAcknowledge",
    "log.v1.Queues.SettleJobs",
    *("log.v1.Cluster.RemoveMember", "log.v1.Cluster.Leave"),
    "StreamsGroupHeartbeat",
    # The flooded cluster has no shards.
    *("log.v1.Cluster.RemoveShard", "log.v1.Cluster.ReplaceShard"),
    *("log.v1.Cluster.PlanMove", "log.v1.Cluster.StartMove"),
    *("log.v1.Cluster.CancelMove", "log.v1.Cluster.ResumeMove"),
}
# The leader gathers these for a moment, so those of many clients meet in its entries.
COMMITS = ("OffsetCommit", "log.v1.Groups.CommitOffsets")
# A committed offset takes at least this many bytes of an entry.
OFFSET_SIZE_MIN = 24
# The bystander writes at this interval.
WRITE_INTERVAL_S = 0.25
# Each of the bystander's writes must succeed in this time.  An election is shorter.
WRITE_TIMEOUT_S = 5.0
# Responses up to this size are decoded by kio, which is slow.
DECODED_SIZE_MAX = 20_000


class Flood:
    """A served cluster with a bystander, and the checks that hold after every wave of requests."""

    def __init__(self, served: ServedCluster, seed: int, caplog: pytest.LogCaptureFixture) -> None:
        self.served = served
        self.random = Random(seed)
        self._caplog = caplog
        # The first error of each kind.
        # The flood continues after an error, so that it hides no other.
        self.internal_errors: dict[str, str] = {}
        # The bystander's acknowledged records, and the time of the last one.
        self._written: list[bytes] = []
        self._written_at_s = served.cluster.loop.time()

    def draw(self, count: int, names: Names, *, is_extreme: bool = False) -> Draw:
        random = Random(self.random.getrandbits(64))
        return Draw(random, count, self.served.partition_count, names, is_extreme)

    async def send(
        self, name: str, draw: Draw, user: str = ADMIN, version: int | None = None
    ) -> int:
        """Send one request on a new connection, an extreme one sometimes to a follower.

        Return the size of its responses.
        """
        any_node = draw.random.choice(list(self.served.nodes.values()))
        node = draw.choice(await self.served.leader(), any_node)
        client = Client(node, user)
        term = node.log.status(with_topics=False).term
        try:
            prepared = await client.prepare(name, draw, version)
            responses = await client.send(prepared)
        except asyncio.IncompleteReadError:
            # If there are transactions, a new leader closes its older connections on purpose.
            if node.log.status(with_topics=False).term == term or not len(
                node.log.transactions.table
            ):
                raise
            return 0
        client.close()
        if name in KAFKA and len(responses[0]) <= DECODED_SIZE_MAX:
            read_response(KEYS[name], prepared.version, responses[0])
        return sum(map(len, responses))

    async def wave(self, what: str, *requests: Awaitable[object]) -> None:
        """Run the requests at the same time, and check the cluster."""
        results = await asyncio.gather(*requests, return_exceptions=True)
        self._check_nodes(what)
        for result in results:
            # A node closes a connection after an internal error.
            if isinstance(result, BaseException) and not self.internal_errors:
                raise AssertionError(f"no proper response to {what}") from result
        waited_s = self.served.cluster.loop.time() - self._written_at_s
        assert waited_s < WRITE_TIMEOUT_S, f"the bystander cannot write during {what}"

    async def check_operator(self, what: str) -> None:
        """Check that an operator gets the metrics and the list of groups."""
        leader = await self.served.leader()
        listed = await Client(leader).call("log.v1.Groups.ListGroups", [b""])
        self._check_nodes(f"ListGroups after {what}")
        assert listed or self.internal_errors
        try:
            leader.monitor.exposition()
        except Exception:
            self.internal_errors.setdefault("metrics", f"/metrics after {what}: {format_exc(-3)}")

    def _check_nodes(self, what: str) -> None:
        assert not self.served.cluster.failures, f"during {what}"
        for record in self._caplog.records:
            if record.levelno >= logging.ERROR:
                kind = repr(record.exc_info[1])[:100] if record.exc_info else record.msg
                text = logging.Formatter().format(record)[-2000:]
                self.internal_errors.setdefault(kind, f"during {what}: {text}")
        self._caplog.clear()
        for node in self.served.nodes.values():
            assert not node.kafka.stats.refusals["malformed"], f"a request of {what} is not valid"
            for name, stats in node.kafka.stats.by_api.items():
                assert not stats.errors[Code.UNKNOWN_SERVER_ERROR], f"{name} during {what}"

    async def write_for_ever(self) -> None:
        """Write as the bystander, until a write has failed for too long."""
        loop = self.served.cluster.loop
        while loop.time() - self._written_at_s < WRITE_TIMEOUT_S:
            record = b"%f" % loop.time()
            message = log_pb2.ProduceRequest(topic="bystander", record=record).SerializeToString()
            if await Client(await self.served.leader()).call("log.v1.Log.Produce", [message]):
                if loop.time() - self._written_at_s >= WRITE_TIMEOUT_S:
                    return
                self._written.append(record)
                self._written_at_s = loop.time()
            await asyncio.sleep(WRITE_INTERVAL_S)

    async def check_bystander(self) -> None:
        """Check that the bystander still writes, and all nodes have its acknowledged records.

        The records must be in order.
        """
        count = len(self._written)
        await self.wave(
            "the end", self.served.cluster.loop.until(lambda: len(self._written) > count)
        )
        written = dict.fromkeys(self._written)
        for node in self.served.nodes.values():
            await node.machine.ask(lambda log: log.reads.confirm())
            stored = await node.machine.ask(lambda log: records_of(log, "bystander"))
            assert [record for record in stored if record in written] == list(written)


Run = Callable[[Callable[[Flood], Awaitable[None]], int], None]


@pytest.fixture
def run(caplog: pytest.LogCaptureFixture) -> Run:
    """Return a function that runs a flood with a seed, while the bystander writes."""

    def run(body: Callable[[Flood], Awaitable[None]], seed: int) -> None:
        async def story(cluster: SimulatedCluster) -> None:
            served = ServedCluster(cluster, PARTITION_COUNT)
            await served.start()
            await (await served.leader()).machine.ask(
                lambda log: log.admin.create_topic("bystander", SegmentLimits())
            )
            flood = Flood(served, seed, caplog)
            writing = asyncio.create_task(flood.write_for_ever())
            try:
                await body(flood)
                await flood.check_bystander()
            finally:
                writing.cancel()
                assert not flood.internal_errors, "\n\n".join(flood.internal_errors.values())

        simulated(story, THREE, seed, in_flight_size_max=RaftSettings().in_flight_size_max)

    return run


@pytest.fixture
def is_full(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--full-limits"))


def test_every_api_has_a_generator() -> None:
    assert KAFKA.keys() == {api.name for api in APIS.values()}
    assert GRPC.keys() == METHODS.keys()


def test_every_generator_makes_requests_that_succeed(run: Run) -> None:
    async def body(flood: Flood) -> None:
        assert all(
            each.grpc.calls.ended.keys() == GRPC.keys() for each in flood.served.nodes.values()
        )
        for name in NAMES:
            if "Delete" in name or "Remove" in name or "Reset" in name or "Queue" in name:
                await flood.served.restore()
            node = await flood.served.leader()
            if name == "JoinGroup":
                version = 3
            elif name in KAFKA:
                version = versions_of(name)[-1]
            else:
                version = 0
            stats = node.kafka.stats.by_api[name].errors if name in KAFKA else {}
            before = stats.get(0, 0)
            size = await flood.send(name, flood.draw(1, Names.KNOWN), version=version)
            codes = node.grpc.calls.ended[name].codes if name in GRPC else {}
            has_succeeded = stats[0] > before if name in KAFKA else size > 0 or codes["OK"] > 0
            assert has_succeeded == (name not in NEVER_SUCCEED), (name, stats, codes)

    run(body, 0)


@pytest.mark.seeds(1)
def test_extreme_requests_harm_nobody(run: Run, seed: int, is_full: bool) -> None:
    async def body(flood: Flood) -> None:
        random = flood.random
        names = random.sample(NAMES, len(NAMES))
        # Five APIs at a time, so that they meet each other.
        for some in (names[first : first + 5] for first in range(0, len(names), 5)):
            requests = []
            for name in some:
                # Requests of members mostly fail if anything about the member is extreme.
                for _ in range(40 if is_full or name == "SyncGroup" else 8):
                    draw = flood.draw(
                        random.choice((1, 2, 8)), random.choice(list(Names)), is_extreme=True
                    )
                    requests.append(flood.send(name, draw, random.choice((ADMIN,) * 7 + (GUEST,))))
            await flood.wave(", ".join(some), *requests)
            await flood.check_operator(", ".join(some))
            await flood.served.restore()

    run(body, seed)


@pytest.mark.seeds(1)
def test_long_requests_harm_nobody(run: Run, seed: int, is_full: bool) -> None:
    async def body(flood: Flood) -> None:
        random = flood.random
        for name in random.sample(NAMES, len(NAMES)):
            draw = flood.draw(
                LIMITS.element_count_max if is_full else ELEMENT_COUNT, random.choice(list(Names))
            )
            leader = await flood.served.leader()
            clients = [Client(leader) for _ in range(2)]
            prepared = await clients[0].prepare(name, draw)
            await flood.wave(f"{name} with {draw}", *(each.send(prepared) for each in clients))
            for client in clients:
                client.close()
        await flood.check_operator("long requests")

    run(body, seed)


@pytest.mark.seeds(1)
def test_commits_that_together_exceed_an_entry(run: Run, seed: int) -> None:
    name = COMMITS[seed % len(COMMITS)]

    async def body(flood: Flood) -> None:
        leader = await flood.served.leader()
        draw = flood.draw(10_000, Names.KNOWN)
        count = RaftSettings().entry_size_max // (OFFSET_SIZE_MIN * draw.count) + 2
        clients = [Client(leader) for _ in range(count)]
        await asyncio.gather(*(each.connect() for each in clients))
        prepared = await clients[0].prepare(name, draw)
        before = leader.log.groups.commits.stored_count
        # The leader proposes the first commit at once, and gathers those that follow.
        await flood.send(name, flood.draw(1, Names.KNOWN))
        await flood.wave(name, *(each.send(prepared) for each in clients))
        assert leader.log.groups.commits.stored_count - before == count + 1

    run(body, seed)


@pytest.fixture
def group_count_max(is_full: bool) -> Iterator[int]:
    """Return the size of the table of groups, which is small in a quick run."""
    usual = STORED.group_count_max
    object.__setattr__(STORED, "group_count_max", usual if is_full else 40)
    yield STORED.group_count_max
    object.__setattr__(STORED, "group_count_max", usual)


def test_throwaway_groups_keep_nobody_out(run: Run, group_count_max: int) -> None:
    async def body(flood: Flood) -> None:
        leader = await flood.served.leader()
        clients = [Client(leader) for _ in range(min(group_count_max // 2, 500))]

        async def come_and_go(client: Client, group: str) -> None:
            if member := await client.join(group):
                await client.ask(
                    "LeaveGroup", 0, {"group_id": group, "member_id": member.member_id}
                )

        for turn in range(group_count_max // len(clients) + 1):
            visits = [come_and_go(each, f"probe-{turn}-{n}") for n, each in enumerate(clients)]
            await flood.wave("throwaway groups", *visits)
        assert await Client(leader).join("real"), "a Kafka client cannot join a new group"
        assert await Client(leader).member_heartbeat("native"), (
            "a gRPC client cannot join a new group"
        )

    run(body, 0)


@pytest.mark.seeds(1)
def test_nodes_keep_no_names_of_denied_requests(run: Run, seed: int) -> None:
    async def body(flood: Flood) -> None:
        requests = []
        for name in NAMES:
            draw = flood.draw(2, Names.NEW)
            draw.name_size = TEXT_SIZE_MAX
            requests.append(flood.send(name, draw, GUEST))
        await flood.wave("denied requests", *requests)
        kept = [text for text in texts_held_by(flood.served.nodes) if PADDING * 1000 in text]
        assert not len(kept), f"the nodes keep {len(kept)} long names"

    run(body, seed)


def texts_held_by(root: object) -> Iterator[str]:
    """Yield the texts that an object refers to, directly or not.

    Leave out what only code refers to.
    """
    # The log fixture leads to pytest, which keeps the output of earlier tests.
    left_out = type | ModuleType | FunctionType | pytest.LogCaptureFixture
    seen = {id(root)}
    waiting = [root]
    while waiting:
        for each in gc.get_referents(waiting.pop()):
            if id(each) not in seen and not isinstance(each, left_out):
                seen.add(id(each))
                waiting.append(each)
                if isinstance(each, str):
                    yield each


def test_repeated_names_do_not_multiply_responses(run: Run) -> None:
    async def body(flood: Flood) -> None:
        await flood.send("CreateAcls", flood.draw(50, Names.NEW))
        for name in NAMES:
            if name.endswith(("ServerReflectionInfo", "Backup")):
                # Each element is a request of its own.
                continue
            sizes = []
            for count in (52, 2):
                if "Offset" in name or "Group" in name:
                    await flood.served.restore(metadata="x" * 4096)
                version = versions_of(name)[-1] if name in KAFKA else 0
                sizes.append(
                    await flood.send(name, flood.draw(count, Names.REPEATED), version=version)
                )
            # An element may have an error with its message.
            assert sizes[0] - sizes[1] <= 50 * 200, name

    run(body, 0)

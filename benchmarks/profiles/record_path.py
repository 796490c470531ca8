"""Show which files and functions of distlog/ one record passes, and its CPU time.

    python -m benchmarks.profiles.record_path [--protocol grpc|kafka] [--calls] [--records 40]
                                     [--directory DIRECTORY] [--json]

The program starts three nodes on loopback.  A client produces single records to the leader and then
consumes one of them.  It waits after each answer until the nodes have finished their work.  The
output begins with one line for each node.  Tables follow with the files in the order in which the
record reaches them.  `--calls` also lists every call of one record in order, indented by depth.

Calls: a profiler in each node notes them.  A call is the start of a function, method, property or
lambda of distlog/.  Resuming after an `await` or a `yield` is not a call, and a comprehension
belongs to its function.  The figure of a function is the lower quartile over the half of the
records that were finished fastest.  This leaves out ticks, heartbeats, gossip and health checks,
which coincide with few records.

CPU time: the total of a process comes from the kernel, before the profiler starts.  It is the
lower quartile with a record, minus the lower quartile without a record.  The profile then divides
this total among the files; calls into libraries belong to the file that makes them.  The event
loop, gRPC's threads and the kernel take the remainder.
"""

import argparse
import json
import os
import random
import signal
import socket
import statistics
import struct
import tempfile
import time
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import grpc

import distlog
from benchmarks.harness.cluster import BenchCluster, running_cluster
from benchmarks.harness.processes import machine, processor_s
from benchmarks.profiles.instrumented import instrumented
from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.api.record_size import SMALL

PACKAGE = f"{Path(distlog.__file__).parent}/"
RECORD = b"x" * 100
TOPIC = "default"
WARM_UP_COUNT = 50
SLEEP_CHECK_COUNT = 3
# The nodes have finished a record when they are asleep at SLEEP_CHECK_COUNT checks, this far apart.
# The checks must be short, so that most records fall between two heartbeats.
SLEEP_CHECK_S = 0.003
# A random pause up to this long precedes each request.
# At a steady pace, all requests can fall in step with the heartbeats.
PAUSE_MAX_S = 0.02
# Two kinds of events in the output of the profiler.
CALL = 0
RETURN = 1
# The field of a function, in that output, that holds the position at which a call starts.
START = 3
# A generator expression has a frame of its own, but belongs to its function.
PARTS_OF_FUNCTIONS = ("<genexpr>",)
TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class PathCost:
    """The calls and the CPU time of one function, or of one file."""

    file: str
    # Empty for a file.
    function: str
    call_count: int
    # Calls before the client has its answer.
    early_count: int
    us: float


@dataclass(frozen=True, slots=True)
class TracedCall:
    """One call while a node handled one record."""

    # How many functions of distlog/ enclose this call in its thread.
    depth: int
    # Since the client sent its request; the profiler slows this down.
    us: float
    file: str
    function: str


@dataclass(frozen=True, slots=True)
class RecordPath:
    """The path of a record through one node."""

    operation: str
    role: str
    # CPU time of the whole process.
    us: float
    # In the order in which the record reaches them.
    functions: Sequence[PathCost]
    # All calls of one typical record.
    calls: Sequence[TracedCall]
    # When the client had the answer to that record, on the clock of the calls.
    answered_us: float

    @property
    def files(self) -> list[PathCost]:
        """The functions, added up by file."""
        by_file: dict[str, list[PathCost]] = defaultdict(list)
        for each in self.functions:
            by_file[each.file].append(each)
        return [
            PathCost(
                file,
                "",
                sum(each.call_count for each in functions),
                sum(each.early_count for each in functions),
                sum(each.us for each in functions),
            )
            for file, functions in by_file.items()
        ]

    @property
    def summary(self) -> str:
        """The line of this node at the top of the output."""
        files = self.files
        early_count = sum(each.early_count for each in files)
        return (
            f"{self.operation}, {self.role}: {len(files)} files, "
            f"{sum(each.call_count for each in files):,} calls, {self.us:,.0f} us ({early_count:,} "
            "calls before the answer)"
        )

    def as_dict(self) -> dict[str, object]:
        """Return what `--json` prints."""
        return asdict(self) | {"files": [asdict(each) for each in self.files]}


# --- Clients -------------------------------------------------------------------------------------


class GrpcRecords:
    """Produces and consumes single records by gRPC."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address)
        self._stub = log_pb2_grpc.LogStub(self._channel)

    def produce(self) -> int:
        """Produce one record and return its offset."""
        request = log_pb2.ProduceRequest(record=RECORD)
        return int(self._stub.Produce(request, TIMEOUT_S, SMALL).offset)

    def consume(self, offset: int) -> None:
        """Consume the record at an offset."""
        self._stub.Consume(log_pb2.ConsumeRequest(offset=offset), timeout=TIMEOUT_S)

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()


class KafkaRecords:
    """Produces and consumes single records by Kafka's protocol.

    It sends Produce 10 and Fetch 12, as librdkafka 2 does.
    """

    # Size, API key, API version, correlation id, client id, no tags.
    HEADER = struct.Struct(">ihhih5sb")
    # Where an answer holds the partition's error code, not counting the topic's name.
    PRODUCE_ERROR = 16
    FETCH_ERROR = 26

    def __init__(self, address: str) -> None:
        from aiokafka.record.default_records import DefaultRecordBatchBuilder

        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        builder = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, 1 << 20)
        builder.append(0, 0, None, RECORD, [])
        self._batch = bytes(builder.build())
        # An array of one topic begins with its name.
        self._topic = struct.pack(">bb", 2, len(TOPIC) + 1) + TOPIC.encode()

    def produce(self) -> int:
        """Produce one record and return its offset."""
        size = len(self._batch) + 1
        assert 1 << 7 <= size < 1 << 14, "a varint of two bytes"
        # No transactional id, acks=all, timeout.
        body = struct.pack(">bhi", 0, -1, 10_000) + self._topic
        body += struct.pack(">biBB", 2, 0, size & 0x7F | 0x80, size >> 7) + self._batch + bytes(3)
        _, offset = struct.unpack_from(">hq", *self._answer(0, 10, body, self.PRODUCE_ERROR))
        return int(offset)

    def consume(self, offset: int) -> None:
        """Consume the record at an offset."""
        # Replica id of a consumer, longest wait, least and most bytes, isolation level, no fetch
        # session.
        body = struct.pack(">iiiibii", -1, 500, 1, 50 << 20, 0, 0, -1) + self._topic
        body += struct.pack(">biiqiqib", 2, 0, -1, offset, -1, -1, len(self._batch), 0)
        self._answer(1, 12, body + b"\0\1\1\0", self.FETCH_ERROR)

    def _answer(self, key: int, version: int, body: bytes, error_at: int) -> tuple[bytes, int]:
        """Send a request; return the response and the position of its error code, which is 0."""
        size = self.HEADER.size - 4 + len(body)
        self._socket.sendall(self.HEADER.pack(size, key, version, 1, 5, b"bench", 0) + body)
        answer = b""
        while len(answer) < 4 or len(answer) < 4 + struct.unpack_from(">i", answer)[0]:
            received = self._socket.recv(1 << 16)
            if not received:
                raise SystemExit("the node closed the connection")
            answer += received
        error_at += len(TOPIC)
        (error,) = struct.unpack_from(">h", answer, error_at)
        if error:
            raise SystemExit(f"the node answered with Kafka's error code {error}")
        return answer, error_at

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


# --- Measurement ---------------------------------------------------------------------------------


def wait_for_sleep(pids: Sequence[int]) -> None:
    """Wait until these processes have finished their work."""
    count = 0
    ends_at = time.monotonic() + TIMEOUT_S
    while count < SLEEP_CHECK_COUNT and time.monotonic() < ends_at:
        time.sleep(SLEEP_CHECK_S)
        count = count + 1 if all(map(is_asleep, pids)) else 0


def is_asleep(pid: int) -> bool:
    """Tell whether all threads of a process sleep."""
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        # A thread can end meanwhile.
        with suppress(FileNotFoundError, ProcessLookupError):
            if path.read_text("utf-8").rpartition(")")[2].split()[0] != "S":
                return False
    return True


@dataclass(frozen=True, slots=True)
class RequestTimes:
    """When a request was sent, answered and finished, in nanoseconds of the monotonic clock."""

    sent_at: int
    answered_at: int
    ended_at: int

    @property
    def duration(self) -> int:
        """How long the nodes worked for the request."""
        return self.ended_at - self.sent_at


@dataclass(frozen=True, slots=True)
class Request:
    """A request that the client repeats, and the nodes whose paths are shown."""

    operation: str
    send: Callable[[], object]
    roles: Sequence[str]

    def repeat(
        self, pids: dict[str, int], count: int
    ) -> tuple[list[RequestTimes], dict[str, float]]:
        """Send the request `count` times.

        Return the times of the requests, and each node's CPU time for one request, in
        microseconds.
        """
        found: dict[tuple[str, bool], list[float]] = defaultdict(list)
        all_times = []
        for number in range(2 * count):
            # Every second time nothing is sent: background work alone.
            is_sent = number % 2 == 0
            time.sleep(random.uniform(0, PAUSE_MAX_S))
            before = {role: processor_s(pids[role]) for role in self.roles}
            sent_at = time.monotonic_ns()
            if is_sent:
                self.send()
            answered_at = time.monotonic_ns()
            wait_for_sleep(list(pids.values()))
            if is_sent:
                all_times.append(RequestTimes(sent_at, answered_at, time.monotonic_ns()))
            for role, seconds in before.items():
                found[role, is_sent].append(processor_s(pids[role]) - seconds)
        typical = {key: sorted(each)[len(each) // 4] for key, each in found.items()}
        costs = {
            role: max(0.0, typical[role, True] - typical[role, False]) * 1e6 for role in self.roles
        }
        return all_times, costs


def measure(directory: Path, protocol: str, count: int) -> list[RecordPath]:
    """Run a cluster and return the paths of a record through it."""
    outputs = Path(tempfile.mkdtemp(dir=directory))
    with ExitStack() as stack:
        program = lambda name: instrumented("called", outputs / name)  # noqa: E731
        cluster = stack.enter_context(running_cluster(directory, program=program))
        roles = cluster.roles()
        pids = {role: cluster.pids[name] for role, name in roles.items()}
        requests = requests_of(cluster, roles, protocol, stack)
        costs = [each.repeat(pids, count)[1] for each in requests]
        for pid in pids.values():
            os.kill(pid, signal.SIGUSR1)
        profiled = [each.repeat(pids, count) for each in requests]
        if cluster.roles() != roles:
            raise SystemExit("the leader changed during the measurement: run this again")
    # Each node wrote its profile when it stopped.
    profiles = {role: Profile.read(outputs / name) for role, name in roles.items()}
    return [
        profiles[role].path(request.operation, role, all_times, profiled_costs[role], us)
        for request, (all_times, profiled_costs), by_role in zip(
            requests, profiled, costs, strict=True
        )
        for role, us in by_role.items()
    ]


def requests_of(
    cluster: BenchCluster, roles: dict[str, str], protocol: str, stack: ExitStack
) -> list[Request]:
    """Connect to the nodes and return the requests to measure."""
    clients: dict[str, GrpcRecords | KafkaRecords] = {}
    for role, name in roles.items():
        if protocol == "grpc":
            clients[role] = GrpcRecords(cluster.address(name))
        else:
            clients[role] = KafkaRecords(cluster.address(name, "kafka"))
        stack.callback(clients[role].close)
    produce = clients["leader"].produce
    offset = [produce() for _ in range(WARM_UP_COUNT)][-1]
    # Kafka clients consume from the leader.
    readers = tuple(roles) if protocol == "grpc" else ("leader",)
    return [
        Request("Produce", produce, tuple(roles)),
        *(Request("Consume", partial(clients[role].consume, offset), (role,)) for role in readers),
    ]


# --- Profiles ------------------------------------------------------------------------------------


class Profile:
    """The calls in one node, as `benchmarks.profiles.instrumented.Calls` wrote them."""

    def __init__(self, functions: Sequence[Sequence[Any]], threads: Any, cost_ns: float) -> None:
        self._functions = functions
        self._threads: Sequence[Sequence[int]] = threads
        self._cost_ns = cost_ns

    @classmethod
    def read(cls, path: Path) -> Profile:
        """Read the file that a node wrote."""
        return cls(**json.loads(path.read_text("utf-8")))

    def path(
        self,
        operation: str,
        role: str,
        all_times: Sequence[RequestTimes],
        profiled_us: float,
        us: float,
    ) -> RecordPath:
        """Return the path of the typical record.

        profiled_us, us: the CPU time of a record in this process, with the profiler and
            without.
        """
        calls: list[list[tuple[int, int, int]]] = [[] for _ in all_times]
        times = [Counter[int]() for _ in all_times]
        for thread in self._threads:
            for number, at, function, depth, took_ns in self._own_events(thread, all_times):
                if depth is not None:
                    calls[number].append((at, depth, function))
                # The first thread is the event loop's.
                if thread is self._threads[0]:
                    times[number][function] += took_ns
        counts = [Counter(function for *_, function in each) for each in calls]
        early = [
            Counter(function for at, _, function in each if at < when.answered_at)
            for each, when in zip(calls, all_times, strict=True)
        ]
        # The longer a record takes, the more background work coincides with it.
        fastest = sorted(range(len(all_times)), key=lambda each: all_times[each].duration)
        fastest = fastest[: (len(all_times) + 1) // 2]
        typical, typical_early, ns = (
            _lower_quartiles([found[each] for each in fastest]) for found in (counts, early, times)
        )
        example = min(fastest, key=lambda each: _difference(counts[each], typical))
        order = [
            each
            for each in dict.fromkeys((*(function for *_, function in calls[example]), *typical))
            if typical[each]
        ]
        # A busy machine slows everything down, which does not change the shares.
        unprofiled_us = profiled_us - self._profiler_us(all_times)
        factor = us / max(unprofiled_us, sum(ns[each] for each in order) / 1000, 1.0)
        began_at = all_times[example].sent_at
        return RecordPath(
            operation,
            role,
            us,
            [
                PathCost(
                    *self._name(each), typical[each], typical_early[each], factor * ns[each] / 1000
                )
                for each in order
            ],
            [
                TracedCall(depth, (at - began_at) / 1000, *self._name(function))
                for at, depth, function in sorted(calls[example], key=lambda each: each[0])
                if typical[function]
            ],
            (all_times[example].answered_at - began_at) / 1000,
        )

    def _name(self, function: int) -> tuple[str, str]:
        file, name, *_ = self._functions[function]
        return file.removeprefix(PACKAGE), name

    def _profiler_us(self, all_times: Sequence[RequestTimes]) -> float:
        """Return how much CPU time the profiler took for one record."""
        counts = [
            sum(
                bisect(thread[3::5], each.ended_at) - bisect(thread[3::5], each.sent_at)
                for thread in self._threads
            )
            for each in all_times
        ]
        return statistics.median(counts) * self._cost_ns / 1000

    def _own_events(
        self, events: Sequence[int], all_times: Sequence[RequestTimes]
    ) -> Iterator[tuple[int, int, int, int | None, int]]:
        """Yield each event of the requests while a function of distlog/ is running.

        An event has the number of the request, the time, the innermost of these functions, the
        depth of the call if one starts, and the nanoseconds until the next event.
        """
        is_own = [file.startswith(PACKAGE) for file, *_ in self._functions]
        is_part = [name.endswith(PARTS_OF_FUNCTIONS) for _, name, *_ in self._functions]
        began_at = [each.sent_at for each in all_times]
        kinds, functions, positions, times, spent = (events[field::5] for field in range(5))
        running: list[int] = []
        cost_ns = round(self._cost_ns)
        for kind, function, position, at, begin, end in zip(
            kinds, functions, positions, times, spent, [*spent[1:], *spent[-1:]], strict=True
        ):
            depth = None
            if is_own[function] and kind == CALL:
                if is_part[function] and running:
                    running.append(running[-1])
                else:
                    if position == self._functions[function][START]:
                        depth = len(running)
                    running.append(function)
            elif is_own[function] and kind == RETURN and running:
                running.pop()
            number = bisect(began_at, at) - 1
            if running and number >= 0 and at < all_times[number].ended_at:
                yield number, at, running[-1], depth, max(0, end - begin - cost_ns)


def _lower_quartiles(records: Sequence[Counter[int]]) -> Counter[int]:
    """Return the lower quartile of each function."""
    functions = {function for each in records for function in each}
    place = (len(records) - 1) // 4
    return Counter(
        {function: sorted(each[function] for each in records)[place] for function in functions}
    )


def _difference(one: Counter[int], other: Counter[int]) -> int:
    return sum(abs(one[function] - other[function]) for function in one.keys() | other.keys())


# --- Output --------------------------------------------------------------------------------------


def text_of(path: RecordPath, *, with_calls: bool) -> str:
    """Return the table of files, and the calls if they are wanted."""
    lines = [f"## {path.operation}, {path.role}", ""]
    lines += ["| file | calls | before the answer | us |", "| --- | ---: | ---: | ---: |"]
    lines += [
        f"| {each.file} | {each.call_count} | {each.early_count} | {each.us:,.0f} |"
        for each in path.files
    ]
    rest_us = path.us - sum(each.us for each in path.functions)
    lines.append(f"| event loop, gRPC and kernel | | | {rest_us:,.0f} |")
    if with_calls:
        lines += ["", "Calls of one record, with the milliseconds since its request:", "", "```"]
        early = [each for each in path.calls if each.us < path.answered_us]
        lines += map(_line, early)
        lines.append(f"{path.answered_us / 1000:6.2f}  --- the client has its answer ---")
        lines += map(_line, path.calls[len(early) :])
        lines.append("```")
    return "\n".join(lines)


def _line(call: TracedCall) -> str:
    return f"{call.us / 1000:6.2f}  {'  ' * call.depth}{call.function}  ({call.file})"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--protocol", choices=("grpc", "kafka"), default="grpc")
    parser.add_argument("--calls", action="store_true", help="list every call of one record")
    parser.add_argument("--records", type=int, default=40, help="how many records to measure")
    parser.add_argument("--directory", type=Path, help="where the nodes keep their data")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="distlog-bench-", dir=options.directory) as directory:
        paths = measure(Path(directory), options.protocol, options.records)
    if options.json:
        print(json.dumps({"machine": machine(), "paths": [each.as_dict() for each in paths]}))
        return
    print(f"{options.protocol}; {machine()}; {options.records} records\n")
    for path in paths:
        print(path.summary)
    for path in paths:
        print(f"\n{text_of(path, with_calls=options.calls)}")


if __name__ == "__main__":
    main()

"""The record path benchmark: which calls it counts, for both protocols."""

import json

import pytest

from benchmarks.profiles import record_path
from benchmarks.profiles.record_path import PACKAGE, Profile, RequestTimes

pytestmark = pytest.mark.full
MS = 1_000_000
# File, name, first line, and the position at which a call starts.
FUNCTIONS = [
    (f"{PACKAGE}server.py", "produce", 1, 4),
    (f"{PACKAGE}log.py", "append", 1, 0),
    (f"{PACKAGE}log.py", "append.<locals>.<genexpr>", 1, 0),
    (f"{PACKAGE}raft.py", "heartbeat", 1, 0),
    ("/usr/lib/python3/json.py", "dumps", 1, 0),
]
PRODUCE, APPEND, PART, HEARTBEAT, LIBRARY = range(len(FUNCTIONS))
CALL = 0
RETURN = 1


def times(sent_at_ms: int) -> RequestTimes:
    return RequestTimes(sent_at_ms * MS, (sent_at_ms + 2) * MS, (sent_at_ms + 10) * MS)


def record(began_at_ms: int) -> list[tuple[int, int, int, int]]:
    """Return the events of a record: (kind, function, position, microseconds since the request).

    One millisecond is the library's.
    """
    return [
        (kind, function, position, 1000 * began_at_ms + us)
        for kind, function, position, us in (
            (CALL, PRODUCE, 4, 100),
            (CALL, APPEND, 0, 200),
            (CALL, PART, 0, 300),
            (RETURN, PART, 8, 400),
            (RETURN, APPEND, 8, 500),
            (RETURN, PRODUCE, 30, 600),
            # The function resumes after the client has its answer.
            (CALL, PRODUCE, 32, 3000),
            (CALL, LIBRARY, 0, 3100),
            (RETURN, LIBRARY, 8, 4100),
            (CALL, APPEND, 0, 4200),
            (RETURN, APPEND, 8, 4300),
            (RETURN, PRODUCE, 40, 4400),
        )
    ]


def test_only_per_record_functions_count() -> None:
    events = [*record(0), *record(20), *record(40), *record(60)]
    heartbeat = [(CALL, HEARTBEAT, 0, 25_000), (RETURN, HEARTBEAT, 4, 26_000)]
    between = [(CALL, APPEND, 0, 15_000), (RETURN, APPEND, 4, 16_000)]
    thread = [
        number
        for kind, function, position, us in sorted(
            [*events, *heartbeat, *between], key=lambda each: each[3]
        )
        for number in (kind, function, position, 1000 * us, 1000 * us)
    ]
    profile = Profile(FUNCTIONS, [thread], cost_ns=0.0)
    all_times = [times(at) for at in (0, 20, 40, 60)]
    path = profile.path("Produce", "leader", all_times, profiled_us=4000, us=2000)
    assert [(each.function, each.file) for each in path.functions] == [
        ("produce", "server.py"),
        ("append", "log.py"),
    ]
    assert [(each.call_count, each.early_count) for each in path.functions] == [(1, 1), (2, 1)]
    # Half of the profile's time, because the profiler doubled the time of the process.
    assert [each.us for each in path.functions] == [pytest.approx(750), pytest.approx(200)]
    assert [(each.function, each.depth, each.us) for each in path.calls] == [
        ("produce", 0, 100),
        ("append", 1, 200),
        ("append", 1, 4200),
    ]
    assert path.summary == "Produce, leader: 2 files, 3 calls, 2,000 us (2 calls before the answer)"


@pytest.mark.timeout(180)
@pytest.mark.parametrize("protocol", ["grpc", "kafka"])
def test_path_covers_leader_and_follower(protocol: str, capsys: pytest.CaptureFixture[str]) -> None:
    record_path.main(["--protocol", protocol, "--records", "4", "--json"])
    paths = {
        (each["operation"], each["role"]): each
        for each in json.loads(capsys.readouterr().out)["paths"]
    }
    assert set(paths) >= {("Produce", "leader"), ("Produce", "follower"), ("Consume", "leader")}
    assert paths["Produce", "leader"]["us"] > 0
    service = {"grpc": "server/grpc/log/produce.py", "kafka": "server/kafka/apis/produce.py"}[
        protocol
    ]
    leader, follower = (
        [each["file"] for each in paths["Produce", role]["files"]]
        for role in ("leader", "follower")
    )
    assert service in leader
    assert service not in follower
    # Before it answers, the leader has written the record into the log of its topic.
    assert "storage/segment.py" in leader

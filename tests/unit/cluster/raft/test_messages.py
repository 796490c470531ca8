"""Consensus messages round-trip, and invalid ones are refused."""

import pickle
import typing
from random import Random

import msgspec
import pytest

from distlog.cluster.raft import messages
from distlog.cluster.raft.messages import (
    TRACE_COUNT_MAX,
    AppendEntries,
    AppendReply,
    CheckpointNeeded,
    ClockReport,
    LeadershipQuery,
    LeadershipReply,
    PreVoteReply,
    PreVoteRequest,
    ReadIndexReply,
    ReadIndexRequest,
    TermNotice,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from distlog.errors import PeerRefused
from tests.support.paths import ROOT

DOCUMENT = ROOT / "docs" / "change" / "protocol.md"
ALL = [
    AppendEntries(3, 7, 5, 4, 2, 1, [(b"\x01", 5, 3), (b"d" * 40, 6, 3)]),
    AppendEntries(3, 8, 5, 6, 3, 1),
    AppendEntries(3, 9, 5, 4, 2, 1, [(b"\x01", 5, 3)], [(5, b"t" * 24 + b"\x01")] * 2),
    AppendReply(3, 7, 7, True, False),
    VoteRequest(4, 6, 3),
    VoteReply(4),
    LeadershipQuery(3, 1),
    LeadershipReply(3, 1),
    ReadIndexRequest(3, 2),
    ReadIndexReply(3, 2, 9),
    ReadIndexReply(3, 2, None),
    PreVoteRequest(3, 1, 6, 3),
    PreVoteReply(3, 1),
    TermNotice(9),
    TimeoutNow(3),
    CheckpointNeeded(3, 100),
    ClockReport(3, 1_700_000_000_000),
]


@pytest.mark.parametrize("message", ALL, ids=lambda message: type(message).__name__)
def test_message_round_trips(message: messages.Message) -> None:
    assert messages.decode(messages.encode(message), "n2") == message


LARGE = bytes(range(256)) * (messages.PART_SIZE_MIN // 256)


@pytest.mark.parametrize(
    "entries",
    [
        [],
        [(b"small", 5, 3)],
        [(LARGE, 5, 3)],
        [(b"small", 5, 3), (LARGE, 6, 1 << 40), (LARGE[:-1], 7, 1 << 40), (LARGE, 8, 1 << 40)],
        [(b"x", index, 3) for index in range(5, 25)] + [(LARGE, 25, 3)],
    ],
    ids=["none", "small", "large", "both", "many"],
)
def test_large_entries_are_sent_without_copy(entries: list[messages.EntryTuple]) -> None:
    traces = [(raft_index, bytes(25)) for _, raft_index, _ in entries[:TRACE_COUNT_MAX]]
    message = AppendEntries(1 << 50, 7, 5, 4, 2, 1, entries, traces)
    parts = messages.encode_in_parts(message)
    assert messages.decode(b"".join(parts), "n2") == message
    for payload in (entry[0] for entry in entries if len(entry[0]) >= messages.PART_SIZE_MIN):
        assert any(part is payload for part in parts)


def test_small_message_is_one_part() -> None:
    for message in ALL:
        assert messages.encode_in_parts(message) == (messages.encode(message),)


@pytest.mark.parametrize(
    "payload",
    [b"", b"\x00", b"garbage", pickle.dumps({"type": "append_entries"}), b"\x92\x63\x01"],
    ids=["empty", "zero", "words", "pickle", "unknown tag"],
)
def test_invalid_message_error_names_sender(payload: bytes) -> None:
    with pytest.raises(PeerRefused, match="n2"):
        messages.decode(payload, "n2")


@pytest.mark.parametrize(
    "entries",
    [[(b"x", 6, 3)], [(b"x", 5, 3), (b"x", 7, 3)], [(b"x", 5, 1)], [(b"", 5, 3)], [(b"x", 5, 4)]],
    ids=["gap before", "gap inside", "falling term", "empty", "newer than the sender's term"],
)
def test_non_consecutive_entries_are_refused(
    entries: list[messages.EntryTuple],
) -> None:
    payload = messages.encode(AppendEntries(3, 7, 5, 4, 2, 1, entries))
    with pytest.raises(PeerRefused):
        messages.decode(payload, "n2")


@pytest.mark.parametrize(
    "traces",
    [
        [(5, bytes(24))],
        [(5, bytes(26))],
        [(5, "t" * 25)],
        [(4, bytes(25))],
        [(7, bytes(25))],
        [(5, bytes(25))] * (TRACE_COUNT_MAX + 1),
        [(5, bytes(25), 1)],
        [5],
        None,
    ],
    ids=[
        *(
            "short",
            "long",
            "text",
            "before",
            "behind",
            "too many",
            "three fields",
            "no array",
            "nil",
        ),
    ],
)
def test_invalid_traces_are_refused(traces: object) -> None:
    entries = [(b"x", 5, 3), (b"x", 6, 3)]
    payload = msgspec.msgpack.encode([1, 3, 7, 5, 4, 2, 1, entries, traces])
    with pytest.raises(PeerRefused):
        messages.decode(payload, "n2")


def test_builds_without_traces_interoperate() -> None:
    class Older(msgspec.Struct, array_like=True, tag=1):
        sender_term: int
        number: int
        commit_index: int
        previous_index: int
        previous_term: int
        retain_from: int
        entries: list[messages.EntryTuple] = []

    entries: list[messages.EntryTuple] = [(b"x", 5, 3), (b"y", 6, 3)]
    older = Older(3, 7, 5, 4, 2, 1, entries)
    newer = AppendEntries(3, 7, 5, 4, 2, 1, entries)
    assert messages.decode(msgspec.msgpack.encode(older), "n2") == newer
    newer.traces = [(5, bytes(25)), (6, bytes(25))]
    assert msgspec.msgpack.decode(messages.encode(newer), type=Older) == older


def test_mutated_message_parses_or_is_refused() -> None:
    random = Random(1)
    originals = [messages.encode(message) for message in ALL]
    refused = 0
    for _ in range(20_000):
        payload = bytearray(random.choice(originals))
        for _ in range(random.randint(1, 3)):
            payload[random.randrange(len(payload))] = random.randrange(256)
        try:
            messages.decode(bytes(payload), "n2")
        except PeerRefused:
            refused += 1
    assert 1000 < refused < 20_000


@pytest.mark.parametrize("kind", typing.get_args(messages.Message), ids=lambda kind: kind.__name__)
def test_message_tags_and_fields_are_documented(kind: type[msgspec.Struct]) -> None:
    text = DOCUMENT.read_text("utf-8")
    rows = [line for line in text.splitlines() if f"| {kind.__name__} |" in line]
    assert [row.split(" | ")[0] for row in rows] == [f"| {kind.__struct_config__.tag}"]
    for field in set(kind.__struct_fields__) - {"entries", "raft_index"}:
        assert f"`{field}`" in rows[0]

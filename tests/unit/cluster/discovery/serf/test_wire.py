"""The decoder of the agent's RPC, with any chunking and with invalid bytes."""

import tracemalloc

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.cluster.discovery.serf.values import (
    AgentMember,
    AgentStatus,
    MemberEvent,
    event_of,
    members_of,
    stats_of,
)
from distlog.cluster.discovery.serf.wire import (
    ELEMENT_COUNT_MAX,
    REQUEST_SIZE_MAX,
    RESPONSE_SIZE_MAX,
    MalformedResponse,
    Response,
    ResponseDecoder,
    encode_request,
)
from tests.support.fake_serf_agent import MEMBER, header, packed

MIB = 1 << 20


def decoder() -> ResponseDecoder:
    """Return a decoder for which responses with an even Seq have a body."""
    return ResponseDecoder(lambda seq, error: seq % 2 == 0)


def decoded(raw: object) -> object:
    """Return a body as the decoder yields it."""
    (answer,) = decoder().receive(header(2) + packed(raw))
    return answer.body


@given(st.lists(st.integers(1, 60), max_size=40))
def test_chunking_does_not_change_responses(cuts: list[int]) -> None:
    data = header(1) + header(2) + packed({"Members": [MEMBER]}) + header(3, "no") + header(4, "x")
    data += packed({})
    reading = decoder()
    answers = []
    for size in cuts:
        part = data[:size]
        data = data[size:]
        answers += reading.receive(part)
    answers += reading.receive(data)
    assert [(each.seq, each.error) for each in answers] == [(1, ""), (2, ""), (3, "no"), (4, "x")]
    assert answers[0].body is None
    assert members_of(answers[1].body)[0].name == "n1.1"
    assert answers[3].body == {}


def test_partial_response_yields_nothing() -> None:
    reading = decoder()
    assert list(reading.receive(header(2))) == []
    assert list(reading.receive(packed({"a": 1})[:-1])) == []
    assert list(reading.receive(packed({"a": 1})[-1:])) == [Response(2, "", {b"a": 1})]


NESTED = b"\x91" * 100_000
HOSTILE = {
    "a number": packed(7),
    "text": b"HTTP/1.1 400 Bad Request\r\n\r\n",
    "a byte that is none": b"\xc1",
    "a list": packed([1]),
    "a map without Seq": packed({"Error": ""}),
    "a Seq that is text": packed({"Seq": "1", "Error": ""}),
    "a Seq that is true": packed({"Seq": True, "Error": ""}),
    "an Error that is none": packed({"Seq": 1, "Error": None}),
    "a key that is a number": packed({1: 2}),
    "a key that is a map": b"\x81\x80\x01",
    "an extension": b"\xc7\x05\x01hello",
    "a time that there is not": b"\xd7\xff" + b"\xff" * 8,
    "a list of four thousand million": b"\xdd\xff\xff\xff\xff",
    "a map of four thousand million": b"\xdf\xff\xff\xff\xff",
    "a text of four gigabytes": b"\xdb\xff\xff\xff\xff" + b"a" * (3 * MIB),
    "bytes of four gigabytes": b"\xc6\xff\xff\xff\xff" + b"a" * (3 * MIB),
    "a list that is just too long": packed({"Seq": [0] * (ELEMENT_COUNT_MAX + 1)}),
    "lists in lists": NESTED,
    "maps in maps": b"\x81\xa1a" * 100_000,
    "texts without end": b"\xdc\x27\x10" + (b"\xdb\x00\x08\x00\x00" + b"a" * (MIB // 2)) * 6,
    "maps without end": (b"\xdc\x27\x10" + b"\x80" * 9_999) * 300,
}


def receive_all(reading: ResponseDecoder, data: bytes, step: int) -> None:
    for start in range(0, len(data), step):
        list(reading.receive(data[start : start + step]))


@pytest.mark.parametrize("data", HOSTILE.values(), ids=HOSTILE.keys())
@pytest.mark.parametrize("step", [1 << 18, 4096])
@pytest.mark.slow
def test_invalid_input_is_refused_cheaply(data: bytes, step: int) -> None:
    reading = decoder()
    tracemalloc.start()
    try:
        with pytest.raises(MalformedResponse):
            receive_all(reading, data, step)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # The worst case is a list of empty maps: 64 bytes of memory for each input byte.
    assert peak < 80 * (RESPONSE_SIZE_MAX + step)


def test_list_length_limit_is_exact() -> None:
    assert decoded({"Members": [0] * ELEMENT_COUNT_MAX}) == {b"Members": [0] * ELEMENT_COUNT_MAX}
    with pytest.raises(MalformedResponse):
        decoded({"Members": [0] * (ELEMENT_COUNT_MAX + 1)})


@given(st.binary(max_size=300))
def test_random_bytes_raise_only_known_errors(data: bytes) -> None:
    reading = decoder()
    try:
        for answer in reading.receive(data):
            event_of(answer.body)
    except MalformedResponse:
        pass


ANY_BODY = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.binary(),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(
            st.sampled_from(b"Members Event Name Addr Port Tags Status".split()),
            inner,
            max_size=8,
        )
    ),
    max_leaves=20,
)


@pytest.mark.parametrize(
    ("read", "body", "problem"),
    [
        (members_of, [], "instead of a map"),
        (members_of, {}, "without Members"),
        (members_of, {b"Members": 1}, "not a list"),
        (members_of, {b"Members": [1]}, "instead of a map"),
        (event_of, {b"Members": []}, "without Event"),
        (event_of, {b"Event": b"user", b"Members": []}, "unknown event"),
        (event_of, {b"Event": b"member-join"}, "without Members"),
        (stats_of, [], "instead of a map"),
        (stats_of, {b"agent": 1}, "instead of a map"),
    ],
)
def test_body_of_wrong_shape_is_refused(read, body: object, problem: str) -> None:
    with pytest.raises(MalformedResponse, match=problem):
        read(body)


@given(ANY_BODY)
def test_any_body_raises_only_known_errors(body: object) -> None:
    for read in (members_of, event_of, stats_of):
        try:
            read(body)
        except MalformedResponse:
            continue


def member(**changed: object) -> AgentMember:
    return members_of(decoded({"Members": [{**MEMBER, **changed}]}))[0]


@pytest.mark.parametrize(
    ("raw", "host"),
    [
        (b"\x7f\x00\x00\x01", "127.0.0.1"),
        (b"\x00" * 10 + b"\xff\xff\x0a\x00\x00\x02", "10.0.0.2"),
        (b"\x00" * 15 + b"\x01", "::1"),
        (None, ""),
    ],
)
def test_all_address_forms_are_parsed(raw: bytes | None, host: str) -> None:
    assert member(Addr=raw).host == host


def test_non_utf_8_tags_survive() -> None:
    tags = member(Tags={"k": b"\xff\xfe"}).tags
    assert tags["k"].encode("utf-8", "surrogateescape") == b"\xff\xfe"
    request = encode_request("tags", 1, {"Tags": tags})
    assert b"\xff\xfe" in request


@pytest.mark.parametrize(
    "changed",
    [{"Status": "dead"}, {"Addr": b"abc"}, {"Port": -1}, {"Port": "1"}, {"Tags": [1]}, {"Name": 1}],
)
def test_invalid_member_is_refused(changed: dict[str, object]) -> None:
    with pytest.raises(MalformedResponse):
        member(**changed)


def test_nil_means_no_members_or_tags() -> None:
    assert members_of(decoded({"Members": None})) == []
    assert member(Tags=None).tags == {}


def test_only_member_events_are_read() -> None:
    event = event_of(decoded({"Event": "member-join", "Members": [MEMBER]}))
    expected = AgentMember("n1.1", "127.0.0.1", 7946, {"distlog.id": "n1"}, AgentStatus.ALIVE)
    assert event == MemberEvent("member-join", (expected,))
    with pytest.raises(MalformedResponse):
        event_of(decoded({"Event": "user", "Members": None}))


def test_request_types_suit_older_agents() -> None:
    data = encode_request("event", 5, {"Name": "x" * 40, "Payload": b"y" * 40})
    unpacker = msgpack.Unpacker(raw=True)
    unpacker.feed(data)
    assert next(iter(unpacker)) == {b"Command": b"event", b"Seq": 5}
    for newer in (b"\xc4\x28y", b"\xd9\x28x"):
        assert newer not in data


def test_oversized_request_is_not_sent() -> None:
    with pytest.raises(ValueError, match="limit"):
        encode_request("event", 1, {"Payload": b"x" * REQUEST_SIZE_MAX})

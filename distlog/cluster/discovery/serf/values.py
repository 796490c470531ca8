"""The answers of an agent as values.  Each `*_of` raises MalformedResponse for an invalid answer."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from distlog.cluster.discovery.serf.wire import MalformedResponse, text_of


class AgentStatus(StrEnum):
    """The state of a member."""

    NONE = "none"
    ALIVE = "alive"
    # It leaves, and the others have not heard of it yet.
    LEAVING = "leaving"
    LEFT = "left"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class AgentMember:
    """A member of the gossip, which may not be a node.  `host` is empty if the agent knows no address."""

    name: str
    host: str
    port: int
    tags: Mapping[str, str]
    status: AgentStatus


@dataclass(frozen=True, slots=True)
class MemberEvent:
    """member-join, -leave, -failed, -update or -reap of some members.  It may arrive late, twice, or never."""

    kind: str
    members: tuple[AgentMember, ...]


@dataclass(frozen=True, slots=True)
class UserEvent:
    name: str
    payload: bytes
    # Lamport time.
    time: int
    is_coalesced: bool


@dataclass(frozen=True, slots=True)
class QueryReceived:
    """A query of another member.  Answer it with `respond`."""

    number: int
    name: str
    payload: bytes
    time: int


@dataclass(frozen=True, slots=True)
class QueryAcknowledged:
    member: str


@dataclass(frozen=True, slots=True)
class QueryAnswered:
    member: str
    payload: bytes


@dataclass(frozen=True, slots=True)
class AgentLogLine:
    """A line of the agent's log."""

    text: str


@dataclass(frozen=True, slots=True)
class DroppedRecords:
    """Stands for `count` records that the reader was too slow for."""

    count: int


Record = (
    MemberEvent
    | UserEvent
    | QueryReceived
    | QueryAcknowledged
    | QueryAnswered
    | AgentLogLine
    | DroppedRecords
)


@dataclass(frozen=True, slots=True)
class KeyResponse:
    """The answers of the members to a change or a listing of encryption keys.  `repr` shows no key."""

    node_count: int
    answer_count: int
    error_count: int
    # Errors by member.
    problems: Mapping[str, str]
    # How many members have each key.  Not part of `repr`, so that no log can show it.
    counts: Mapping[str, int]

    def __repr__(self) -> str:
        return f"KeyAnswer({self.answer_count} of {self.node_count} answered, {self.error_count} with an error)"


@dataclass(frozen=True, slots=True)
class Coordinate:
    """The network coordinate of a member, to estimate round trips in seconds."""

    vector: tuple[float, ...]
    height: float
    error: float
    adjustment: float


class MapReader:
    """Reads the fields of a map, and checks their types."""

    def __init__(self, raw: object) -> None:
        if not isinstance(raw, dict):
            raise MalformedResponse(f"a {type(raw).__name__} instead of a map")
        self._raw: dict[bytes, Any] = raw

    def __contains__(self, name: str) -> bool:
        return name.encode() in self._raw

    def value(self, name: str) -> Any:
        try:
            return self._raw[name.encode()]
        except KeyError:
            raise MalformedResponse(f"a map without {name}") from None

    def text(self, name: str) -> str:
        return text_of(self.value(name))

    def octets(self, name: str) -> bytes:
        """Return bytes.  The agent sends nil if there are none."""
        value = self.value(name)
        if value is None:
            return b""
        if not isinstance(value, bytes):
            raise MalformedResponse(f"{name} that is not bytes")
        return value

    def count(self, name: str) -> int:
        value = self.value(name)
        if not isinstance(value, int) or isinstance(value, bool) or value < 0:
            raise MalformedResponse(f"{name} that is not a count")
        return value

    def switch(self, name: str) -> bool:
        value = self.value(name)
        if not isinstance(value, bool):
            raise MalformedResponse(f"{name} that is neither true nor false")
        return value

    def number(self, name: str) -> float:
        return _number(self.value(name))

    def items(self, name: str) -> list[Any]:
        value = self.value(name)
        if value is None:
            return []
        if not isinstance(value, list):
            raise MalformedResponse(f"{name} that is not a list")
        return value

    def map(self, name: str) -> dict[str, Any]:
        """Return a map with text keys.  The agent sends nil for an empty one."""
        value = self.value(name)
        if value is None:
            return {}
        return {text_of(key): each for key, each in MapReader(value)._raw.items()}

    def texts(self, name: str) -> dict[str, str]:
        return {key: text_of(value) for key, value in self.map(name).items()}


def members_of(body: object) -> list[AgentMember]:
    return [_member(raw) for raw in MapReader(body).items("Members")]


def _member(raw: object) -> AgentMember:
    fields = MapReader(raw)
    try:
        status = AgentStatus(fields.text("Status"))
    except ValueError:
        raise MalformedResponse("a member with an unknown status") from None
    return AgentMember(
        name=fields.text("Name"),
        host=_host(fields.octets("Addr")),
        port=fields.count("Port"),
        tags=fields.texts("Tags"),
        status=status,
    )


def _host(raw: bytes) -> str:
    """Return an address from 4 or 16 bytes.  An IPv4 address may be written as an IPv6 one."""
    if not raw:
        return ""
    try:
        address = ipaddress.ip_address(raw)
    except ValueError:
        raise MalformedResponse(f"an address of {len(raw)} bytes") from None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)


def record_of(body: object) -> Record | None:
    """Return a record of an event stream, a log or a query; None: the query is over."""
    fields = MapReader(body)
    if "Log" in fields:
        return AgentLogLine(fields.text("Log"))
    if "Type" in fields:
        return _query_record(fields)
    kind = fields.text("Event")
    if kind.startswith("member-"):
        return MemberEvent(kind, tuple(members_of(body)))
    if kind == "user":
        return UserEvent(
            name=fields.text("Name"),
            payload=fields.octets("Payload"),
            time=fields.count("LTime"),
            is_coalesced=fields.switch("Coalesce"),
        )
    if kind == "query":
        return QueryReceived(
            number=fields.count("ID"),
            name=fields.text("Name"),
            payload=fields.octets("Payload"),
            time=fields.count("LTime"),
        )
    raise MalformedResponse("an unknown event")


def _query_record(fields: MapReader) -> Record | None:
    kind = fields.text("Type")
    if kind == "done":
        return None
    if kind == "ack":
        return QueryAcknowledged(fields.text("From"))
    if kind == "response":
        return QueryAnswered(fields.text("From"), fields.octets("Payload"))
    raise MalformedResponse("an unknown kind of answer to a query")


def key_response_of(body: object) -> KeyResponse:
    fields = MapReader(body)
    counts = fields.map("Keys")
    for count in counts.values():
        if not isinstance(count, int):
            raise MalformedResponse("a key with an invalid count")
    return KeyResponse(
        node_count=fields.count("NumNodes"),
        answer_count=fields.count("NumResp"),
        error_count=fields.count("NumErr"),
        problems=fields.texts("Messages"),
        counts=counts,
    )


def stats_of(body: object) -> dict[str, dict[str, str]]:
    groups = MapReader({b"": body}).map("")
    return {name: MapReader({b"": group}).texts("") for name, group in groups.items()}


def coordinate_of(body: object) -> Coordinate | None:
    """Return the coordinate of a member; None if the agent does not know it."""
    fields = MapReader(body)
    if not fields.switch("Ok"):
        return None
    coordinate = MapReader(fields.value("Coord"))
    return Coordinate(
        vector=tuple(_number(each) for each in coordinate.items("Vec")),
        height=coordinate.number("Height"),
        error=coordinate.number("Error"),
        adjustment=coordinate.number("Adjustment"),
    )


def _number(value: object) -> float:
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise MalformedResponse("an invalid number")
    return float(value)

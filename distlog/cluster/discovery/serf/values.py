"""The responses of an agent as values.

Each `*_of` raises MalformedResponse for an invalid answer.
"""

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
    # The member is leaving, and the other members have not heard of that yet.
    LEAVING = "leaving"
    LEFT = "left"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class AgentMember:
    """A member of the gossip, which may not be a node.

    `host` is empty if the agent knows no address.
    """

    name: str
    host: str
    port: int
    tags: Mapping[str, str]
    status: AgentStatus


@dataclass(frozen=True, slots=True)
class MemberEvent:
    """A member-join, -leave, -failed, -update or -reap event for some members.

    An event may arrive late, twice, or never.
    """

    kind: str
    members: tuple[AgentMember, ...]


@dataclass(frozen=True, slots=True)
class DroppedRecords:
    """Stands for `count` records that the reader was too slow for."""

    count: int


class MapReader:
    """Reads the fields of a map, and checks their types."""

    def __init__(self, raw: object) -> None:
        if not isinstance(raw, dict):
            raise MalformedResponse(f"a {type(raw).__name__} instead of a map")
        self._raw: dict[bytes, Any] = raw

    def value(self, name: str) -> Any:
        try:
            return self._raw[name.encode()]
        except KeyError:
            raise MalformedResponse(f"a map without {name}") from None

    def text(self, name: str) -> str:
        return text_of(self.value(name))

    def octets(self, name: str) -> bytes:
        """Return a field of bytes.  The agent sends nil for empty bytes."""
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

    def items(self, name: str) -> list[Any]:
        value = self.value(name)
        if value is None:
            return []
        if not isinstance(value, list):
            raise MalformedResponse(f"{name} that is not a list")
        return value

    def map(self, name: str) -> dict[str, Any]:
        """Return a map with text keys.  The agent sends nil for an empty map."""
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
    """Return an address from 4 or 16 bytes.  An IPv4 address may be mapped into IPv6."""
    if not raw:
        return ""
    try:
        address = ipaddress.ip_address(raw)
    except ValueError:
        raise MalformedResponse(f"an address of {len(raw)} bytes") from None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)


def event_of(body: object) -> MemberEvent:
    kind = MapReader(body).text("Event")
    if not kind.startswith("member-"):
        raise MalformedResponse("an unknown event")
    return MemberEvent(kind, tuple(members_of(body)))


def stats_of(body: object) -> dict[str, dict[str, str]]:
    groups = MapReader({b"": body}).map("")
    return {name: MapReader({b"": group}).texts("") for name, group in groups.items()}

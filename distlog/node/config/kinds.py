"""The syntax of settings: parses their text, and prints values for the help.

Each `parse_*` takes the text of a flag or variable, or a value of a TOML file.
It raises ValueError, which names the accepted values.
"""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from distlog.base.addresses import address_text, is_loopback, is_wildcard, split_address
from distlog.cluster.discovery.backend import Backend
from distlog.errors import InvalidRequest
from distlog.state.shards.placement_text import parse_placement

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
# The longest unit comes first, so that an age is shown in the largest unit.
AGE_UNITS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
# The values for a retention without a size limit, and without an age limit.
ALL = "all"
FOREVER = "forever"
KEPT_MAX = 1 << 62
VOTER_COUNT_MAX = 15
NAME_COUNT_MAX = 100
LISTENER_COUNT_MAX = 8
SUBJECT = re.compile(r"(?=.{1,255}\Z)\S+(?: \S+)*")
PEER_NAME = re.compile(r"(URI|DNS|EMAIL|OU|CN):\S+")
LOG_LEVELS_KNOWN = ("debug", "info", "warning", "error")
LOGGER = re.compile(r"distlog(\.[a-z_]+)*")
LOG_LEVELS_WANTED = (
    "must be one of debug, info, warning, error, or with single packages as in "
    "info,distlog.peer=debug"
)
# Limit of the digits in a number.  Python refuses much longer numbers with an unhelpful error.
NUMBER_LENGTH_MAX = 30
RACK_NAME = re.compile(r"[!-~]{0,255}")
NODE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


class Address(NamedTuple):
    """An address to listen on or to connect to."""

    host: str
    port: int

    def __str__(self) -> str:
        return address_text(*self)

    @property
    def is_loopback(self) -> bool:
        """Tell whether only this machine can reach the address."""
        return is_loopback(self.host)

    @property
    def is_wildcard(self) -> bool:
        """Tell whether this address stands for all addresses of the machine.

        Other machines cannot connect to such an address.
        """
        return is_wildcard(self.host)


class DiscoveryChoice(NamedTuple):
    """The discovery backend, with a host and a port if the backend needs them."""

    backend: Backend
    host: str = ""
    port: int = 0

    def __str__(self) -> str:
        return f"{self.backend}://{Address(self.host, self.port)}" if self.host else self.backend


@dataclass(frozen=True, slots=True)
class ValueSyntax:
    """The syntax of a setting.  `read` takes the text of a flag or variable, or a TOML value."""

    metavar: str
    read: Callable[[object], Any]
    show: Callable[[Any], str] = str


def parse_address(text: object) -> Address:
    """Parse HOST:PORT ([HOST]:PORT for IPv6); port 0 lets the system choose."""
    if isinstance(text, str) and "://" in text:
        scheme, _, _ = text.partition("://")
        raise ValueError(f"must be HOST:PORT without {scheme}://, for example 127.0.0.1:8400")
    found = split_address(text) if isinstance(text, str) else None
    if found is None:
        raise ValueError("must be HOST:PORT, for example 127.0.0.1:8400")
    host, port = found
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError("an IPv6 host needs brackets: [HOST]:PORT")
    return Address(host, port)


def parse_node_id(text: object) -> str:
    if not isinstance(text, str) or not NODE_ID.fullmatch(text):
        raise ValueError("must be 1 to 63 of A-Z a-z 0-9 . _ - and begin with a letter or digit")
    return text


def parse_rack(text: object) -> str:
    if not isinstance(text, str) or not RACK_NAME.fullmatch(text):
        raise ValueError("must be a text of at most 255 printable ASCII characters, without blanks")
    return text


def parse_peers(value: object) -> dict[str, Address]:
    """Parse ID=HOST:PEERPORT,... or, from a file, a table of ID = "HOST:PEERPORT"."""
    if isinstance(value, str):
        pairs = [pair.strip().partition("=") for pair in value.split(",") if pair.strip()]
    elif isinstance(value, dict):
        pairs = [(node_id, "=", address) for node_id, address in value.items()]
    else:
        pairs = []
    peers: dict[str, Address] = {}
    for node_id, equals, address in pairs:
        if not equals:
            raise ValueError(f"must be ID=HOST:PEERPORT,... and {node_id!r} has no '='")
        if parse_node_id(node_id) in peers:
            raise ValueError(f"lists {node_id} twice")
        peers[node_id] = parse_address(address)
    if len(set(peers.values())) != len(peers):
        raise ValueError("gives two nodes the same address")
    if not 1 <= len(peers) <= VOTER_COUNT_MAX:
        raise ValueError(f"must name 1 to {VOTER_COUNT_MAX} nodes as ID=HOST:PEERPORT,...")
    return peers


def parse_addresses(value: object) -> tuple[Address, ...]:
    """Parse HOST:PORT,... or, from a file, a list of "HOST:PORT"."""
    addresses = tuple(dict.fromkeys(_address_list(value)))
    if not 1 <= len(addresses) <= VOTER_COUNT_MAX or not all(each.port for each in addresses):
        raise ValueError(f"must be 1 to {VOTER_COUNT_MAX} of HOST:PORT,...")
    return addresses


def parse_listeners(value: object) -> tuple[Address, ...]:
    """Parse one address for each listener, in their order."""
    addresses = _address_list(value)
    if not 1 <= len(addresses) <= LISTENER_COUNT_MAX:
        raise ValueError(f"must be 1 to {LISTENER_COUNT_MAX} of HOST:PORT,...")
    return addresses


def _address_list(value: object) -> tuple[Address, ...]:
    if isinstance(value, str):
        parts: list[object] = [part.strip() for part in value.split(",") if part.strip()]
    else:
        parts = list(value) if isinstance(value, list) else []
    return tuple(parse_address(part) for part in parts)


def parse_discovery(value: object) -> DiscoveryChoice:
    """Parse gossip, static, dns://NAME:PORT, serf or serf://HOST:PORT."""
    backend, colon, rest = value.partition("://") if isinstance(value, str) else ("", "", "")
    if (backend in ("gossip", "static") and not colon) or value == "serf":
        return DiscoveryChoice(Backend(backend))
    if backend in ("dns", "serf") and colon:
        address = parse_address(rest)
        if address.port:
            return DiscoveryChoice(Backend(backend), *address)
    raise ValueError("must be gossip, static, dns://NAME:PORT, serf or serf://HOST:PORT")


def parse_bytes(value: object) -> int:
    """Parse a number of bytes: 1048576, 1MiB, "64 MiB"."""
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    match = re.fullmatch(r"(\d{1,30}) ?(|B|KiB|MiB|GiB)", value) if isinstance(value, str) else None
    if match is None:
        raise ValueError("must be a number of bytes, or one with KiB, MiB or GiB")
    unit = {"": 1, "B": 1, "KiB": KIB, "MiB": MIB, "GiB": GIB}[match[2]]
    return int(match[1]) * unit


def show_bytes(size: int) -> str:
    for unit, name in ((GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if size >= unit and size % unit == 0:
            return f"{size // unit}{name}"
    return str(size)


def parse_kept_size(value: object) -> int:
    """Parse how many bytes to keep; `all` is 0."""
    if value == ALL:
        return 0
    size = parse_bytes(value)
    if not 0 < size <= KEPT_MAX:
        raise ValueError(f"must be from 1 to 2^62 bytes, or {ALL}")
    return size


def parse_kept_age(value: object) -> int:
    """Parse an age in milliseconds, above 0: 7d, 12h, 30m, 90s, 500ms; `forever` is 0."""
    if value == FOREVER:
        return 0
    match = re.fullmatch(r"(\d{1,30})(d|h|m|s|ms)", str(value), re.ASCII)
    if match is None:
        raise ValueError(f"must be a number with d, h, m, s or ms, for example 7d, or {FOREVER}")
    age_ms = int(match[1]) * AGE_UNITS[match[2]]
    if not 0 < age_ms <= KEPT_MAX:
        raise ValueError(f"must be above 0, or {FOREVER}")
    return age_ms


def age_text(value_ms: int) -> str:
    """Return an age in the largest unit that divides it."""
    unit = next(unit for unit, factor in AGE_UNITS.items() if value_ms % factor == 0)
    return f"{value_ms // AGE_UNITS[unit]}{unit}"


def parse_number(value: object) -> int:
    """Parse a whole number that is not negative."""
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    is_number = isinstance(value, str) and len(value) <= NUMBER_LENGTH_MAX and value.isdecimal()
    if not isinstance(value, str) or not is_number:
        raise ValueError("must be a whole number")
    return int(value)


def parse_shards(value: object) -> str:
    """Parse `all`, NUMBER,... or, from a file, a number or a list of numbers."""
    text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    try:
        shards = parse_placement(text)
    except InvalidRequest as error:
        raise ValueError(error.problem) from None
    return ALL if shards is None else ",".join(map(str, shards))


def parse_seconds(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise ValueError("must be a number of seconds")
    try:
        seconds = float(value)
    except ValueError, OverflowError:
        seconds = math.nan
    if not math.isfinite(seconds):
        raise ValueError("must be a number of seconds")
    return seconds


def parse_switch(value: object) -> bool:
    if isinstance(value, bool):
        return value
    if value in ("true", "false"):
        return value == "true"
    raise ValueError("must be true or false")


def parse_text(value: object) -> str:
    if not isinstance(value, str) or not value or "\0" in value:
        raise ValueError("must be a text that is not empty, without zero bytes")
    return value


class LogLevels(NamedTuple):
    """The lowest severity to log: in general, and for single packages."""

    level: str = "info"
    packages: tuple[tuple[str, str], ...] = ()

    def __str__(self) -> str:
        return ",".join([self.level, *(f"{name}={level}" for name, level in self.packages)])


def parse_log_levels(value: object) -> LogLevels:
    """Parse LEVEL or PACKAGE=LEVEL, or several of these separated by commas."""
    if not isinstance(value, str):
        raise ValueError(LOG_LEVELS_WANTED)
    everything = LogLevels().level
    packages = {}
    for part in value.split(","):
        name, _, level = part.strip().rpartition("=")
        if level not in LOG_LEVELS_KNOWN or (name and not LOGGER.fullmatch(name)):
            raise ValueError(LOG_LEVELS_WANTED)
        if name:
            packages[name] = level
        else:
            everything = level
    return LogLevels(everything, tuple(packages.items()))


def parse_address_or_none(value: object) -> Address | None:
    return None if value == "none" else parse_address(value)


def parse_peer_name(value: object) -> str:
    """Parse KIND:TEXT, with {node} for the node's id, or any."""
    if isinstance(value, str) and (value == "any" or PEER_NAME.fullmatch(value)):
        return value
    raise ValueError("must be URI:, DNS:, EMAIL:, OU: or CN: and a name, or any")


def parse_names(value: object) -> tuple[str, ...]:
    """Parse NAME,... or, from a file, a list of names."""
    parts = value.split(",") if isinstance(value, str) else value
    if not isinstance(parts, list) or not all(isinstance(part, str) for part in parts):
        raise ValueError("must be NAME,...")
    names = tuple(dict.fromkeys(part.strip() for part in parts))
    if not 1 <= len(names) <= NAME_COUNT_MAX or not all(SUBJECT.fullmatch(name) for name in names):
        raise ValueError(
            f"must be 1 to {NAME_COUNT_MAX} names, with single blanks between words: NAME,..."
        )
    return names


def one_of(*choices: str) -> ValueSyntax:
    def read(value: object) -> str:
        if value not in choices:
            raise ValueError(f"must be one of {', '.join(choices)}")
        return str(value)

    return ValueSyntax("|".join(choices), read)


NODE = ValueSyntax("ID", parse_node_id)
RACK = ValueSyntax("NAME", parse_rack)
PATH = ValueSyntax("DIR", parse_text)
NAMES = ValueSyntax("NAME,...", parse_names, ",".join)
FILE = ValueSyntax("FILE", parse_text)
TEXT = ValueSyntax("NAME", parse_text)
URL = ValueSyntax("URL", parse_text)
URL_OR_FILE = ValueSyntax("URL|FILE", parse_text)
# The URL is not checked here: the error would quote it, and a user may have put credentials into
# it.
OBJECT_STORE = ValueSyntax("URL", parse_text)
PROGRAM = ValueSyntax("PROGRAM", parse_text)
PEER_NAME_KIND = ValueSyntax("KIND:NAME|any", parse_peer_name)
ADDRESS = ValueSyntax("HOST:PORT", parse_address)
ADDRESS_OR_NONE = ValueSyntax(
    "HOST:PORT|none", parse_address_or_none, lambda address: str(address or "none")
)
LOG_LEVELS = ValueSyntax("LEVEL[,PACKAGE=LEVEL...]", parse_log_levels)
PEERS = ValueSyntax("ID=HOST:PEERPORT,...", parse_peers)
ADDRESSES = ValueSyntax("HOST:PORT,...", parse_addresses)
LISTENERS = ValueSyntax("HOST:PORT,...", parse_listeners)
LISTENERS_OR_NONE = ValueSyntax(
    "HOST:PORT,...|none",
    lambda value: () if value == "none" else parse_listeners(value),
    lambda addresses: ",".join(map(str, addresses)) or "none",
)
DISCOVERY = ValueSyntax("gossip|static|dns://NAME:PORT|serf|serf://HOST:PORT", parse_discovery)
BYTES = ValueSyntax("BYTES", parse_bytes, show_bytes)
KEPT_SIZE = ValueSyntax(
    f"BYTES|{ALL}", parse_kept_size, lambda size: show_bytes(size) if size else ALL
)
KEPT_AGE = ValueSyntax(
    f"AGE|{FOREVER}", parse_kept_age, lambda age: age_text(age) if age else FOREVER
)
NUMBER = ValueSyntax("NUMBER", parse_number)
SHARDS = ValueSyntax(f"NUMBER,...|{ALL}", parse_shards)
SECONDS = ValueSyntax("SECONDS", parse_seconds, lambda seconds: f"{seconds:.10g}")
SWITCH = ValueSyntax("true|false", parse_switch, lambda switch: str(switch).lower())
